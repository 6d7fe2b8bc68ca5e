//! Evicts an unused inode from the kernel's cache when a peer needs to deallocate it.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::kernel::{NodeId, Notifier};
use crate::system::mountinfo::FsId;
use crate::system::own_mount::Call;

/// Before Linux 6.18 the daemon can only evict all unused inodes, which is costly. It does so at most this often.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// An inode may be in use indefinitely, so the pause for the same inode doubles each time.
const PAUSE_FIRST: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Expired pauses are dropped when the table has this size.
const SWEEP_AT: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct Pruner {
    fs: OnceLock<FsId>,
    pauses: Mutex<Pauses>,
}

#[derive(Debug, Default)]
struct Pauses {
    last: Option<Instant>,
    /// For each inode, the end of its pause and the length of the next one.
    by_number: HashMap<u64, (Instant, Duration)>,
}

impl Pauses {
    /// Whether this inode justifies evicting all unused inodes now.
    fn are_over(&mut self, number: u64, now: Instant) -> bool {
        if self.last.is_some_and(|last| now < last + PAUSE_MIN) {
            return false;
        }
        if self.by_number.len() >= SWEEP_AT {
            self.by_number.retain(|_, (next, _)| now < *next);
        }
        let (next, pause) = self.by_number.entry(number).or_insert((now, PAUSE_FIRST));
        if now < *next {
            return false;
        }
        *next = now + *pause;
        *pause = (*pause * 2).min(PAUSE_MAX);
        self.last = Some(now);
        true
    }
}

impl Pruner {
    pub(super) fn mounted_as(&self, fs: FsId) {
        self.fs.set(fs).ok();
    }

    /// Starts the eviction. A FORGET follows unless the inode is in use.
    pub(super) fn prune(self: &Arc<Self>, notifier: Notifier, number: u64) {
        let pruner = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let pruned = match notifier.prune(&[NodeId(number)]) {
                Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => pruner.prune_all(number),
                pruned => pruned,
            };
            if let Err(error) = pruned {
                tracing::debug!(inode = number, %error, "cannot invalidate the inode in the kernel");
            }
        });
    }

    fn prune_all(&self, number: u64) -> std::io::Result<()> {
        match self.fs.get() {
            Some(fs) if self.pauses.lock().are_over(number, Instant::now()) => Call::ForgetUnused.on(*fs),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_in_use_triggers_evictions_ever_more_rarely() {
        let (mut pauses, start) = (Pauses::default(), Instant::now());
        let times = (0..3600).filter(|second| pauses.are_over(7, start + Duration::from_secs(*second))).count();
        assert!((8..=14).contains(&times), "{times}");
        assert!(pauses.are_over(8, start + Duration::from_secs(7200)));
        assert!(!pauses.are_over(9, start + Duration::from_secs(7200)));
    }
}
