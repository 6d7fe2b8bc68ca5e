//! Invalidates the kernel's attributes, and retries while the kernel does not know the inode yet.

use std::sync::Arc;

use fuse::FuseNodeId;

use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::Kernel;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::CacheTime;

impl CacheTable {
    /// Records that an invalidation has failed, because the kernel has not yet applied the reply that introduces
    /// `node`. Returns the directories whose attributes must be invalidated next.
    pub(in super::super) fn note_missed_invalidation(&mut self, node: FuseNodeId, now: CacheTime) -> Vec<FuseNodeId> {
        self.attributes.missed.insert(node);
        self.note_unapplied_reply(node, now)
    }
}

impl KernelCache {
    /// Invalidates the attributes for a glock demotion. They stay valid if the node keeps the glock shared.
    pub(in super::super) async fn invalidate_for_demotion(self: &Arc<Self>, node: FuseNodeId, keeps_shared: bool) {
        let Some(kernel) = self.kernel() else { return };
        if keeps_shared || !self.table.lock().is_known(node) || mutant!(KeepAttributes) {
            return;
        }
        tracing::debug!(inode = node.0, "invalidating attributes");
        self.yield_to_barrier(node).await;
        // This fails while the reply that introduces the inode, or its last FORGET, is in flight.
        while !kernel.invalidate_attributes(node) && !mutant!(InvalidateOnce) {
            let Some(expiry) = self.table.lock().timeout(node).and_then(|timeout| timeout.expiry) else { break };
            // Stop waiting: the kernel applies a READDIRPLUS reply only after concurrent lookups of its entries, and
            // those can wait for the peer that has requested this glock.
            if self.now() >= expiry {
                tracing::debug!(inode = node.0, reason = "the kernel lacks the inode", "invalidation deferred");
                self.defer_invalidation(kernel, node);
                break;
            }
            self.clock.sleep(POLL).await;
        }
        if let Some(timeout) = self.table.lock().timeout(node) {
            timeout.clear();
        }
    }

    /// Invalidates all attributes, so that the kernel also uses no dentry without a request. For a node whose locks
    /// pass to peers before its lease ends.
    pub fn invalidate_all_attributes(&self) {
        let nodes = self.table.lock().with_timeout(self.now());
        if let Some(kernel) = self.kernel() {
            for node in nodes {
                kernel.invalidate_attributes(node);
            }
        }
    }

    /// Leaves a failed invalidation to a background task, and to the requests through which a process reaches the
    /// inode.
    fn defer_invalidation(self: &Arc<Self>, kernel: &dyn Kernel, node: FuseNodeId) {
        let mut table = self.table.lock();
        let has_task = table.attributes.has_missed();
        let parents = table.note_missed_invalidation(node, self.now());
        drop(table);
        for parent in parents {
            _ = kernel.invalidate_attributes(parent);
        }
        let cache = Arc::clone(self);
        if !has_task {
            self.clock.spawn(async move {
                while cache.table.lock().attributes.has_missed() {
                    cache.clock.sleep(POLL).await;
                    cache.repeat_missed_invalidations();
                }
            });
        }
    }

    pub(in super::super) fn repeat_missed_invalidations(&self) {
        let missed = self.table.lock().attributes.missed.clone();
        let is_done = |node: &FuseNodeId| self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(*node));
        for node in missed.into_iter().filter(is_done) {
            self.table.lock().attributes.missed.remove(&node);
        }
    }
}
