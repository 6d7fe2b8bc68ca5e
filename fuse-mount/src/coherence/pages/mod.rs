//! Keeps the kernel's page cache coherent on a shared mount.
//!
//! Invariants:
//! * Pages are cached only while this node holds the inode's glock. While the file is open for writing, that glock is
//!   exclusive, because a mapping changes pages without a request.
//! * Before a demotion, and before a write that bypasses the page cache, a `PageInvalidation` has the kernel write back
//!   and drop the pages.
//! * The kernel invalidates a page only when no request has it locked. So **an invalidation waits for a request only
//!   while that waits in the lock order**: for the file's glock, for later locks, or for the disk.
//!   - New READs are *parked* (delayed). If the kernel turns out to wait for one, it is *admitted* (served) and its
//!     pages are invalidated again, or else the invalidation skips them: they are locked and empty.
//!   - An admitted READ that waits for anything else is *withdrawn* after a time limit, and skipped likewise.
//!   - A write-through cannot be skipped, because its request does not show whether it has a page locked. Its probes
//!     wait for no lock, and it waits for a thaw only while the file has no pages and gets none.
//! * Read-only pages are invalidated before the first writer opens the file. So a node that waits for the exclusive
//!   glock has no pages that a demotion would wait for.
//!
//! `state` and `file` hold the state, and `requests` has the entry points for READ and WRITE. `reading`
//! admits READs, `invalidation` invalidates pages, and `freeze` does so for a freeze. `write_through`, `zeroing`,
//! `zeroed_writes`, `last_page`, `holes`, `destination` and `direct_writes` each guard against one kind of race.

mod destination;
mod direct_writes;
mod file;
mod freeze;
mod holes;
mod invalidation;
mod last_page;
mod mappings;
mod ranges;
mod reading;
mod requests;
mod state;
#[cfg(test)]
mod tests;
mod write_through;
mod zeroed_writes;
mod zeroing;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fuse::{Errno, FuseNodeId, Requester};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};

use super::cache::{KernelCache, POLL};
use super::probes::unless_killed;
use super::table::{CacheTable, CachedInode};
use super::timeouts::YIELD_MAX;
pub(super) use file::CachedFile;
pub(super) use invalidation::PageInvalidation;
pub(super) use mappings::KernelMappings;
pub(crate) use ranges::ALL;
use ranges::{pages_of, whole_pages_of};
pub(super) use state::PageState;

/// An invalidation that takes longer is waiting for a parked READ, or writing back many pages. In the second case
/// admitting READs could keep it from ever ending, so the time doubles with each attempt.
const STUCK_AFTER: Duration = Duration::from_millis(2);
/// How many write-throughs may prolong an invalidation with the partial pages that they keep locked.
const OVERTAKING_WRITES_MAX: usize = 16;
const WRITEBACK_CONCURRENCY: usize = 8;

impl CacheTable {
    fn file(&self, node: FuseNodeId) -> Option<&CachedFile> {
        self.inodes.get(&node)?.file.as_deref()
    }

    pub(super) fn has_one_open(&self, node: FuseNodeId) -> bool {
        self.file(node).is_some_and(|file| file.opens == 1)
    }

    /// Runs `work` on the file's record, which is created if necessary. Its second argument says whether the volume is
    /// frozen.
    fn with_file<T>(&mut self, node: FuseNodeId, work: impl FnOnce(&mut CachedFile, bool) -> T) -> T {
        let is_frozen = self.pages.is_frozen;
        let file = self.track(node).file.get_or_insert_default();
        let result = work(file, is_frozen);
        file.is_writable &= file.has_pages();
        if !file.has_pages() {
            file.hole_bytes = 0;
        }
        file.check(node);
        self.drop_unused(node);
        result
    }
}

impl KernelCache {
    fn with_file<T>(&self, node: FuseNodeId, work: impl FnOnce(&mut CachedFile) -> T) -> T {
        self.table.lock().with_file(node, |file, _| work(file))
    }

    /// Changes the file's record, and wakes the tasks that may wait for that.
    fn update_file(&self, node: FuseNodeId, change: impl FnOnce(&mut CachedFile)) {
        self.with_file(node, change);
        self.changed.notify_waiters();
    }

    fn file_matches(&self, node: FuseNodeId, condition: impl FnOnce(&CachedFile) -> bool) -> bool {
        self.table.lock().file(node).is_some_and(condition)
    }

