//! Raises the kernel's `i_size` to the largest size that the file is known to have.
//!
//! The means is a *store*: a STORE notification that ends at the new size, with data at an unreadable address. The
//! kernel raises `i_size`, locks the first page of the range, and then fails without having changed any data. Unlike a
//! reply, a store is never discarded, needs no inode lock and zeroes nothing.

use std::ops::Range;
use std::sync::Arc;

use fuse::{FuseNodeId, Requester};
use tokio::sync::oneshot;

use super::{KernelSize, Sample};
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::Action;
use crate::coherence::pages::ALL;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

/// Limits the stores of a file that wait for a page, each on a thread. An append that keeps the glock
/// (`SPLIT_APPEND_MIN_BYTES`) leaves a page within this many calls, so the limit never makes it wait for a peer's READ.
const STORES_MAX: u32 = 32;
/// A store leaves an empty page where it begins. It begins at a multiple of this, so that it adds few of those, and
/// rarely meets the last page, which followers read.
const STORE_ALIGNMENT_BYTES: u64 = 16 << 20;

impl KernelCache {
    /// Returns when `i_size` is at least the size that the file is known to have now.
    pub(in super::super) async fn raise(self: &Arc<Self>, requester: &Requester, node: FuseNodeId) {
        let is_needed = |size: &KernelSize| size.low() < size.high();
        if !self.size_matches(node, is_needed) {
            return;
        }
        let would_undo = |size: &KernelSize| size.replacement().is_some_and(|replacement| replacement < size.high());
        // The READ that blocks a probe can need the glock of the peer that waits for this raise. The end of the probe
        // repeats the raise, and only requests of programs wait for that.
        let is_undone_by_probe = |size: &KernelSize| size.is_probing() && size.probes > 0 && would_undo(size);
        while self.size_matches(node, is_undone_by_probe) {
            if self.has_reads(node) && (requester.thread == 0 || self.serves_probe(requester)) {
                return;
            }
            self.admit_parked(node, &ALL);
            self.clock.timeout(POLL, self.await_probes(node)).await;
        }
        if !mutant!(RaiseBesideReplacement) {
            self.await_call_end(node, would_undo).await;
        }
        self.await_growable(node).await;
        let begin = |size: &mut KernelSize, _| {
            size.stores += u32::from(is_needed(size));
            is_needed(size).then(|| (size.sample(), size.high()))
        };
        let Some((sample, target)) = self.with_size(node, begin).flatten() else { return };
        if self.store(requester, node, sample, target).await {
            self.with_size(node, |size, _| size.note_raised(sample, target));
        }
    }

    /// Waits until `i_size` may grow: no cut page is cached, and a further store may begin.
    pub(super) async fn await_growable(&self, node: FuseNodeId) {
        let must_wait = |size: &KernelSize| size.stores >= STORES_MAX || size.cut.is_some();
        if self.size_matches(node, must_wait) {
            self.clock.timeout(CALL_MAX, self.wait_until(|table| !table.size(node).is_some_and(must_wait))).await;
        }
    }

    /// Makes `i_size` cover the data of a READ up to `end`, because the kernel would zero the rest. Returns where the
    /// reply must end, or `None` if the READ must begin again.
    ///
    /// A thread that applies a smaller size truncates the pages by it, and may be waiting for those of this READ. The
    /// READ then ends at that size (a *cut*), and its pages are invalidated after that call, before `i_size` grows.
    pub(in super::super) async fn cover(self: &Arc<Self>, node: FuseNodeId, end: u64) -> Option<u64> {
        let state = self.with_size(node, |size, _| {
            let (limit, cut) = (size.replacement().filter(|limit| *limit < end), size.cut);
            size.cut = limit.into_iter().chain(cut).min();
            (limit, cut, size.low() < end)
        });
        match state {
            Some((Some(limit), cut, _)) => {
                if cut.is_none() {
                    self.clock.spawn(Arc::clone(self).invalidate_cut(node));
                }
                return Some(limit);
            }
            Some((None, Some(cut), _)) if cut < end => return None,
            Some((None, _, true)) if !mutant!(ReadBeyondSize) => self.raise(Requester::none(), node).await,
            _ => {}
        }
        Some(end)
    }

    async fn invalidate_cut(self: Arc<Self>, node: FuseNodeId) {
        self.await_call_end(node, |size| size.replacement().is_some()).await;
        let _excluded = self.exclude(node, ALL).await;
        self.update_size(node, |size, _| size.cut = None);
    }

    /// The size for the reply to the running SETATTR or LINK, which has read `size`. The kernel zeroes the pages
    /// between its own size and that of the reply, so its own must include what peers have written.
    pub(in super::super) async fn size_for_replacement(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        size: u64,
    ) -> u64 {
        self.with_size(node, |state, floor| state.observe_in_call(size, floor));
        let is_shared = |table: &CacheTable| table.is_open(node) && table.watches.own(node).is_some();
        // A peer may have got the glock since, and grown the file during the first raise.
        for _ in 0..2 {
            if is_shared(&self.table.lock()) {
                self.raise(requester, node).await;
            }
        }
        self.with_size(node, |state, _| state.high()).unwrap_or(size)
    }

    /// Makes a store that is already counted. Returns whether `i_size` has reached `target`.
    async fn store(self: &Arc<Self>, requester: &Requester, node: FuseNodeId, sample: Sample, target: u64) -> bool {
        let last = target - 1;
        let aligned =
            last.saturating_sub(rustix::param::page_size() as u64) / STORE_ALIGNMENT_BYTES * STORE_ALIGNMENT_BYTES;
        let free = [aligned, last].into_iter().find(|offset| !self.has_read_of(node, *offset));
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
                let is_locked = cache.has_read_of(node, offset) || cache.is_invalidating(node);
                if !is_blocked && (is_locked || cache.now() >= began + CALL_MAX) {
                    is_blocked = true;
                    cache.update_size(node, |size, _| size.blocked_stores += 1);
                }
            };
            cache.update_size(node, |size, _| size.end_store(sample, is_blocked));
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
        self.wait_until(|table| table.size(node).is_none_or(|size| !size.is_raising())).await;
    }
}
