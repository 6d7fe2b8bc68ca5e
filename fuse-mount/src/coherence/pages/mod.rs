//! The kernel's page cache on a shared mount.
//!
//! Invariants:
//! * Pages are cached only while the node holds the inode's glock. While the file is open for writing, that glock is
//!   exclusive, because a mapping changes pages without a request.
//! * Before a demotion, and before a write that bypasses the page cache, a *recall* writes back and invalidates them.
//! * The kernel invalidates a page only when no request holds it, so no such request waits for the recall. New READs
//!   are parked; if the kernel turns out to wait for one, it is admitted and its pages are invalidated again.
//! * Read-only pages are invalidated before the first writer opens the file. So a node that waits for the exclusive
//!   glock has no pages that a demotion would wait for.

mod destination;
mod file;
#[cfg(test)]
mod tests;
mod write_through;
mod zeroing;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fs_core::interrupt;
use futures_util::future::{OptionFuture, join_all};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::oneshot;

use super::KernelCache;
use super::attributes::{WARN_AFTER, unless_killed};
use super::kernel::{Action, Kernel};
use super::table::{Inode, Table};
use crate::kernel::{Errno, NodeId, requester};
pub(super) use destination::DirectReads;
pub(super) use file::File;
use file::{Parked, Ranges, overlap};

/// The whole file: the kernel has no larger offset.
pub(crate) const ALL: Range<u64> = 0..i64::MAX.unsigned_abs();

/// An invalidation that takes longer waits for a parked READ, or writes back many pages. In the second case admitting
/// READs could keep it from ever ending, so the time doubles with each attempt.
const STUCK_AFTER: Duration = Duration::from_millis(2);
const STUCK_AFTER_MAX: Duration = Duration::from_secs(1);
/// The longest time that a GETATTR yields to an invalidation, or a write to READs.
const YIELD_MAX: Duration = Duration::from_millis(50);
/// A holder of the inode lock that takes longer, and truncates nothing, waits for a peer and holds back no writeback.
const SYNC_MAX: Duration = Duration::from_secs(1);
const COLLECTED_AT_ONCE: usize = 8;

/// The pages that contain `range`.
fn pages_of(range: &Range<u64>) -> Range<u64> {
    let page_bytes = rustix::param::page_size() as u64;
    range.start - range.start % page_bytes..range.end.min(ALL.end).next_multiple_of(page_bytes).min(ALL.end)
}

/// A READ for the page cache that is being served.
#[derive(Debug)]
pub(super) struct Reading {
    cache: Arc<KernelCache>,
    node: NodeId,
    range: Range<u64>,
    /// A mapping may dirty the pages.
    pub(super) is_writable: bool,
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.cache.update_file(self.node, |file| {
            if let Some(index) = file.reading.iter().position(|range| *range == self.range) {
                file.reading.swap_remove(index);
            }
            // The record lasts as long as the file's pages.
            if file.reading.is_empty() {
                file.reading = Vec::new();
            }
        });
    }
}

/// Counts a task in [`File::invalidators`].
struct Invalidator<'a>(&'a KernelCache, NodeId);

impl<'a> Invalidator<'a> {
    fn new(cache: &'a KernelCache, node: NodeId) -> Self {
        cache.with(node, |file| file.invalidators += 1);
        Self(cache, node)
    }
}

impl Drop for Invalidator<'_> {
    fn drop(&mut self) {
        self.0.update_file(self.1, |file| file.invalidators -= 1);
    }
}

impl Table {
    fn file(&self, node: NodeId) -> Option<&File> {
        self.inodes.get(&node)?.file.as_deref()
    }

    /// `work` also learns whether the volume is frozen.
    fn with_file<T>(&mut self, node: NodeId, work: impl FnOnce(&mut File, bool) -> T) -> T {
        let is_frozen = self.is_frozen;
        let file = self.track(node).file.get_or_insert_default();
        let result = work(file, is_frozen);
        file.is_writable &= file.has_pages();
        file.check(node);
        self.tidy(node);
        result
    }
}

impl KernelCache {
    fn with<T>(&self, node: NodeId, work: impl FnOnce(&mut File) -> T) -> T {
        self.table.lock().with_file(node, |file, _| work(file))
    }

