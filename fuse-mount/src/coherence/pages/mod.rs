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
//! These modules drive the state machine of each [file](super::file), and `state` has that of the mount. `requests` has
//! the entry points for READ and WRITE. `reading` admits READs, `invalidation` invalidates pages, and `freeze` does so
//! for a freeze. `write_through`, `zeroing`, `zeroed_writes`, `last_page`, `holes`, `destination` and `direct_writes`
//! each guard against one kind of race.

mod destination;
mod direct_writes;
mod freeze;
mod holes;
mod invalidation;
mod last_page;
mod mappings;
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
use super::file::ranges::{ALL, pages_of};
use super::file::{File, Task};
use super::probes::unless_killed;
use super::timeouts::YIELD_MAX;
pub(super) use invalidation::PageInvalidation;
pub(super) use mappings::KernelMappings;
pub(super) use state::PageState;

/// An invalidation that takes longer is waiting for a parked READ, or writing back many pages. In the second case
/// admitting READs could keep it from ever ending, so the time doubles with each attempt.
const STUCK_AFTER: Duration = Duration::from_millis(2);
const WRITEBACK_CONCURRENCY: usize = 8;

impl KernelCache {
    /// Records that the kernel is about to cache `range`. The caller holds the glock.
    /// `is_write`: the pages are those of a write-through.
    pub(crate) fn cache_pages(&self, node: FuseNodeId, range: Range<u64>, is_write: bool) {
        self.with_pages(node, |file, is_frozen| file.cache(range, is_write, is_frozen));
    }

    /// Whether the kernel may have a page of `range`.
    pub(crate) fn has_cached(&self, node: FuseNodeId, range: &Range<u64>) -> bool {
        self.file(node, |file| file.has_cached(range))
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.table.lock().pages.is_frozen
    }

    /// The files that a mapping may store to.
    fn mappable_files(&self) -> Vec<FuseNodeId> {
        self.table.lock().select_files(File::has_mappers)
    }

    /// Has the kernel write back the pages of `range` that a mapping may have dirtied, so that a direct read sees them.
    async fn write_back_mappings(self: &Arc<Self>, node: FuseNodeId, range: &Range<u64>) {
        if self.file(node, |file| file.may_be_dirty_in(range)) {
            let mut invalidation = self.begin_invalidation(node, pages_of(range), true);
            invalidation.passes_inode_lock = true;
            invalidation.invalidate().await;
        }
    }

    /// As `write_back_mappings`, for all files.
    pub async fn write_back_all_mappings(self: &Arc<Self>) {
        self.write_back_files(self.mappable_files()).await;
    }

    async fn write_back_files(self: &Arc<Self>, nodes: Vec<FuseNodeId>) {
        let write_back = |node| self.write_back_mappings(node, &ALL);
        futures_util::stream::iter(nodes).for_each_concurrent(WRITEBACK_CONCURRENCY, write_back).await;
    }

    /// Counts a new open file description, and ends a long timeout of the file's attributes.
    pub(super) fn open(&self, requester: &Requester, node: FuseNodeId) {
        let mut table = self.table.lock();
        table.with_file(node, |file| file.open(requester.thread));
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
        let add = || self.with_pages(node, |file, is_frozen| file.add_writer(can_map, is_frozen));
        if !add() {
            let mut invalidation = self.begin_invalidation(node, ALL, false);
            invalidation.spares_last_page = self.file(node, File::opens) != 1;
            invalidation.exclude().await;
            while !add() {
                invalidation.invalidate_after_reads().await;
            }
        }
    }

    pub(super) fn close(&self, node: FuseNodeId, is_writer: bool, can_map: bool) {
        let mut table = self.table.lock();
        table.with_file(node, |file| file.close(is_writer, can_map));
        if !table.file(node).has_mappers() {
            table.pages.direct_reads.forget(node);
        }
    }

