//! Evicts an unused inode from the kernel's cache, with its dentries.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::own_mount::MountCall;
use fuse::{FuseNodeId, Notifier};
use mounts::mountinfo::FsId;
use parking_lot::Mutex;
use rustix::io::Errno;

/// Before Linux 6.18 the daemon can only evict all unused inodes, which is costly. It does so at most this often.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// An inode may be in use indefinitely, so the pause for the same inode doubles each time.
const PAUSE_FIRST: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Expired pauses are dropped when the table has this size.
const SWEEP_AT: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct Pruner(Mutex<Pauses>);

#[derive(Debug, Default)]
struct Pauses {
    last: Option<Instant>,
    /// For each inode, the end of its pause and the length of the next one.
    by_number: HashMap<u64, (Instant, Duration)>,
}

impl Pauses {
    /// Whether this inode justifies evicting all unused inodes now.
    fn try_evict_all(&mut self, number: u64, now: Instant) -> bool {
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
    /// Asks the kernel to evict `node`. A kernel without the PRUNE notification evicts all unused inodes instead.
    /// Blocks.
    pub(super) fn prune(&self, notifier: &Notifier, fs: Option<FsId>, node: FuseNodeId) {
        let pruned = match notifier.prune(&[node]) {
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                let fs = fs.filter(|_| self.0.lock().try_evict_all(node.0, Instant::now()));
                fs.map_or(Ok(()), |fs| MountCall::ForgetUnused.run_on(fs))
            }
            pruned => pruned,
        };
        if let Err(error) = pruned {
            tracing::debug!(inode = node.0, %error, "cannot invalidate the inode in the kernel");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_in_use_triggers_evictions_ever_more_rarely() {
        let (mut pauses, start) = (Pauses::default(), Instant::now());
        let times = (0..3600).filter(|second| pauses.try_evict_all(7, start + Duration::from_secs(*second))).count();
        assert!((8..=14).contains(&times), "{times}");
        assert!(pauses.try_evict_all(8, start + Duration::from_secs(7200)));
        assert!(!pauses.try_evict_all(9, start + Duration::from_secs(7200)));
    }
}