    /// Makes a change that other tasks may wait for.
    fn update_file(&self, node: NodeId, change: impl FnOnce(&mut File)) {
        self.with(node, change);
        self.changed.notify_waiters();
    }

    fn holds(&self, node: NodeId, condition: impl FnOnce(&File) -> bool) -> bool {
        self.table.lock().file(node).is_some_and(condition)
    }

    async fn wait_until(&self, condition: impl Fn(&Table) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.table.lock()) {
                return;
            }
            changed.await;
        }
    }

    async fn wait_while(&self, node: NodeId, condition: impl Fn(&File) -> bool) {
        self.wait_until(|table| !table.file(node).is_some_and(&condition)).await;
    }

    fn admit(self: &Arc<Self>, node: NodeId, file: &mut File, range: Range<u64>, thread: u32) -> Reading {
        file.admit(range.clone(), thread);
        Reading { cache: Arc::clone(self), node, range, is_writable: file.writers > 0 }
    }

    /// Invalidates all writable pages. READs for pages that a mapping could dirty wait until [`KernelCache::thaw`].
    pub(crate) async fn freeze(self: &Arc<Self>) {
        self.table.lock().is_frozen = true;
        let may_write = |inode: &Inode| inode.file.as_ref().is_some_and(|file| file.opens > 0 || file.is_writable);
        let nodes = self.table.lock().select(may_write);
        let recalls: Vec<Recall> = nodes.into_iter().map(|node| self.recall(node, ALL, true)).collect();
        join_all(recalls.iter().map(Recall::invalidate_after_reads)).await;
    }

    pub(crate) fn thaw(&self) {
        self.table.lock().is_frozen = false;
        let nodes = self.table.lock().select(|inode| inode.file.as_ref().is_some_and(|file| !file.parked.is_empty()));
        // They try again.
        nodes.into_iter().for_each(|node| drop(self.with(node, |file| std::mem::take(&mut file.parked))));
    }

    /// Returns when a READ for the page cache may be served.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed, or if the reply could overwrite [stores](KernelCache::save_stores).
    pub(super) async fn begin_read(self: &Arc<Self>, node: NodeId, range: Range<u64>) -> Result<Reading, Errno> {
        if self.holds(node, |file| file.unsaved.overlaps(&range)) {
            return Err(Errno::INTR);
        }
        let thread = requester::thread();
        loop {
            let admitted = self.table.lock().with_file(node, |file, is_frozen| {
                // These pages are locked and empty, so no invalidation needs to wait for them.
                file.cached.remove(&range);
                file.refills.ranges.remove(&range);
                if file.admits_reads(is_frozen) {
                    return Ok(self.admit(node, file, range.clone(), thread));
                }
                let (admit, admitted) = oneshot::channel();
                file.parked.push(Parked { range: range.clone(), thread, admit });
                Err(admitted)
            });
            let admitted = match admitted {
                Ok(reading) => return Ok(reading),
                Err(admitted) => admitted,
            };
            tokio::select! {
                biased;
                admitted = admitted => if let Ok(reading) = admitted { return Ok(reading) },
                () = interrupt::came() => return Err(Errno::INTR),
            }
        }
    }

    /// The kernel is about to get this range. The caller holds the glock.
    pub(crate) fn cache_pages(&self, node: NodeId, range: Range<u64>) {
        self.with(node, |file| file.cache(range));
    }

    /// Whether the kernel may have a page of `range`.
    pub(crate) fn has_cached(&self, node: NodeId, range: &Range<u64>) -> bool {
        self.holds(node, |file| file.has_cached(range))
    }

    pub(super) fn is_open(&self, node: NodeId) -> bool {
        self.table.lock().inodes.get(&node).is_some_and(|inode| inode.is_open())
    }

    pub(super) fn has_writers(&self, node: NodeId) -> bool {
        self.holds(node, |file| file.writers > 0)
    }

    /// The kernel writes back a mapping.
    pub(super) fn note_writeback(&self, node: NodeId) {
        self.with(node, |file| file.has_writeback = true);
        drop(self.disturb(node));
    }

    pub(super) fn has_writeback(&self, node: NodeId) -> bool {
        self.holds(node, |file| file.has_writeback)
    }

    /// Has the stores to mappings of `range` written back, for a direct read.
    pub(super) async fn collect_stores(self: &Arc<Self>, node: NodeId, range: &Range<u64>) {
        if self.holds(node, |file| file.is_writable && file.mappers > 0 && file.has_cached(range)) {
            let mut recall = self.recall(node, pages_of(range), true);
            recall.passes_inode_lock = true;
            recall.invalidate().await;
        }
    }

    /// The same for all files.
    pub(crate) async fn collect_all_stores(self: &Arc<Self>) {
        let nodes = self.table.lock().select(|inode| inode.file.as_ref().is_some_and(|file| file.mappers > 0));
        let collect = |node| self.collect_stores(node, &ALL);
        futures_util::stream::iter(nodes).for_each_concurrent(COLLECTED_AT_ONCE, collect).await;
    }

    /// A description is being opened.
    pub(super) fn open(&self, node: NodeId) {
        let mut table = self.table.lock();
        table.with_file(node, |file, _| file.opens += 1);
        table.track(node).held.iter_mut().for_each(|held| held.size.returned(requester::thread()));
        let is_retained = table.note_open(node) && !mutant!(RetainOpenFile);
        drop(table);
        if is_retained && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node)) {
            self.table.lock().grant(node).into_iter().for_each(|grant| grant.is_retained = false);
        }
    }

    /// That description can write. On return, READs take the glock exclusively.
    pub(super) async fn add_writer(self: &Arc<Self>, node: NodeId, can_map: bool) {
        let add = |file: &mut File, is_frozen: bool| {
            let may_keep_pages = file.is_writable && !(can_map && is_frozen) || mutant!(KeepReadOnlyPages);
            let is_ready = (may_keep_pages || !file.has_pages()) && (file.writers > 0 || file.reading.is_empty());
            file.writers += usize::from(is_ready);
            file.mappers += usize::from(is_ready && can_map);
            is_ready
        };
        let add = || self.table.lock().with_file(node, add);
        if !add() {
            let recall = self.exclude(node, ALL).await;
            while !add() {
                recall.invalidate_after_reads().await;
            }
        }
    }

    pub(super) fn close(&self, node: NodeId, is_writer: bool, can_map: bool) {
        let mut table = self.table.lock();
        table.with_file(node, |file, _| {
            file.opens = file.opens.saturating_sub(1);
            file.writers = file.writers.saturating_sub(usize::from(is_writer));
            file.mappers = file.mappers.saturating_sub(usize::from(can_map));
            if file.mappers == 0 {
                file.cuts = Ranges::default();
            }
        });
        if table.with_file(node, |file, _| file.mappers == 0) {
            table.direct_reads.exposed.remove(&node);
        }
        if let Some(inode) = table.inodes.get_mut(&node).filter(|inode| !inode.is_open()) {
            inode.held.iter_mut().for_each(|held| held.size.closed());
        }
    }

    /// The kernel has no page of `range` from the return until the result is dropped.
    pub(super) async fn exclude(self: &Arc<Self>, node: NodeId, range: Range<u64>) -> Recall {
        let recall = self.recall(node, pages_of(&range), false);
        recall.invalidate_after_reads().await;
        recall
    }

    /// Invalidates the file from `offset` on, in the background. Until then [`KernelCache::await_tail`] keeps the kernel from
    /// refreshing the file's attributes.
    pub(super) fn invalidate_tail(self: &Arc<Self>, node: NodeId, offset: u64) {
        self.begin_tail(node, offset, false);
    }

    fn begin_tail(self: &Arc<Self>, node: NodeId, offset: u64, passes_inode_lock: bool) {
        self.with(node, |file| file.stale_tails += 1);
        let cache = Arc::clone(self);
        self.clock.spawn(async move {
            let mut recall = cache.recall(node, pages_of(&(offset..ALL.end)), false);
            recall.passes_inode_lock = passes_inode_lock;
            recall.invalidate_after_reads().await;
            drop(recall);
            cache.update_file(node, File::end_stale_tail);
        });
    }

    /// The kernel skips a truncation of its pages if its outdated `i_size` is the new `size`. The last page would keep
    /// the data that a peer had appended. If it is dirty, its invalidation ends only after the reply.
    pub(super) async fn drop_cut_page(self: &Arc<Self>, node: NodeId, size: u64) {
        let page = pages_of(&(size..size));
        if self.note_cut(node, size) && !page.is_empty() && self.has_cached(node, &page) {
            self.begin_tail(node, size, true);
            self.clock.timeout(YIELD_MAX, self.await_tail(node)).await;
        }
    }

    pub(super) fn has_stale_tail(&self, node: NodeId) -> bool {
        self.holds(node, |file| file.stale_tails > 0)
    }

    /// Waits for [`KernelCache::invalidate_tail`].
    ///
    /// # Errors
    /// The requester was killed.
    pub(super) async fn await_tail(&self, node: NodeId) -> Result<(), Errno> {
        unless_killed(self.wait_while(node, |file| file.stale_tails > 0).map(Ok)).await
    }

    /// Delays a GETATTR while pages are being invalidated. Otherwise cached readers could refill them indefinitely.
    pub(super) async fn yield_to_invalidation(&self, node: NodeId) {
        let is_invalidating = |file: &File| file.invalidators > 0;
        if self.holds(node, is_invalidating) {
            self.clock.timeout(YIELD_MAX, self.wait_while(node, is_invalidating)).await;
        }
    }

    /// Delays a write while READs are parked. Otherwise overlapping asynchronous writes could park them indefinitely.
    pub(super) async fn yield_to_reads(&self, node: NodeId) {
        let has_parked = |file: &File| !file.parked.is_empty();
        if self.holds(node, has_parked) {
            self.clock.timeout(YIELD_MAX, self.wait_while(node, has_parked)).await;
        }
    }

    /// Begins a recall of `range`, or only of writable pages if `keeps_readable`.
    pub(super) fn recall(self: &Arc<Self>, node: NodeId, range: Range<u64>, keeps_readable: bool) -> Recall {
        self.with(node, |file| file.recalls += 1);
        Recall { cache: Arc::clone(self), node, range, keeps_readable, passes_inode_lock: false }
    }

    /// Begins a recall of each open file, because the node has no lease. OPEN waits for the lease.
    pub(crate) fn recall_open_files(self: &Arc<Self>) -> Vec<Recall> {
        let nodes = self.table.lock().select(Inode::is_open);
        nodes.into_iter().map(|node| self.recall(node, ALL, false)).collect()
    }

    /// Writes back and invalidates the pages of all open files. They stay uncached until the result is dropped.
    pub(crate) async fn recall_pages(self: &Arc<Self>) -> Vec<Recall> {
        let recalls = self.recall_open_files();
        join_all(recalls.iter().map(Recall::invalidate_after_reads)).await;
        recalls
    }

    fn admit_parked(self: &Arc<Self>, node: NodeId, range: &Range<u64>) {
        let mut of_killed = Vec::new();
        self.with(node, |file| {
            for parked in std::mem::take(&mut file.parked) {
                let is_written = file.writing.as_ref().is_some_and(|writing| overlap(writing, &parked.range));
                if overlap(&parked.range, range) && !is_written {
                    of_killed.extend(parked.admit.send(self.admit(node, file, parked.range, parked.thread)).err());
                } else {
                    file.parked.push(parked);
                }
            }
        });
        // Dropping one locks the table.
        drop(of_killed);
    }
}

