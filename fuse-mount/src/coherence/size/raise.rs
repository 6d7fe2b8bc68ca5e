//! Raises the kernel's `i_size` to the largest size that the file is known to have.
//!
//! The means is a *store*: a STORE notification that ends at the new size, with data at an unreadable address. The
//! kernel raises `i_size`, locks the first page of the range, and then fails without having changed any data. Unlike a
//! reply, a store is never discarded, needs no inode lock and zeroes nothing.

use std::ops::Range;
use std::sync::Arc;

use fuse::{FuseNodeId, Requester};
use tokio::sync::oneshot;

use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{Cover, File, KernelSize, Sample, Task};
use crate::coherence::kernel::Action;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

/// A store leaves an empty page where it begins. It begins at a multiple of this, so that it adds few of those, and
/// rarely meets the last page, which followers read.
const STORE_ALIGNMENT_BYTES: u64 = 16 << 20;

impl KernelCache {
    /// Returns when `i_size` is at least the size that the file is known to have now.
    pub(in super::super) async fn raise(self: &Arc<Self>, requester: &Requester, node: FuseNodeId) {
        if !self.file(node, |file| file.size.needs_raise()) {
            return;
        }
        // The READ that blocks a probe can need the glock of the peer that waits for this raise. The end of the probe
        // repeats the raise, and only requests of programs wait for that.
        while self.file(node, File::has_lowering_probe) {
            self.admit_parked(node, &ALL);
            if self.file(node, File::has_reads) && (requester.thread == 0 || self.serves_probe(requester)) {
                return;
            }
            self.clock.timeout(POLL, self.await_end(node, Task::ApplyingProbe)).await;
        }
        if !mutant!(RaiseBesideReplacement) {
            self.await_call_end(node, KernelSize::would_undo_raise).await;
        }
        self.await_growable(node).await;
        let Some((sample, target)) = self.with_file(node, |file| file.size.begin_store()) else { return };
        if self.store(requester, node, sample, target).await {
            self.with_file(node, |file| file.size.note_raised(sample, target));
        }
    }

    pub(super) async fn await_growable(&self, node: FuseNodeId) {
        self.yield_while(node, (CALL_MAX, "the size cannot grow yet"), |file| !file.is_growable()).await;
    }

    /// Makes `i_size` cover the data of a READ up to `end`, because the kernel would zero the rest. Returns where the
    /// reply must end, or `None` if the READ must begin again.
    pub(in super::super) async fn cover(self: &Arc<Self>, node: FuseNodeId, end: u64) -> Option<u64> {
        match self.with_file(node, |file| file.cover(end)) {
            Cover::Reply => {}
            Cover::Raise => self.raise(Requester::none(), node).await,
            Cover::Cut { end, is_first } => {
                if is_first {
                    self.clock.spawn(Arc::clone(self).invalidate_cut(node));
                }
                return Some(end);
            }
            Cover::Repeat => return None,
        }
        Some(end)
    }

    async fn invalidate_cut(self: Arc<Self>, node: FuseNodeId) {
        self.await_call_end(node, |size| size.replacement().is_some()).await;
        let _excluded = self.exclude(node, ALL).await;
        self.update_file(node, File::end_cut);
    }

    /// The size for the reply to the running SETATTR or LINK, which has read `size`. The kernel zeroes the pages
    /// between its own size and that of the reply, so its own must include what peers have written.
    pub(in super::super) async fn size_for_replacement(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        size: u64,
    ) -> u64 {
        self.with_file(node, |file| file.observe_in_call(size));
        let is_shared = |table: &CacheTable| table.file(node).is_open() && table.watches.own(node).is_some();
        // A peer may have got the glock since, and grown the file during the first raise.
        for _ in 0..2 {
            if is_shared(&self.table.lock()) {
                self.raise(requester, node).await;
            }
        }
        self.file(node, |file| file.size.high())
    }

    /// Makes a store that is already counted. Returns whether `i_size` has reached `target`.
    async fn store(self: &Arc<Self>, requester: &Requester, node: FuseNodeId, sample: Sample, target: u64) -> bool {
        let last = target - 1;
        let aligned =
            last.saturating_sub(rustix::param::page_size() as u64) / STORE_ALIGNMENT_BYTES * STORE_ALIGNMENT_BYTES;
        let free = [aligned, last].into_iter().find(|offset| !self.file(node, |file| file.has_read_of(*offset)));
        let (cache, range, (sender, mut stored)) = (Arc::clone(self), free.unwrap_or(last)..target, oneshot::channel());
        tracing::debug!(inode = node.0, size = target, "raising the size");
        self.clock.spawn(async move {
            let (offset, began, mut is_blocked) = (range.start, cache.now(), false);
            let mut notified = std::pin::pin!(cache.notify_store(node, range));
            let is_stored = loop {
                if let Some(is_stored) = cache.clock.timeout(YIELD_MAX, &mut notified).await {
                    break is_stored;
                }
                // The holder of the page can wait for a truncation, which must therefore not wait for this store.
                let is_locked = cache.file(node, |file| file.has_read_of(offset) || file.is_notifying());
                if !is_blocked && (is_locked || cache.now() >= began + CALL_MAX) {
                    is_blocked = true;
                    cache.update_file(node, |file| file.size.block_store());
                }
            };
            cache.update_file(node, |file| file.size.end_store(sample, is_blocked));
            sender.send(is_stored).ok();
        });
        // The page can stay locked until this raise has ended, but the kernel sets the size first.
        let is_raised = async {
            if free.is_some() {
                self.clock.sleep(POLL).await;
            }
            while let Ok(Some((found, _))) = self.probe(requester, node, Action::Nothing).await {
                if found.size >= target {
                    return true;
                }
                self.clock.sleep(POLL).await;
            }
            self.clock.sleep(CALL_MAX).await;
            false
        };
        tokio::select! {
            biased;
            is_stored = &mut stored => is_stored == Ok(true),
            is_raised = is_raised => is_raised,
        }
    }

    async fn notify_store(&self, node: FuseNodeId, range: Range<u64>) -> bool {
        let until = self.now() + CALL_MAX;
        // The kernel lacks the inode while the reply to its CREATE is in flight.
        while let Some(kernel) = self.kernel().filter(|_| self.now() < until && self.table.lock().is_known(node)) {
            if self.while_serving(kernel.raise_size(node, range.clone())).await == Some(true) {
                return true;
            }
            self.clock.sleep(POLL).await;
        }
        false
    }

    /// Waits until no store can raise `i_size` any more.
    pub(super) async fn await_stores(&self, node: FuseNodeId) {
        self.wait_while(node, |file| file.size.is_raising()).await;
    }
}
