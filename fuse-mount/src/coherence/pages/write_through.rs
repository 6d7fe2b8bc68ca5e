//! Keeps *write-throughs*, which are writes through the page cache, from racing with invalidations and READs.
//!
//! The kernel copies the data into its pages and then sends the WRITE. In between, an invalidation followed by a READ
//! can put the old data back (a *refill*). Refilled pages must be invalidated before the write is executed: a mapping
//! could dirty one, and its writeback would undo the write. If the last page is partial and was not cached, the writer
//! keeps it locked until the reply, so the daemon must not wait for an invalidation of that page.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fuse::{FuseNodeId, Requester};

use super::STUCK_AFTER;
use super::invalidation::PageInvalidation;
use crate::coherence::cache::KernelCache;
use crate::coherence::file::ranges::{overlap, pages_of};
use crate::coherence::file::{File, Task, WriteStep};
use crate::coherence::timeouts::YIELD_MAX;

/// A write-through whose pages hold its data or are absent. No READ refills them until this is dropped.
#[derive(Debug)]
pub(super) struct WriteThrough {
    invalidation: PageInvalidation,
    /// The offset of the first page that may be wrong, or whose invalidation may still be in progress. The file is
    /// invalidated from there when the write ends.
    suspect_from: Option<u64>,
    /// The part of the write beyond `i_size`, if the invalidation of its folio may still be in progress.
    extension: Option<Range<u64>>,
}

impl KernelCache {
    /// Drops the pages of a failed write-through, whether or not the glock covers them. Some kernels would keep
    /// showing its data. Cached reads wait for that in their GETATTR.
    pub(in super::super) fn discard_unwritten(self: &Arc<Self>, node: FuseNodeId, range: &Range<u64>) {
        if range.is_empty() || mutant!(RereadFailedWrite) {
            return;
        }
        let (task, invalidation) =
            (self.begin(node, Task::StaleTail), self.begin_invalidation(node, pages_of(range), false));
        let mut stuck_after = STUCK_AFTER;
        self.clock.spawn(async move {
            invalidation.notify(invalidation.range.clone(), &mut stuck_after).await;
            drop(task);
        });
    }

    /// Returns when `data` may be written at `offset`. The pages of `beyond_size` are invalidated like refilled ones.
    pub(super) async fn begin_write_through(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        offset: u64,
        data: &[u8],
        beyond_size: Option<&Range<u64>>,
    ) -> WriteThrough {
        if mutant!(SlowWriteThrough) {
            self.clock.sleep(STUCK_AFTER * 100).await;
        }
        let end = offset.saturating_add(data.len() as u64);
        let pages = pages_of(&(offset..end));
        let last = pages_of(&(end.saturating_sub(1)..end));
        let invalidation = self.begin_invalidation(node, pages.clone(), false);
        let mut write = WriteThrough { invalidation, suspect_from: None, extension: None };
        let (mut stuck_after, mut invalidator, mut zeroable) = (STUCK_AFTER, None, beyond_size.cloned());
        loop {
            let step =
                self.with_file(node, |file| file.next_write_step(requester.thread, &(offset..end), zeroable.take()));
            let range = match step {
                WriteStep::Execute => return write,
                WriteStep::AwaitReads => {
                    self.wait_while(node, |file| file.is_reading_in(&pages)).await;
                    continue;
                }
                WriteStep::Invalidate(range) => range,
            };
            invalidator.get_or_insert_with(|| self.begin(node, Task::Invalidator));
            let index = |at: u64| usize::try_from(at.clamp(offset, end) - offset).unwrap_or(usize::MAX);
            let part = data.get(index(range.start)..index(range.end)).unwrap_or_default();
            // The locked folio can also contain earlier pages.
            let poll_interval = if overlap(&range, &last) { STUCK_AFTER } else { YIELD_MAX };
            tokio::select! {
                biased;
                () = write.invalidation.notify(range.clone(), &mut stuck_after) => {}
                () = self.until_no_old_data(node, offset.max(range.start), part, poll_interval) => {
                    write.suspect_from = Some(write.suspect_from.unwrap_or(u64::MAX).min(range.start));
                    if let Some(part) = beyond_size.filter(|part| overlap(part, &range)) {
                        write.extension = Some(part.clone());
                    }
                }
            }
        }
    }

