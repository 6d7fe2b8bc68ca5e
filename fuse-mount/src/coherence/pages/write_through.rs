//! Writes through the page cache, on kernels that cannot map a direct open.
//!
//! The kernel copies the data into its pages and then sends the WRITE. In between, an invalidation followed by a READ
//! can put the old data back (a *refill*). Refilled pages must go before the write is executed: a mapping could dirty
//! one, and its writeback would undo the write. If the last page is partial and was not cached, the writer keeps it
//! locked until the reply, so an invalidation of that page may not be awaited.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::super::mutant::Mutant;
use super::file::{File, Refills, overlap};
use super::{Invalidator, Pages, Recall, STUCK_AFTER, pages_of};
use crate::kernel::{NodeId, requester};

/// A write-through whose pages hold its data or are absent. No READ refills them until this is dropped.
#[derive(Debug)]
pub(in super::super) struct WriteThrough {
    recall: Recall,
    /// The last page, if its invalidation may still be in progress.
    doubtful: Option<u64>,
}

/// What a write-through has to do next.
enum Next {
    AwaitReads,
    Invalidate(Range<u64>),
    Execute,
}

impl Pages {
    /// Returns when `data` may be written at `offset`.
    pub(in super::super) async fn begin_write_through(
        self: &Arc<Self>,
        number: u64,
        offset: u64,
        data: &[u8],
    ) -> WriteThrough {
        if Mutant::SlowWriteThrough.is_enabled() {
            tokio::time::sleep(STUCK_AFTER * 100).await;
        }
        let end = offset.saturating_add(data.len() as u64);
        let pages = pages_of(&(offset..end));
        let last = pages_of(&(end.saturating_sub(1)..end));
        let mut write = WriteThrough { recall: self.recall(number, pages.clone(), false), doubtful: None };
        let is_reading = |file: &File| file.reading.iter().any(|read| overlap(read, &pages));
        let (thread, mut stuck_after, mut invalidator) = (requester::thread(), STUCK_AFTER, None);
        loop {
            let next = self.with(number, |file| {
                // The writer's own READs precede its copy.
                if thread != 0 && file.refills.thread == thread || Mutant::KeepRefilledPages.is_enabled() {
                    file.refills = Refills::default();
                }
                let is_reading = is_reading(file);
                let refills = &mut file.refills.ranges;
                let refilled = refills.within(&(pages.start..last.start)).chain(refills.within(&last)).next();
                match refilled {
                    _ if is_reading => Next::AwaitReads,
                    Some(range) => {
                        refills.remove(&range);
                        Next::Invalidate(range)
                    }
                    None => {
                        file.writing = Some(pages.clone());
                        Next::Execute
                    }
                }
            });
            let range = match next {
                Next::Execute => return write,
                Next::AwaitReads => {
                    self.wait_while(number, is_reading).await;
                    continue;
                }
                Next::Invalidate(range) => range,
            };
            invalidator.get_or_insert_with(|| Invalidator::new(self, number));
            let start = offset.max(last.start);
            let in_last = data.get(usize::try_from(start - offset).unwrap_or(usize::MAX)..).unwrap_or_default();
            tokio::select! {
                () = self.notify(number, range.clone(), &pages, &mut stuck_after) => {}
                () = self.until_no_old_data(number, start, in_last), if overlap(&range, &last) => {
                    write.doubtful = Some(last.start);
                }
            }
        }
    }

    /// Whether the node holds the glock for a writeback of `range`. A mapping can dirty the pages of a write-through
    /// that still waits for the glock.
    pub(in super::super) async fn covers_writeback(&self, number: u64, range: &Range<u64>) -> bool {
        let is_early =
            |file: &File| !file.has_cached(range) && file.writing.as_ref().is_some_and(|w| overlap(w, range));
        self.wait_while(number, is_early).await;
        self.has_cached(number, range)
    }

    /// Returns when neither the page at `offset` nor a writeback of it contradicts `data`. The kernel returns the page
    /// without locking it, but only up to `i_size`; it writes back no further either.
    async fn until_no_old_data(&self, number: u64, offset: u64, data: &[u8]) {
        let Some(notifier) = self.notifier.get() else { return };
        loop {
            tokio::time::sleep(STUCK_AFTER).await;
            let (notifier, data) = (notifier.clone(), data.to_vec());
            let is_consistent = tokio::task::spawn_blocking(move || {
                let (node, len) = (NodeId(number), u32::try_from(data.len()).unwrap_or(u32::MAX));
                let cached = notifier.retrieve(node, offset, len).ok().and_then(|reply| reply.recv().ok());
                notifier.wait_for_late_writes(node, &(offset..offset + u64::from(len)));
                cached.is_none_or(|cached| data.starts_with(&cached.data))
            });
            if is_consistent.await.unwrap_or(true) {
                return;
            }
        }
    }
}

impl WriteThrough {
    /// The kernel may have cached the data at an offset other than the one it was written to.
    pub(in super::super) const fn doubt(&mut self) {
        self.doubtful = Some(self.recall.range.start);
    }
}

impl Drop for WriteThrough {
    fn drop(&mut self) {
        let Recall { pages, number, range, .. } = &self.recall;
        pages.update(*number, |file| (file.writing, file.refills) = (None, Refills::default()));
        // A freeze that began meanwhile has missed these pages.
        if let Some(offset) = pages.is_frozen.load(Ordering::Relaxed).then_some(range.start).or(self.doubtful) {
            pages.invalidate_tail(*number, offset);
        }
    }
}
