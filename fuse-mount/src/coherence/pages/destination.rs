//! Protects direct reads whose buffer is a shared mapping of a file on this mount.
//!
//! The kernel pins the pages of the buffer before it sends the READ, but an invalidation still drops them. The reply
//! then goes to pages that no longer belong to the file. So if an invalidation or a writeback may have *disturbed* a
//! READ, the daemon looks up where its buffer is, and writes the data to the mapped file itself. An invalidation waits
//! for the replies to undisturbed READs.
//!
//! The buffer of an asynchronous read cannot be looked up, but the page fault that pins it shows which file is used in
//! that way. Such a READ fails with EAGAIN if its process maps one of those files, and that may have been invalidated
//! since the thread's previous READ began. Other programs, such as databases that use AIO beside a mapping, get no
//! error.

use std::sync::Arc;

use fuse::{Errno, FuseNodeId, Requester};
use futures_util::future::OptionFuture;

use super::state::{DirectReads, THREADS_MAX};
use crate::coherence::cache::KernelCache;
use crate::coherence::file::File;
use crate::coherence::glock_history::Ticket;
use crate::coherence::kernel::{Destination, ReadBuffer};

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

/// An invalidation of such pages. It counts until the READs that were queued during it have begun.
pub(super) struct DroppedPins(Arc<KernelCache>, FuseNodeId);

impl Drop for DroppedPins {
    fn drop(&mut self) {
        let (cache, node) = (Arc::clone(&self.0), self.1);
        self.0.clock.spawn(async move {
            OptionFuture::from(cache.kernel().map(|kernel| kernel.await_queued(vec![node]))).await;
            let mut table = cache.table.lock();
            let now = table.tick();
            if let Some((running, ended)) = table.pages.direct_reads.async_buffers.get_mut(&node) {
                (*running, *ended) = (running.saturating_sub(1), now);
            }
        });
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
        table.file(node).may_be_dirty().then_some(())?;
        let reads = &mut table.pages.direct_reads;
        reads.disturbed_files.insert(node);
        reads.undisturbed.clear();
        reads.disturbances += 1;
        Some(Disturbance(self))
    }

    /// Counts an invalidation of a file that serves as an asynchronous buffer, until the result is dropped.
    pub(super) fn drop_pinned(self: &Arc<Self>, node: FuseNodeId) -> Option<DroppedPins> {
        self.table.lock().pages.direct_reads.async_buffers.get_mut(&node)?.0 += 1;
        Some(DroppedPins(Arc::clone(self), node))
    }

    /// Records whether the running READ fills the pages of an asynchronous buffer.
    pub(super) async fn note_async_buffer(&self, requester: &Requester, node: FuseNodeId) {
        let is_new = self.file(node, File::has_mappers)
            && !self.table.lock().pages.direct_reads.async_buffers.contains_key(&node);
        let Some(kernel) = self.kernel().filter(|_| is_new && requester.thread != 0) else { return };
        if kernel.pins_async_buffer(requester.thread).await && self.file(node, File::has_mappers) {
            let mut table = self.table.lock();
            // The thread may have pinned earlier pages of its buffer.
            let is_disturbed = table.pages.direct_reads.disturbed_files.contains(&node);
            let ended = if is_disturbed { table.tick() } else { Ticket::default() };
            table.pages.direct_reads.async_buffers.entry(node).or_insert((0, ended));
        }
    }

    /// Called before a direct READ of `node` that `began` then returns `len` bytes from `offset`. Returns the parts
    /// that the caller must write to mapped files, before it calls [`KernelCache::end_disturbed_read`]. `None`: the
    /// READ is undisturbed, or the daemon cannot see its thread.
    ///
    /// # Errors
    /// `EAGAIN` if the READ is asynchronous and may have lost its buffer.
    pub(super) async fn destinations(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        offset: u64,
        len: usize,
        began: Ticket,
    ) -> Result<Option<Vec<Destination>>, Errno> {
        let thread = requester.thread;
        let Some(kernel) = self.kernel().filter(|_| thread != 0 && !mutant!(IgnoreReadDestination)) else {
            return Ok(None);
        };
        let since = self.table.lock().pages.direct_reads.begin(thread, began);
        let hold_reply_if = |condition: &dyn Fn(&DirectReads) -> bool| {
            let reads = &mut self.table.lock().pages.direct_reads;
            let holds = condition(reads);
            reads.replies += usize::from(holds);
            holds
        };
        // A thread can have further asynchronous reads in flight when it gets a reply.
        let is_undisturbed = |reads: &DirectReads| {
            let has_dropped = reads.async_buffers.keys().any(|node| reads.may_have_dropped(*node, since));
            reads.disturbed_files.is_empty() || reads.undisturbed.contains(&thread) && !has_dropped
        };
        if hold_reply_if(&is_undisturbed) {
            requester.keep_until_reply(Box::new(PendingReadReply(Arc::clone(self))));
            return Ok(None);
        }
        let found = self.while_serving(kernel.read_destination(thread, node, offset, len)).await;
        let Some(ReadBuffer { parts, candidates }) = found else { return Ok(None) };
        if !candidates.is_empty() {
            if !hold_reply_if(&|reads| !candidates.iter().any(|ino| reads.may_have_dropped(FuseNodeId(*ino), since))) {
                tracing::debug!(inode = node.0, reason = "its buffer may be an invalidated mapping", "READ refused");
                return Err(Errno::AGAIN);
            }
            requester.keep_until_reply(Box::new(PendingReadReply(Arc::clone(self))));
        }
        Ok(Some(parts))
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
        found.is_some_and(|buffer| !buffer.parts.is_empty())
    }

    pub(super) fn end_disturbed_read(&self, requester: &Requester) {
        let reads = &mut self.table.lock().pages.direct_reads;
        if reads.disturbances == 0 && reads.undisturbed.len() < THREADS_MAX {
            reads.undisturbed.insert(requester.thread);
        }
    }
}
