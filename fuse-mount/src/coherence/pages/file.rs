//! Tracks the pages that the kernel may have cached for one file, and its opens and READs. A state machine without I/O.

use std::collections::BTreeSet;
use std::ops::Range;

use fuse::FuseNodeId;
use tokio::sync::oneshot;

use super::ranges::{ALL, RangeSuperset, overlap, pages_of};
use super::reading::AdmittedRead;
use crate::coherence::timeouts::CacheTime;

pub(super) const FOLIO_MAX_BYTES: u64 = 2 << 20;

/// A READ that waits for the end of a page invalidation, a write-through or a freeze. The kernel has its pages locked.
#[derive(Debug)]
pub(super) struct ParkedRead {
    pub(super) range: Range<u64>,
    pub(super) thread: u32,
    pub(super) admit: oneshot::Sender<AdmittedRead>,
}

/// The pages that READs have filled since the last write-through.
#[derive(Debug, Default)]
pub(super) struct Refills {
    pub(super) ranges: RangeSuperset,
    /// The thread that sent all those READs; 0 if there were several.
    pub(super) thread: u32,
}

/// The parts of folios that writeback has zeroed, until they are settled as `zeroed_writes` describes.
#[derive(Debug, Default)]
pub(super) struct Zeroings {
    pub(super) parts: RangeSuperset,
    /// Advances when `parts` grows.
    pub(super) version: u64,
    /// The running requests that hold the inode lock, and the probes that wait for it.
    pub(super) lock_holders: usize,
    pub(super) probes: usize,
}

