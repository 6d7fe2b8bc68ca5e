//! Computes the bound on the memory that a mount uses for inodes. The host enforces it by dropping references.

use std::ops::Range;
use std::time::Duration;

use super::Fs;

/// The budget of a shared mount: a base number of inodes, and more for each MiB of the cache.
const INODES_BASE: usize = 16_384;
const INODES_PER_MIB: usize = 736;
/// An inode of a mount without peers has no glock and no record of the kernel's caches.
const UNSHARED_FACTOR: usize = 4;
const THROTTLE: Duration = Duration::from_millis(1);

impl Fs {
    pub const fn cache_bytes(&self) -> u64 {
        self.volume.options.cache_bytes
    }

    /// The number of inodes that the host should reference at most.
    pub fn inode_budget(&self) -> usize {
        let mib = usize::try_from(self.cache_bytes() >> 20).unwrap_or(usize::MAX);
        let shared = mib.saturating_mul(INODES_PER_MIB).saturating_add(INODES_BASE);
        if self.is_shared() { shared } else { shared.saturating_mul(UNSHARED_FACTOR) }
    }

    /// The number of referenced inodes.
    pub fn inode_count(&self) -> usize {
        self.volume.refs.count()
    }

    /// Returns [`Fs::inode_count`] once it is outside `range`. Only one task may wait at a time.
    pub async fn until_inode_count_leaves(&self, range: Range<usize>) -> usize {
        self.volume.refs.until_count_leaves(range).await
    }

    /// The number of glocks that wait for demotion, plus the orphans that wait to be freed.
    pub fn backlog(&self) -> usize {
        self.volume.glocks.demote_queue().backlog() + self.volume.refs.backlog()
    }

    /// Slows an operation that adds inodes while the demotion of unused glocks lags. It does not wait for those
    /// demotions, which may need a lock that the calling process holds in the kernel.
    pub(super) async fn throttle(&self) {
        let slack = self.inode_budget() / 4;
        if self.volume.glocks.count() > self.inode_budget().saturating_add(slack) && self.backlog() > slack {
            self.volume.env.sleep(THROTTLE).await;
        }
    }
}
