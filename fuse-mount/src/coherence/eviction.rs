//! Has the kernel evict an unlinked file, so that it can be freed: at once, or else after its last close.

use std::sync::Arc;
use std::time::Duration;

use fuse::FuseNodeId;

use super::cache::KernelCache;
use super::glock_history::Ticket;

/// A prune has no effect while a system call uses the dentry, and close(2) still does when it sends RELEASE. Before
/// Linux 6.18 the daemon may also skip it. No request marks the end of either, so the prune is repeated until FORGET
/// arrives, after pauses that double from this one.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const ATTEMPTS_MAX: u32 = 10;

impl KernelCache {
    /// Starts to evict `node`. This replaces an earlier eviction of it.
    pub(super) fn evict(self: &Arc<Self>, node: FuseNodeId) {
        let mut table = self.table.lock();
        let began = table.tick();
        if let Some(inode) = table.inodes.get_mut(&node).filter(|inode| inode.lookups > 0) {
            inode.eviction = Some(began);
            drop(table);
            self.clock.spawn(Arc::clone(self).prune_until_forgotten(node, began));
        } else if let Some(kernel) = self.kernel() {
            drop(table);
            // The kernel may know the inode from an earlier daemon.
            kernel.prune(vec![node]);
        }
    }

    /// Called after a close. Resumes an eviction that the open file has prevented.
    pub(super) fn resume_eviction(self: &Arc<Self>, node: FuseNodeId) {
        if self.table.lock().inodes.get(&node).is_some_and(|inode| inode.eviction.is_some()) {
            self.evict(node);
        }
    }

    async fn prune_until_forgotten(self: Arc<Self>, node: FuseNodeId, began: Ticket) {
        for attempt in 0..ATTEMPTS_MAX {
            let is_due = self
                .table
                .lock()
                .inodes
                .get(&node)
                .is_some_and(|inode| inode.eviction == Some(began) && inode.file.opens() == 0);
            let Some(kernel) = self.kernel().filter(|_| is_due) else { return };
            kernel.prune(vec![node]);
            self.clock.sleep(PAUSE_FIRST * 2_u32.pow(attempt)).await;
        }
    }
}