/// Parks the file's new READs until it is dropped.
#[derive(Debug)]
pub(crate) struct Recall {
    pub(super) cache: Arc<KernelCache>,
    node: NodeId,
    range: Range<u64>,
    keeps_readable: bool,
    /// The requester holds no inode lock, so the recall can wait for writeback that the kernel holds back.
    pub(super) passes_inode_lock: bool,
}

impl Recall {
    fn has_work(&self, file: &File) -> bool {
        (file.is_writable || !self.keeps_readable) && file.has_cached(&self.range)
    }

    /// Returns when the kernel has none of the recalled pages. READs in flight may cache more.
    pub(crate) async fn invalidate(&self) {
        if self.is_complete() {
            return;
        }
        let (cache, node) = (&self.cache, self.node);
        let (_invalidator, mut stuck_after) = (Invalidator::new(cache, node), STUCK_AFTER);
        while !self.is_complete() {
            let begin = |file: &mut File| file.invalidating.is_none().then(|| file.begin_invalidation(&self.range));
            match cache.with(node, begin).flatten() {
                Some(range) => {
                    let mut invalidation = Invalidation { recall: self, is_done: false };
                    self.notify(range, &mut stuck_after).await;
                    invalidation.is_done = true;
                }
                None => cache.wait_while(node, |file| file.invalidating.is_some() && self.has_work(file)).await,
            }
        }
    }

