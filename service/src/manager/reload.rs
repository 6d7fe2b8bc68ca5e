//! Decides when the manager reads the catalog.

use std::time::{Duration, Instant};

use crate::store::LoadError;

/// The intervals between attempts to read a catalog that is unreadable, and one that is invalid.
const UNREADABLE_RETRY: Duration = Duration::from_secs(1);
const INVALID_RETRY: Duration = Duration::from_secs(30);

/// Counts the reads. One is in progress at a time.
#[derive(Debug, Default)]
pub(super) struct Reload {
    due: Option<Instant>,
    begun: u64,
    ended: u64,
    /// The last read that has returned the stored bytes.
    completed: u64,
}

impl Reload {
    /// Asks for a read that begins after this call, and returns its number.
    pub(super) fn request(&mut self) -> u64 {
        self.due = Some(Instant::now());
        self.begun + 1
    }

    /// Returns whether to begin a read now.
    pub(super) fn begin(&mut self) -> bool {
        let is_due = self.begun == self.ended && self.due.take_if(|at| *at <= Instant::now()).is_some();
        self.begun += u64::from(is_due);
        is_due
    }

    /// Ends the read in progress. Returns whether the previous read was completed, and so whether `error` is new.
    pub(super) fn end(&mut self, error: Option<&LoadError>) -> bool {
        let was_readable = std::mem::replace(&mut self.ended, self.begun) == self.completed;
        let is_unreadable = matches!(error, Some(LoadError::Unreadable(_)));
        if !is_unreadable {
            self.completed = self.begun;
        }
        if error.is_some() {
            self.due
                .get_or_insert_with(|| Instant::now() + if is_unreadable { UNREADABLE_RETRY } else { INVALID_RETRY });
        }
        was_readable
    }

    /// Whether this read or a later one has returned the stored bytes.
    pub(super) const fn is_completed(&self, read: u64) -> bool {
        self.completed >= read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_earlier_nor_a_failed_read_completes_a_request() {
        let mut reload = Reload::default();
        reload.request();
        assert!(reload.begin());
        let read = reload.request();
        for error in [None, Some(LoadError::Unreadable(String::new())), None] {
            assert!(!reload.is_completed(read));
            reload.end(error.as_ref());
            reload.request();
            assert!(reload.begin());
        }
        assert!(reload.is_completed(read));
    }
}