    /// Invalidates `range`, and keeps it out of the page cache until the result is dropped.
    pub(super) async fn exclude(self: &Arc<Self>, node: FuseNodeId, range: Range<u64>) -> PageInvalidation {
        let mut invalidation = self.begin_invalidation(node, pages_of(&range), false);
        invalidation.spares_last_page = self.file(node, File::has_readers);
        invalidation.exclude().await;
        invalidation
    }

    /// Invalidates the file's *stale tail*, from `offset` on, in the background. Until that ends,
    /// [`KernelCache::await_tail`] keeps the kernel from refreshing the file's attributes.
    fn invalidate_tail(self: &Arc<Self>, node: FuseNodeId, offset: u64, passes_inode_lock: bool) {
        let task = self.begin(node, Task::StaleTail);
        self.clock.spawn(async move {
            let mut invalidation = task.cache.begin_invalidation(node, pages_of(&(offset..ALL.end)), false);
            invalidation.passes_inode_lock = passes_inode_lock;
            invalidation.invalidate_after_reads().await;
        });
    }

    /// Waits until the file's stale tails are invalidated.
    ///
    /// # Errors
    /// The requester was killed.
    pub(super) async fn await_tail(&self, node: FuseNodeId) -> Result<(), Errno> {
        unless_killed(self.await_end(node, Task::StaleTail).map(Ok)).await
    }

    /// Delays a GETATTR while pages are being invalidated. Otherwise cached readers could refill them indefinitely.
    pub(super) async fn yield_to_invalidation(&self, node: FuseNodeId) {
        if !self.runs(node, Task::Invalidator) {
            return;
        }
        let (began, is_for_write) = (self.now(), self.file(node, |it| it.size.is_serving() && it.size.is_writing()));
        self.yield_while(node, (YIELD_MAX, "pages are being invalidated"), |file| file.runs(Task::Invalidator)).await;
        // The writer gets as much time again. Otherwise a follower that polls would make each append invalidate.
        if is_for_write {
            self.clock.sleep(self.now().saturating_sub(began).min(POLL * 4)).await;
        }
    }

    /// Delays a write while READs are parked. Otherwise overlapping asynchronous writes could park them indefinitely.
    async fn yield_to_reads(&self, node: FuseNodeId) {
        self.yield_while(node, (YIELD_MAX, "READs are parked"), File::has_parked_reads).await;
    }

    /// Begins to invalidate `range`, or only writable pages if `keeps_readable`. New READs are parked from now on.
    pub(super) fn begin_invalidation(
        self: &Arc<Self>,
        node: FuseNodeId,
        range: Range<u64>,
        keeps_readable: bool,
    ) -> PageInvalidation {
        self.with_file(node, |file| file.begin(Task::Invalidation));
        PageInvalidation {
            cache: Arc::clone(self),
            node,
            range,
            keeps_readable,
            passes_inode_lock: false,
            leaves_held_back: false,
            spares_last_page: false,
            is_excluding: false,
        }
    }

    fn begin_invalidating_open_files(self: &Arc<Self>) -> Vec<PageInvalidation> {
        let nodes = self.table.lock().select_files(File::is_open);
        nodes.into_iter().map(|node| self.begin_invalidation(node, ALL, false)).collect()
    }

    /// Begins to invalidate the pages of each open file, because this node has no lease. OPEN waits for the lease.
    pub(crate) fn begin_invalidating_without_lease(self: &Arc<Self>) -> Vec<PageInvalidation> {
        let mut invalidations = self.begin_invalidating_open_files();
        for invalidation in &mut invalidations {
            invalidation.leaves_held_back = true;
        }
        invalidations
    }

    /// Writes back and invalidates the pages of all open files. They stay uncached until the result is dropped.
    pub async fn invalidate_open_files(self: &Arc<Self>) -> Vec<PageInvalidation> {
        let invalidations = self.begin_invalidating_open_files();
        join_all(invalidations.iter().map(PageInvalidation::invalidate_after_reads)).await;
        invalidations
    }
}