    /// Has the kernel write back and invalidate `range`. Each time that this has been blocked for `stuck_after`, the
    /// parked READs of the recalled range are admitted, and `stuck_after` doubles for the next call.
    async fn notify(&self, range: Range<u64>, stuck_after: &mut Duration) {
        let (cache, node) = (&self.cache, self.node);
        let Some(kernel) = cache.kernel() else { return };
        let is_writable = cache.holds(node, |file| file.is_writable) && !mutant!(SkipLateWriteback);
        let mut notified = std::pin::pin!(cache.while_serving(async {
            let disturbance = cache.disturb(node);
            if let Some(disturbance) = &disturbance {
                disturbance.await_replies().await;
            }
            kernel.invalidate_pages(node, range.clone()).await;
            if is_writable {
                self.await_writeback(kernel, range).await;
            }
        }));
        let (interval, mut waited) = (*stuck_after, Duration::ZERO);
        while cache.clock.timeout(interval, &mut notified).await.is_none() {
            cache.admit_parked(node, &self.range);
            *stuck_after = (interval * 2).min(STUCK_AFTER_MAX);
            waited += interval;
            if waited >= WARN_AFTER {
                waited = Duration::ZERO;
                tracing::warn!(
                    inode = node.0,
                    "glock demotion waits for the kernel to write back and invalidate pages"
                );
            }
        }
    }

