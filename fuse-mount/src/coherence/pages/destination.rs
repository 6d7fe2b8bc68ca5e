//! Protects direct reads whose buffer is a shared mapping of a file on this mount.
//!
//! The kernel pins the pages of the buffer before it sends the READ, but an invalidation still drops them. The reply
//! then goes to pages that no longer belong to the file. So if an invalidation or a writeback may have *disturbed* a
//! READ, the daemon looks up where its buffer is, and writes the data to the mapped file itself. An invalidation waits
//! for the replies to undisturbed READs.

use std::sync::Arc;

use fuse::{FuseNodeId, Requester};

use crate::coherence::cache::KernelCache;
use crate::coherence::kernel::Destination;

/// Limits the set of undisturbed threads. Further threads count as disturbed.
const THREADS_MAX: usize = 4096;

/// An invalidation or a writeback, in progress, of pages that a mapping can dirty.
pub(super) struct Disturbance<'a>(&'a KernelCache);

impl Disturbance<'_> {
    /// Returns when the undisturbed READs have copied their data.
    pub(super) async fn await_replies(&self) {
        self.0.wait_until(|table| table.pages.direct_reads.replies == 0).await;
    }
}

impl Drop for Disturbance<'_> {
    fn drop(&mut self) {
        self.0.table.lock().pages.direct_reads.disturbances -= 1;
    }
}

/// Counts the reply to an undisturbed READ until it is sent.
struct PendingReadReply(Arc<KernelCache>);

impl Drop for PendingReadReply {
    fn drop(&mut self) {
        let reads = &mut self.0.table.lock().pages.direct_reads;
        reads.replies -= 1;
        if reads.replies == 0 && reads.disturbances > 0 {
            self.0.changed.notify_waiters();
        }
    }
}

impl KernelCache {
    /// Begins a disturbance. `None` if no mapping can dirty the cached pages of `node`.
    pub(super) fn disturb(&self, node: FuseNodeId) -> Option<Disturbance<'_>> {
        let mut table = self.table.lock();
        table.file(node).filter(|file| file.is_writable && file.mappers > 0)?;
        let reads = &mut table.pages.direct_reads;
        reads.disturbed_files.insert(node);
        reads.undisturbed.clear();
        reads.disturbances += 1;
        Some(Disturbance(self))
    }

    /// Called before a direct READ of `node` returns `len` bytes from `offset`. Returns the parts that the caller must
    /// write to mapped files, before it calls [`KernelCache::end_disturbed_read`]. `None`: the READ is undisturbed, or
    /// the daemon cannot see its thread.
    pub(super) async fn destinations(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        offset: u64,
        len: usize,
    ) -> Option<Vec<Destination>> {
        let (kernel, thread) = self.kernel().zip(Some(requester.thread).filter(|thread| *thread != 0))?;
        if mutant!(IgnoreReadDestination) {
            return None;
        }
        let is_undisturbed = {
            let reads = &mut self.table.lock().pages.direct_reads;
            let is_undisturbed = reads.disturbed_files.is_empty() || reads.undisturbed.contains(&thread);
            reads.replies += usize::from(is_undisturbed);
            is_undisturbed
        };
        if is_undisturbed {
            requester.keep_until_reply(Box::new(PendingReadReply(Arc::clone(self))));
            return None;
        }
        self.while_serving(kernel.read_destination(thread, node, offset, len)).await
    }

    /// Whether a direct READ goes to a mapping whose pages were dropped before this daemon took over.
    pub(super) async fn has_lost_buffer(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset: u64,
        len: usize,
    ) -> bool {
        let is_inherited =
            (1..=self.table.lock().pages.direct_reads.last_inherited).contains(&requester.intent.sequence);
        let Some(kernel) = self.kernel().filter(|_| is_inherited) else { return false };
        let found = self.while_serving(kernel.read_destination(requester.thread, node, offset, len)).await;
        found.is_some_and(|parts| !parts.is_empty())
    }

    pub(super) fn end_disturbed_read(&self, requester: &Requester) {
        let reads = &mut self.table.lock().pages.direct_reads;
        if reads.disturbances == 0 && reads.undisturbed.len() < THREADS_MAX {
            reads.undisturbed.insert(requester.thread);
        }
    }
}
