//! The journal's part of shipping: looks up receipts, and commits the changes on which a reply depends.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::log::Journal;
use super::pending::owner_of;
use crate::error::FsError;
use crate::format::dirent;
use crate::format::receipt::{CallId, Outcome};
use crate::types::InodeNo;

const BUCKETS: usize = 1024;

/// The hash of a directory and a name in it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryHash(usize);

impl EntryHash {
    pub(crate) fn of(dir: InodeNo, name: &[u8]) -> Self {
        let hash = dir.get().wrapping_mul(0x9e37_79b9).wrapping_add(dirent::hash(name).into());
        Self(usize::try_from(hash % BUCKETS as u64).unwrap_or(0))
    }

    /// Stands for all extended attributes of an inode.
    pub(crate) fn of_attributes(ino: InodeNo) -> Self {
        Self::of(ino, b"")
    }
}

/// By [`EntryHash`], the last transaction that has changed a directory entry. A collision only costs a commit.
pub(super) struct EntryChanges(Box<[AtomicU64]>);

impl Default for EntryChanges {
    fn default() -> Self {
        Self(std::iter::repeat_with(AtomicU64::default).take(BUCKETS).collect())
    }
}

impl Journal {
    /// Records that `transaction` changes an entry. The caller still holds the directory's glock.
    pub(crate) fn note_entry_change(&self, entry: EntryHash, transaction: u64) {
        if let Some(last) = self.entry_changes.0.get(entry.0) {
            last.fetch_max(transaction, Ordering::SeqCst);
        }
    }

    /// A transaction that includes the last change of an entry.
    pub(crate) fn last_entry_change(&self, entry: EntryHash) -> u64 {
        self.entry_changes.0.get(entry.0).map_or(0, |last| last.load(Ordering::SeqCst))
    }

    /// The last uncommitted transaction that changes `ino`; 0 if there is none.
    pub(crate) fn last_change(&self, ino: InodeNo) -> u64 {
        self.state.lock().uncommitted(owner_of(ino), |_| true)
    }

    /// The last uncommitted transaction that changes more than timestamps and file content; 0 if there is none.
    pub(crate) fn last_structural_change(&self) -> u64 {
        let state = self.state.lock();
        if state.running.pending.is_structural() {
            return state.running.number;
        }
        state.sealed.as_ref().filter(|(_, pending)| pending.is_structural()).map_or(0, |(number, _)| *number)
    }

    /// The outcome of a change that this journal's node has applied, and a transaction that includes its receipt.
    pub(crate) fn receipt(&self, id: CallId) -> Option<(Outcome, u64)> {
        let outcome = id.outcome_in(&self.cache.get(self.statfs_change.addr())?)?;
        Some((outcome, self.state.lock().running.number))
    }

    /// As [`Journal::flush`], in a commit that concurrent callers share.
    pub(crate) async fn flush_in_group(&self, transaction: u64) -> Result<(), FsError> {
        self.join_group(transaction).await;
        self.flush(transaction).await
    }

    /// The shortest time that a durable write has taken.
    pub(crate) fn write_latency(&self) -> Duration {
        self.state.lock().pace.latency.unwrap_or_default()
    }
}