    /// Before Linux 6.16 the kernel writes back copies of pages, which an invalidation does not wait for. It also holds
    /// them back while a thread truncates or syncs the file, and sends them before that thread frees the inode lock.
    async fn await_writeback(&self, kernel: &dyn Kernel, range: Range<u64>) {
        let (cache, node) = (&self.cache, self.node);
        let Some(sent) = kernel.await_writeback(node, range.clone()) else { return };
        sent.await;
        let may_hold_back =
            cache.holds(node, |file| file.mappers > 0) && (cache.has_writeback(node) || cache.is_replacing(node));
        if self.passes_inode_lock && may_hold_back && !mutant!(SkipHeldWriteback) {
            let mut passed = std::pin::pin!(cache.probe(node, Action::PassInodeLock));
            while cache.clock.timeout(SYNC_MAX, &mut passed).await.is_none() && cache.is_truncating(node) {}
            OptionFuture::from(kernel.await_writeback(node, range)).await;
        }
    }

    /// The same as [`Recall::invalidate`], including the pages of READs in flight.
    pub(super) async fn invalidate_after_reads(&self) {
        let is_reading = |file: &File| !file.reading.is_empty();
        while self.cache.holds(self.node, |file| is_reading(file) || self.has_work(file)) {
            self.invalidate().await;
            self.cache.wait_while(self.node, |file| is_reading(file) && !self.has_work(file)).await;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.cache.holds(self.node, |file| self.has_work(file))
    }
}

/// Ends an invalidation even if its task is cancelled, as that of a freeze is after a timeout.
struct Invalidation<'a> {
    recall: &'a Recall,
    is_done: bool,
}

impl Drop for Invalidation<'_> {
    fn drop(&mut self) {
        self.recall.cache.update_file(self.recall.node, |file| file.end_invalidation(self.is_done));
    }
}

impl Drop for Recall {
    fn drop(&mut self) {
        let (cache, node) = (&self.cache, self.node);
        let sent: Vec<_> = cache.table.lock().with_file(node, |file, is_frozen| {
            file.recalls -= 1;
            // Under the same lock, so that the next recall cannot overtake them.
            let admitted = if file.admits_reads(is_frozen) { std::mem::take(&mut file.parked) } else { Vec::new() };
            let admit = |parked: Parked| parked.admit.send(cache.admit(node, file, parked.range, parked.thread));
            admitted.into_iter().map(admit).collect()
        });
        if !sent.is_empty() {
            cache.changed.notify_waiters();
        }
    }
}