impl Zeroings {
    /// Settles the zeroings that were over at `version`, unless further ones have followed.
    pub(super) fn settle(&mut self, version: u64) {
        if self.version == version {
            self.parts = RangeSuperset::default();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct CachedFile {
    pub(super) cached: RangeSuperset,
    /// The range that the kernel is invalidating right now. It is not in `cached`.
    pub(super) invalidating: Option<Range<u64>>,
    /// A mapping may dirty the cached pages, so this node holds the glock exclusively.
    pub(super) is_writable: bool,
    /// The kernel has written back a mapping.
    pub(super) has_writeback: bool,
    /// The holes in writable pages that `holes` has counted, less what was written back since.
    pub(super) hole_bytes: u64,
    /// The numbers of open file descriptions, of those that can write, and of the writers that can also be mapped.
    pub(super) opens: usize,
    pub(super) writers: usize,
    pub(super) mappers: usize,
    /// Background invalidations (`invalidate_tail`, `discard_unwritten`) that must end before the kernel learns the
    /// file's size.
    pub(super) stale_tails: usize,
    /// The pages of a failed write-through that may be dirty until those invalidations have ended.
    pub(super) unsaved: RangeSuperset,
    /// The READs that are being served.
    pub(super) reading: Vec<Range<u64>>,
    pub(super) parked: Vec<ParkedRead>,
    /// The READs that have just given way, and will begin again. The kernel has their pages locked and empty.
    pub(super) withdrawn: Vec<Range<u64>>,
    /// The live `PageInvalidation`s. New READs are parked while there is one.
    pub(super) invalidations: usize,
    /// The write-throughs beside another invalidation, since there was none.
    pub(super) overtaking_writes: usize,
    /// Tasks that are invalidating pages. GETATTR waits for them, so that readers wait without holding a page.
    pub(super) invalidators: usize,
    /// The page that a READ has last filled only in part, and whether something has kept a reference to such a page.
    pub(super) last_page: Option<Range<u64>>,
    pub(super) is_last_page_pinned: bool,
    /// Until then, a reader may hold a page that lies wholly beyond the end of the file.
    pub(super) zero_pages_until: CacheTime,
    pub(super) refills: Refills,
    /// The writable pages that READs may have brought up to date.
    pub(super) filled: RangeSuperset,
    /// The offset from which the kernel may zero data in cached pages, and the number of tasks that will invalidate
    /// those pages.
    pub(super) zeroable: Option<u64>,
    pub(super) exposures: usize,
    /// The parts of write-throughs that a writeback in progress may have zeroed, until their folios are invalidated.
    pub(super) extensions: Vec<Range<u64>>,
    pub(super) zeroings: Zeroings,
    /// The pages of a write-through that is being executed. No READ of them is admitted.
    pub(super) writing: Option<Range<u64>>,
    /// The same for the ranges of `KernelCache::exclude`. A mapping could dirty a page with the former data, and its
    /// writeback would undo the write.
    pub(super) excluded: Vec<Range<u64>>,
    /// The request IDs of the running parallel writes.
    pub(super) parallel_writes: BTreeSet<u64>,
}

impl CachedFile {
    pub(crate) const fn has_pages(&self) -> bool {
        !self.cached.is_empty() || self.invalidating.is_some()
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.opens > 0
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.has_pages()
            && self.reading.is_empty()
            && self.parked.is_empty()
            && self.withdrawn.is_empty()
            && self.parallel_writes.is_empty()
            && self.zeroings.lock_holders + self.zeroings.probes == 0
            && self.opens + self.writers + self.stale_tails + self.invalidations + self.invalidators + self.exposures
                == 0
    }

    /// Asserts the record's invariants after a change.
    pub(super) fn check(&self, FuseNodeId(inode): FuseNodeId) {
        // A demotion to shared keeps read-only pages, and the writer's mapping could then change them without a
        // request.
        invariant!(
            self.writers == 0 || !self.has_pages() || self.is_writable,
            "inode {inode} has a writer beside read-only pages"
        );
        invariant!(self.mappers <= self.writers, "inode {inode} has more mappable descriptions than writable ones");
    }

    pub(super) const fn admits_reads(&self, is_frozen: bool) -> bool {
        self.invalidations == 0 && !(is_frozen && self.mappers > 0)
    }

    /// The part of the folio around `size` that lies beyond it. A folio of several pages is filled by one READ.
    pub(super) fn rest_of_folio(&self, size: u64) -> Range<u64> {
        let around = size.saturating_sub(1)..size.min(ALL.end).next_multiple_of(FOLIO_MAX_BYTES);
        let filled = self.filled.within(&around).find(|part| part.start == around.start);
        size..filled.map_or(pages_of(&(size..size)).end, |part| part.end)
    }

    pub(super) fn end_stale_tail(&mut self) {
        self.stale_tails -= 1;
        if self.stale_tails == 0 {
            self.unsaved = RangeSuperset::default();
        }
    }

    /// Records that the kernel has evicted the inode.
    pub(crate) fn evict(&mut self) {
        self.cached = RangeSuperset::default();
        self.is_writable &= self.has_pages();
    }

    pub(super) fn has_cached(&self, range: &Range<u64>) -> bool {
        self.cached.overlaps(range) || self.invalidating.as_ref().is_some_and(|other| overlap(other, range))
    }

    pub(super) fn note_cached(&mut self, range: Range<u64>) {
        self.cached.insert(range);
        self.is_writable |= self.writers > 0;
    }

    /// Records that a READ has the pages of `range` locked and empty, so that no invalidation needs to wait for them.
    pub(super) fn note_empty(&mut self, range: &Range<u64>) {
        self.cached.remove(range);
        self.refills.ranges.remove(range);
    }

    /// Whether a READ of `range` must stay parked even if an invalidation waits for it: those pages are being written,
    /// or a freeze has emptied the file's cache.
    pub(super) fn withholds(&self, range: &Range<u64>, is_frozen: bool) -> bool {
        let is_emptied = is_frozen && self.mappers > 0 && !self.has_pages() && !mutant!(RefillFrozenFile);
        is_emptied || self.excluded.iter().chain(&self.writing).any(|written| overlap(written, range))
    }

    /// The pages of a READ that overlaps `range` and is not being served: it is withdrawn, or must stay parked. They
    /// are empty, and would block an invalidation.
    pub(super) fn withheld(&self, range: &Range<u64>, is_frozen: bool) -> Option<Range<u64>> {
        // The READ of a killed process has ended, so a write may have filled its pages since.
        let parked = self.parked.iter().filter(|parked| !parked.admit.is_closed()).map(|parked| &parked.range);
        let parked = parked.filter(|read| self.withholds(read, is_frozen));
        self.withdrawn.iter().chain(parked).find(|read| overlap(read, range)).cloned()
    }

    /// Begins to serve a READ.
    pub(super) fn admit(&mut self, range: Range<u64>, thread: u32) {
        if self.writers > 0 {
            let is_only_reader = self.refills.ranges.is_empty() || self.refills.thread == thread;
            self.refills.thread = if is_only_reader { thread } else { 0 };
            self.refills.ranges.insert(range.clone());
        }
        // Writable pages outlast their writer, and the next one keeps them.
        if self.writers > 0 || self.is_writable && !mutant!(LoseInheritedPage) {
            self.filled.insert(range.clone());
        }
        self.reading.push(range);
    }

    /// Selects the next part of `range` to invalidate. Parts with a READ in flight come last, because the kernel waits
    /// for that READ, and the READ may wait for the disk.
    pub(super) fn begin_notification(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        let unrequested = self.cached.within(range).find_map(|part| self.unrequested(part));
        let part = unrequested.or_else(|| self.cached.within(range).next())?;
        self.cached.remove(&part);
        self.invalidating = Some(part.clone());
        Some(part)
    }

    /// The first part of `range` without a READ in flight.
    fn unrequested(&self, mut range: Range<u64>) -> Option<Range<u64>> {
        let requested = || self.reading.iter().chain(self.parked.iter().map(|parked| &parked.range));
        while let Some(read) = requested().find(|read| read.contains(&range.start)) {
            range.start = read.end;
        }
        range.end =
            requested().filter(|read| range.contains(&read.start)).fold(range.end, |end, read| end.min(read.start));
        (!range.is_empty()).then_some(range)
    }

    /// Ends `begin_notification`. Unless `is_done`, it was abandoned, and the kernel may still have the pages.
    pub(super) fn end_notification(&mut self, is_done: bool) {
        if let Some(range) = self.invalidating.take().filter(|_| !is_done) {
            self.cached.insert(range);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_counts_as_cached_until_its_invalidation_is_done() {
        let mut file = CachedFile::default();
        file.note_cached(0..30);
        for is_done in [false, true] {
            assert_eq!(file.begin_notification(&(5..8)), Some(5..8));
            assert!(file.has_cached(&(6..7)));
            file.end_notification(is_done);
            assert_eq!(file.has_cached(&(5..8)), !is_done);
        }
        assert!(file.has_cached(&(4..5)) && file.has_cached(&(8..9)));
    }

    #[test]
    fn pages_with_a_read_in_flight_are_invalidated_last() {
        let mut file = CachedFile { reading: vec![10..20, 20..25], ..CachedFile::default() };
        file.note_cached(0..50);
        for range in [0..10, 25..50, 10..25] {
            assert_eq!(file.begin_notification(&ALL), Some(range));
            file.end_notification(true);
        }
        assert_eq!(file.begin_notification(&ALL), None);
    }
}
