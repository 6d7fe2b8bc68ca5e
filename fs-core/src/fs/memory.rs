//! The bound on the memory that a mount uses for inodes. The host enforces it by returning references.

use std::ops::Range;
use std::time::Duration;

use super::Fs;

/// The budget of a shared mount: so many inodes, and more for each MiB of the cache.
const INODES_BASE: usize = 16_384;
const INODES_PER_MIB: usize = 736;
/// An inode of a mount without peers has no glock and no record of the kernel's caches.
const UNSHARED_FACTOR: usize = 4;
const THROTTLE: Duration = Duration::from_millis(1);

#[doc(hidden)]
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

    /// The number of inodes that it references.
    pub fn inode_count(&self) -> usize {
        self.volume.refs.count()
    }

    /// Returns [`Fs::inode_count`] once it is outside `range`. For one caller.
    pub async fn until_inode_count_leaves(&self, range: Range<usize>) -> usize {
        self.volume.refs.until_count_leaves(range).await
    }

    /// The glocks that wait for their release, and the unlinked inodes that wait to be freed.
    pub fn backlog(&self) -> usize {
        self.volume.glocks.demands().backlog() + self.volume.refs.backlog()
    }

    /// Slows an operation that adds inodes while the release of others lags behind. It does not wait for that release,
    /// which may need a lock that the requester holds in the kernel.
    pub(super) async fn throttle(&self) {
        let slack = self.inode_budget() / 4;
        if self.volume.glocks.count() > self.inode_budget().saturating_add(slack) && self.backlog() > slack {
            self.volume.env.sleep(THROTTLE).await;
        }
    }
}