    pub(super) async fn wait_until(&self, condition: impl Fn(&CacheTable) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.table.lock()) {
                return;
            }
            changed.await;
        }
    }

    async fn wait_while(&self, node: FuseNodeId, condition: impl Fn(&CachedFile) -> bool) {
        self.wait_until(|table| !table.file(node).is_some_and(&condition)).await;
    }

    /// Records that the kernel is about to cache `range`. The caller holds the glock.
    /// `is_write`: the pages are those of a write-through.
    pub(crate) fn cache_pages(&self, node: FuseNodeId, range: Range<u64>, is_write: bool) {
        self.table.lock().with_file(node, |file, is_frozen| {
            // A write brings only whole pages up to date. It keeps any other page that is not cached yet locked until
            // its reply, so an invalidation of that page can wait for one write after the other. A short wait is
            // useful, because the kernel sends the rest of an unaligned write next.
            // The write has an invalidation of its own.
            file.overtaking_writes += usize::from(is_write && file.invalidations > 1);
            let omits_parts = is_write && (is_frozen || file.overtaking_writes > OVERTAKING_WRITES_MAX);
            let range = if omits_parts && !mutant!(CacheLockedPage) { whole_pages_of(&range) } else { range };
            if !range.is_empty() {
                file.note_cached(range);
            }
        });
    }

    /// Whether the kernel may have a page of `range`.
    pub(crate) fn has_cached(&self, node: FuseNodeId, range: &Range<u64>) -> bool {
        self.file_matches(node, |file| file.has_cached(range))
    }

    pub(super) fn is_open(&self, node: FuseNodeId) -> bool {
        self.table.lock().is_open(node)
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.table.lock().pages.is_frozen
    }

    pub(super) fn is_invalidating(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| file.invalidating.is_some())
    }

    /// Whether a READ has the page at `offset` locked.
    pub(super) fn has_read_of(&self, node: FuseNodeId, offset: u64) -> bool {
        self.file_matches(node, |file| {
            let parked = file.parked.iter().map(|parked| &parked.range);
            file.reading.iter().chain(&file.withdrawn).chain(parked).any(|read| read.contains(&offset))
        })
    }

    pub(super) fn has_reads(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| !file.reading.is_empty() || !file.withdrawn.is_empty())
    }

    pub(super) fn has_writers(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| file.writers > 0)
    }

    /// Records that the kernel is writing back a mapping.
    fn note_writeback(&self, node: FuseNodeId, len: u64) {
        self.with_file(node, |file| {
            (file.has_writeback, file.hole_bytes) = (true, file.hole_bytes.saturating_sub(len))
        });
        drop(self.disturb(node));
    }

    fn has_writeback(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| file.has_writeback)
    }

    /// Has the kernel write back the pages of `range` that a mapping may have dirtied, so that a direct read sees them.
    async fn write_back_mappings(self: &Arc<Self>, node: FuseNodeId, range: &Range<u64>) {
        if self.file_matches(node, |file| file.is_writable && file.mappers > 0 && file.has_cached(range)) {
            let mut invalidation = self.begin_invalidation(node, pages_of(range), true);
            invalidation.passes_inode_lock = true;
            invalidation.invalidate().await;
        }
    }

    /// As `write_back_mappings`, for all files.
    pub async fn write_back_all_mappings(self: &Arc<Self>) {
        let nodes = self.table.lock().select(|inode| inode.file.as_ref().is_some_and(|file| file.mappers > 0));
        let write_back = |node| self.write_back_mappings(node, &ALL);
        futures_util::stream::iter(nodes).for_each_concurrent(WRITEBACK_CONCURRENCY, write_back).await;
    }

    /// Counts a new open file description, and ends a long timeout of the file's attributes.
    pub(super) fn open(&self, requester: &Requester, node: FuseNodeId) {
        let mut table = self.table.lock();
        table.with_file(node, |file, _| file.opens += 1);
        if let Some(cached) = &mut table.track(node).attributes {
            cached.size.note_new_call(requester.thread);
        }
        let is_retained = table.note_open(node) && !mutant!(RetainOpenFile);
        drop(table);
        if is_retained
            && self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(node))
            && let Some(timeout) = self.table.lock().timeout(node)
        {
            timeout.end_retention();
        }
    }

    /// Counts that file description as a writer, after invalidating read-only pages. On return, READs take the glock
    /// exclusively.
    pub(super) async fn add_writer(self: &Arc<Self>, node: FuseNodeId, can_map: bool) {
        let add = |file: &mut CachedFile, is_frozen: bool| {
            let needs_empty_cache = can_map && is_frozen;
            let may_keep_pages = file.is_writable && !needs_empty_cache || mutant!(KeepReadOnlyPages);
            let may_keep_reads = file.writers > 0 && !needs_empty_cache;
            let is_ready = (may_keep_pages || !file.has_pages()) && (may_keep_reads || file.reading.is_empty());
            file.writers += usize::from(is_ready);
            file.mappers += usize::from(is_ready && can_map);
            is_ready
        };
        let add = || self.table.lock().with_file(node, add);
        if !add() {
            let mut invalidation = self.begin_invalidation(node, ALL, false);
            invalidation.spares_last_page = !self.table.lock().has_one_open(node);
            invalidation.exclude().await;
            while !add() {
                invalidation.invalidate_after_reads().await;
            }
        }
    }

    pub(super) fn close(&self, node: FuseNodeId, is_writer: bool, can_map: bool) {
        let mut table = self.table.lock();
        table.with_file(node, |file, _| {
            file.opens = file.opens.saturating_sub(1);
            file.writers = file.writers.saturating_sub(usize::from(is_writer));
            file.mappers = file.mappers.saturating_sub(usize::from(can_map));
            if file.mappers == 0 {
                file.zeroings.settle(file.zeroings.version);
            }
        });
        if table.with_file(node, |file, _| file.mappers == 0) {
            table.pages.direct_reads.forget(node);
        }
        if let Some(inode) = table.inodes.get_mut(&node).filter(|inode| !inode.is_open())
            && let Some(cached) = &mut inode.attributes
        {
            cached.size.note_no_writer(false);
        }
    }

    /// Invalidates `range`, and keeps it out of the page cache until the result is dropped.
    pub(super) async fn exclude(self: &Arc<Self>, node: FuseNodeId, range: Range<u64>) -> PageInvalidation {
        let mut invalidation = self.begin_invalidation(node, pages_of(&range), false);
        invalidation.spares_last_page = self.table.lock().has_readers(node);
        invalidation.exclude().await;
        invalidation
    }

    /// Invalidates the file's *stale tail*, from `offset` on, in the background. Until that ends,
    /// [`KernelCache::await_tail`] keeps the kernel from refreshing the file's attributes.
    pub(super) fn invalidate_tail(self: &Arc<Self>, node: FuseNodeId, offset: u64) {
        self.spawn_tail_invalidation(node, offset, false);
    }

    fn spawn_tail_invalidation(self: &Arc<Self>, node: FuseNodeId, offset: u64, passes_inode_lock: bool) {
        self.with_file(node, |file| file.stale_tails += 1);
        let cache = Arc::clone(self);
        self.clock.spawn(async move {
            let mut invalidation = cache.begin_invalidation(node, pages_of(&(offset..ALL.end)), false);
            invalidation.passes_inode_lock = passes_inode_lock;
            invalidation.invalidate_after_reads().await;
            drop(invalidation);
            cache.update_file(node, CachedFile::end_stale_tail);
        });
    }

    fn has_stale_tail(&self, node: FuseNodeId) -> bool {
        self.file_matches(node, |file| file.stale_tails > 0)
    }

    /// Waits for [`KernelCache::invalidate_tail`].
    ///
    /// # Errors
    /// The requester was killed.
    pub(super) async fn await_tail(&self, node: FuseNodeId) -> Result<(), Errno> {
        unless_killed(self.wait_while(node, |file| file.stale_tails > 0).map(Ok)).await
    }

    /// Delays a GETATTR while pages are being invalidated. Otherwise cached readers could refill them indefinitely.
    pub(super) async fn yield_to_invalidation(&self, node: FuseNodeId) {
        let is_invalidating = |file: &CachedFile| file.invalidators > 0;
        if self.file_matches(node, is_invalidating) {
            tracing::debug!(inode = node.0, reason = "pages are being invalidated", "GETATTR waits");
            let (began, is_for_write) = (self.now(), self.size_matches(node, |it| it.is_serving() && it.is_writing()));
            self.clock.timeout(YIELD_MAX, self.wait_while(node, is_invalidating)).await;
            // The writer gets as much time again. Otherwise a follower that polls would make each append invalidate.
            if is_for_write {
                self.clock.sleep(self.now().saturating_sub(began).min(POLL * 4)).await;
            }
        }
    }

    /// Delays a write while READs are parked. Otherwise overlapping asynchronous writes could park them indefinitely.
    async fn yield_to_reads(&self, node: FuseNodeId) {
        let has_parked = |file: &CachedFile| !file.parked.is_empty();
        if self.file_matches(node, has_parked) {
            tracing::debug!(inode = node.0, reason = "READs are parked", "write waits");
            self.clock.timeout(YIELD_MAX, self.wait_while(node, has_parked)).await;
        }
    }

    /// Begins to invalidate `range`, or only writable pages if `keeps_readable`. New READs are parked from now on.
    pub(super) fn begin_invalidation(
        self: &Arc<Self>,
        node: FuseNodeId,
        range: Range<u64>,
        keeps_readable: bool,
    ) -> PageInvalidation {
        self.with_file(node, |file| file.invalidations += 1);
        PageInvalidation {
            cache: Arc::clone(self),
            node,
            range,
            keeps_readable,
            passes_inode_lock: false,
            spares_last_page: false,
            is_excluding: false,
        }
    }

    /// Begins to invalidate the pages of each open file, because this node has no lease. OPEN waits for the lease.
    pub(crate) fn begin_invalidating_open_files(self: &Arc<Self>) -> Vec<PageInvalidation> {
        let nodes = self.table.lock().select(CachedInode::is_open);
        nodes.into_iter().map(|node| self.begin_invalidation(node, ALL, false)).collect()
    }

    /// Writes back and invalidates the pages of all open files. They stay uncached until the result is dropped.
    pub async fn invalidate_open_files(self: &Arc<Self>) -> Vec<PageInvalidation> {
        let invalidations = self.begin_invalidating_open_files();
        join_all(invalidations.iter().map(PageInvalidation::invalidate_after_reads)).await;
        invalidations
    }
}
