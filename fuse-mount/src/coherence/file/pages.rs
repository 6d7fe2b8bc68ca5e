//! Tracks the pages that the kernel may have cached, and chooses the steps of their invalidation.

use std::ops::Range;

use super::ranges::{overlap, pages_of, whole_pages_of};
use super::{File, Task};
use crate::coherence::timeouts::{CacheTime, YIELD_MAX};

/// How many write-throughs may prolong an invalidation with the partial pages that they keep locked.
const OVERTAKING_WRITES_MAX: usize = 16;

impl File {
    pub(crate) fn has_pages(&self) -> bool {
        !self.usage.cached.is_empty() || !self.usage.held_back.is_empty() || self.is_notifying()
    }

    pub(crate) fn has_cached(&self, range: &Range<u64>) -> bool {
        self.has_readable(range) || self.usage.held_back.overlaps(range)
    }

    /// As [`File::has_cached`], without the pages of which only a writeback remains.
    pub(crate) fn has_readable(&self, range: &Range<u64>) -> bool {
        self.usage.cached.overlaps(range) || self.usage.invalidating.as_ref().is_some_and(|it| overlap(it, range))
    }

    /// Whether this node holds the glock exclusively for the cached pages.
    pub(crate) fn is_writable(&self) -> bool {
        self.usage.is_writable
    }

    /// Whether a mapping can dirty the cached pages.
    pub(crate) fn may_be_dirty(&self) -> bool {
        self.is_writable() && self.has_mappers()
    }

    pub(crate) fn may_be_dirty_in(&self, range: &Range<u64>) -> bool {
        self.may_be_dirty() && self.has_cached(range)
    }

    /// Whether a mapping may have pages, or is about to get some.
    pub(crate) fn may_be_mapped(&self) -> bool {
        self.has_mappers() && (self.has_pages() || self.is_reading())
    }

    /// Records that the kernel is about to cache `range`. `is_write`: the pages are those of a write-through.
    pub(crate) fn cache(&mut self, range: Range<u64>, is_write: bool, is_frozen: bool) {
        // A write brings only whole pages up to date. It keeps any other page that is not cached yet locked until its
        // reply, so an invalidation of that page can wait for one write after the other. A short wait is useful,
        // because the kernel sends the rest of an unaligned write next. The write has an invalidation of its own.
        self.usage.overtaking_writes += usize::from(is_write && self.count(Task::Invalidation) > 1);
        let omits_parts = is_write && (is_frozen || self.usage.overtaking_writes > OVERTAKING_WRITES_MAX);
        let range = if omits_parts && !mutant!(CacheLockedPage) { whole_pages_of(&range) } else { range };
        if !range.is_empty() {
            self.usage.cached.insert(range);
            self.usage.is_writable |= self.has_writers();
        }
    }

    /// Whether the kernel is invalidating pages right now.
    pub(crate) fn is_notifying(&self) -> bool {
        self.usage.invalidating.is_some()
    }

    /// Selects the next part of `range` to invalidate, unless a notification is running. Parts with a READ in flight
    /// come last, because the kernel waits for that READ, and the READ may wait for the disk.
    pub(crate) fn begin_notification(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        let parts = || self.usage.cached.within(range).filter(|_| !self.is_notifying());
        let part = parts().find_map(|part| self.unrequested(part)).or_else(|| parts().next())?;
        self.usage.cached.remove(&part);
        self.usage.invalidating = Some(part.clone());
        Some(part)
    }

    /// Records that the running notification ends without waiting for a writeback that the kernel may hold back.
    pub(crate) fn leave_held_back(&mut self) {
        if let Some(range) = self.usage.invalidating.clone().filter(|_| self.may_hold_back_writeback()) {
            self.usage.held_back.insert(range);
        }
    }

    /// Makes the next notifications include those pages of `range`.
    pub(crate) fn recall_held_back(&mut self, range: &Range<u64>) {
        let usage = &mut *self.usage;
        usage.held_back.within(range).for_each(|part| usage.cached.insert(part));
        usage.held_back.remove(range);
    }

    /// Ends `begin_notification`. Unless `is_done`, it was abandoned, and the kernel may still have the pages.
    pub(crate) fn end_notification(&mut self, is_done: bool) {
        if let Some(range) = self.usage.invalidating.take().filter(|_| !is_done) {
            self.usage.cached.insert(range);
        }
    }

    /// Keeps all READs of `range` parked until the end of the running invalidation. Returns false if the kernel may
    /// still have or get one of its pages.
    pub(crate) fn exclude(&mut self, range: &Range<u64>) -> bool {
        let is_empty = !self.is_reading() && !self.has_cached(range);
        self.usage.excluded.extend(is_empty.then(|| range.clone()));
        is_empty
    }

    /// Ends a [`Task::Invalidation`] and its exclusion. The last one admits the parked READs in the same step, so that
    /// the next cannot overtake them. Returns whether there were any.
    pub(crate) fn end_invalidation(&mut self, excluded: Option<&Range<u64>>, is_frozen: bool) -> bool {
        if let Some(index) = self.usage.excluded.iter().position(|range| Some(range) == excluded) {
            self.usage.excluded.swap_remove(index);
        }
        self.end(Task::Invalidation);
        self.admit_unless_blocked(is_frozen)
    }

    /// Records that the kernel is writing back `len` bytes of a mapping.
    pub(crate) fn note_writeback(&mut self, len: u64) {
        (self.usage.has_writeback, self.usage.hole_bytes) = (true, self.usage.hole_bytes.saturating_sub(len));
    }

    pub(crate) fn has_writeback(&self) -> bool {
        self.usage.has_writeback
    }

    /// Whether a thread with the inode lock may keep the kernel from sending a writeback.
    pub(crate) fn may_hold_back_writeback(&self) -> bool {
        self.has_mappers() && (self.has_writeback() || self.size.is_replacing())
    }

    pub(crate) fn hole_bytes(&self) -> u64 {
        self.usage.hole_bytes
    }

    pub(crate) fn add_holes(&mut self, bytes: u64) {
        self.usage.hole_bytes += bytes;
    }

    /// Records that a READ of `range` has data only up to `end`.
    pub(crate) fn note_short_read(&mut self, range: &Range<u64>, end: u64, now: CacheTime) {
        let page = pages_of(&(end..end));
        if page.end < range.end {
            self.usage.zero_pages_until = now + YIELD_MAX;
        }
        if !page.is_empty() {
            self.usage.last_page = Some(page);
        }
    }

    pub(crate) fn zero_pages_until(&self) -> CacheTime {
        self.usage.zero_pages_until
    }

    /// The partial last page, if the kernel may have it and it overlaps `range`.
    pub(crate) fn last_page(&self, range: &Range<u64>) -> Option<Range<u64>> {
        self.usage.last_page.clone().filter(|page| overlap(page, range) && self.has_cached(page))
    }

    /// Whether the last attempt to drop a partial last page has found it referenced throughout.
    pub(crate) fn is_last_page_pinned(&self) -> bool {
        self.usage.is_last_page_pinned
    }

    /// Records the result of such an attempt.
    pub(crate) fn end_last_page(&mut self, is_dropped: bool) {
        self.usage.last_page.take_if(|_| is_dropped);
        self.usage.is_last_page_pinned = !is_dropped;
    }
}
