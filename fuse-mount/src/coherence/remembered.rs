//! Inodes that the kernel only remembers, while another node wants to free them.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::kernel::{NodeId, Notifier};
use crate::mount::mountinfo::FsId;
use crate::mount::syscall;

/// Kernels before 6.18 can only be made to forget all that nobody uses, which costs whoever looks for it again: not more often than that,
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// nor for the same inode, which may be in use all the time. Each pause is twice as long as the last one.
const PAUSE_FIRST: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// Those that are over are thrown away when there are so many.
const SWEEP_AT: usize = 65_536;

/// Makes the kernel let go of such inodes.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    /// As what the kernel knows the filesystem.
    fs: OnceLock<FsId>,
    pauses: Mutex<Pauses>,
}

#[derive(Debug, Default)]
struct Pauses {
    last: Option<Instant>,
    /// For each inode, when it is a reason again, and how long the pause after that is.
    by_number: HashMap<u64, (Instant, Duration)>,
}

impl Pauses {
    /// Whether to forget everything because of this inode.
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

impl Remembered {
    pub(super) fn mounted_as(&self, fs: FsId) {
        self.fs.set(fs).ok();
    }

    /// Makes the kernel let go of an inode, and say so, unless somebody uses it. It takes a while.
    pub(super) fn prune(self: &Arc<Self>, notifier: Notifier, number: u64) {
        let remembered = Arc::clone(self);
        tokio::task::spawn_blocking(move || {
            let pruned = match notifier.prune(&[NodeId(number)]) {
                Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                    remembered.forget_all(number)
                }
                pruned => pruned,
            };
            if let Err(error) = pruned {
                tracing::debug!(inode = number, %error, "cannot invalidate the inode in the kernel");
            }
        });
    }

    fn forget_all(&self, number: u64) -> std::io::Result<()> {
        match self.fs.get() {
            Some(fs) if self.pauses.lock().are_over(number, Instant::now()) => syscall::forget_unused(*fs),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stays_in_use_is_a_reason_more_and_more_seldom() {
        let (mut pauses, start) = (Pauses::default(), Instant::now());
        let times = (0..3600).filter(|second| pauses.are_over(7, start + Duration::from_secs(*second))).count();
        assert!((8..=14).contains(&times), "{times}");
        assert!(pauses.are_over(8, start + Duration::from_secs(7200)));
        assert!(!pauses.are_over(9, start + Duration::from_secs(7200)));
    }
}