    /// Saves the stores to mappings of `range` before its write-through fails. The kernel then reads those pages again,
    /// even if they are dirty, so they are written back first. That can block, for example on a page that the writer
    /// holds. READs of the pages that the kernel still has then fail until the writeback has ended.
    pub(super) async fn save_stores(self: &Arc<Self>, node: FuseNodeId, range: Range<u64>) {
        let pages = pages_of(&range);
        if range.is_empty() || !self.file(node, |file| file.may_be_dirty_in(&pages)) || mutant!(RereadFailedWrite) {
            return;
        }
        self.invalidate_tail(node, range.start, false);
        self.clock.timeout(YIELD_MAX, self.await_end(node, Task::StaleTail)).await;
        let Some(kernel) = self.kernel() else { return };
        for start in pages.step_by(rustix::param::page_size()).take_while(|_| self.runs(node, Task::StaleTail)) {
            if !kernel.retrieve(node, start..start + 1).await.is_empty() {
                self.with_file(node, |file| file.note_unsaved(start));
            }
        }
    }

    /// Whether this node holds the glock for a writeback of `range`. A mapping can dirty the pages of a write-through
    /// that still waits for the glock, so this first waits for such a write.
    pub(super) async fn covers_writeback(&self, node: FuseNodeId, range: &Range<u64>) -> bool {
        self.wait_while(node, |file| file.is_early_writeback(range)).await;
        self.has_cached(node, range)
    }

    /// Whether the kernel has the pages of a writeback that the glock does not cover. No READ has filled them, so they
    /// belong to a write-through of whole pages, which waits for this writeback before it sends its request.
    pub(super) async fn precedes_write_through(&self, node: FuseNodeId, range: &Range<u64>) -> bool {
        let Some(kernel) = self.kernel().filter(|_| !mutant!(RefuseEarlyWriteback)) else { return false };
        kernel.retrieve(node, range.clone()).await.len() as u64 == range.end - range.start
    }

    /// Returns when neither the page at `offset` nor a writeback of it contradicts `data`. The kernel returns the page
    /// without locking it, but only up to `i_size`; it writes back no further either.
    async fn until_no_old_data(&self, node: FuseNodeId, offset: u64, data: &[u8], interval: Duration) {
        let Some(kernel) = self.kernel() else { return };
        let range = offset..offset + data.len() as u64;
        loop {
            self.clock.sleep(interval).await;
            let cached = kernel.retrieve(node, range.clone()).await;
            if let Some(writeback) = kernel.await_writeback(node, range.clone()) {
                writeback.await;
            }
            if data.starts_with(&cached) {
                return;
            }
        }
    }
}

impl WriteThrough {
    /// Has all pages from the start of this write invalidated when it ends. The kernel may have cached the data at an
    /// offset other than the one it was written to, or zeroed some of it.
    pub(in super::super) const fn mark_suspect(&mut self) {
        self.suspect_from = Some(self.invalidation.range.start);
    }
}

impl Drop for WriteThrough {
    fn drop(&mut self) {
        let PageInvalidation { cache, node, range, .. } = &self.invalidation;
        let zeroable = cache.with_file(*node, File::end_write);
        cache.changed.notify_waiters();
        // `block_stores` has missed these pages.
        let frozen = cache.is_frozen().then_some(range.start);
        if let Some(offset) = [frozen, self.suspect_from, zeroable].into_iter().flatten().min() {
            cache.invalidate_tail(*node, offset, false);
        }
        if let Some(part) = self.extension.take() {
            cache.guard_extension(*node, part);
        }
    }
}
