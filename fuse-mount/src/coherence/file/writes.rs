//! Decides the steps of a write-through, and tracks which cached data the kernel may have zeroed. The drivers
//! `pages::write_through`, `pages::zeroing` and `pages::zeroed_writes` describe the races.

use std::ops::Range;

use super::ranges::{ALL, RangeSuperset, overlap, pages_of};
use super::{FOLIO_MAX_BYTES, File, Task};

/// Limits the probes of one file that wait for its inode lock.
const SETTLING_PROBES_MAX: u32 = 4;

/// What a write-through has to do next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteStep {
    AwaitReads,
    Invalidate(Range<u64>),
    /// No READ refills its pages until [`File::end_write`].
    Execute,
}

impl File {
    /// The next step of `thread`'s write-through of `range`. The pages of `zeroable` count as refilled.
    pub(crate) fn next_write_step(
        &mut self,
        thread: u32,
        range: &Range<u64>,
        zeroable: Option<Range<u64>>,
    ) -> WriteStep {
        let (pages, last) = (pages_of(range), pages_of(&(range.end.saturating_sub(1)..range.end)));
        let is_reading = self.is_reading_in(&pages);
        let usage = &mut *self.usage;
        // The writer's own READs precede its copy.
        if thread != 0 && usage.refiller == thread || mutant!(KeepRefilledPages) {
            (usage.refills, usage.refiller) = Default::default();
        }
        if let Some(zeroable) = zeroable {
            usage.refills.insert(pages_of(&zeroable));
            usage.refiller = 0;
        }
        if is_reading {
            return WriteStep::AwaitReads;
        }
        let Some(refilled) = [pages.start..last.start, last].iter().find_map(|part| usage.refills.within(part).next())
        else {
            usage.writing = Some(pages);
            return WriteStep::Execute;
        };
        usage.refills.remove(&refilled);
        usage.filled.remove(&refilled);
        WriteStep::Invalidate(refilled)
    }

    /// Ends a write-through. Returns the offset from which the kernel may have zeroed cached data.
    pub(crate) fn end_write(&mut self) -> Option<u64> {
        let usage = &mut *self.usage;
        (usage.writing, usage.refills, usage.refiller) = Default::default();
        usage.zeroable
    }

    /// Whether a writeback of `range` has only pages of a write-through that still waits for the glock.
    pub(crate) fn is_early_writeback(&self, range: &Range<u64>) -> bool {
        !self.has_cached(range) && self.usage.writing.as_ref().is_some_and(|written| overlap(written, range))
    }

    /// Refuses READs of the page at `offset` until the stale tails are invalidated.
    pub(crate) fn note_unsaved(&mut self, offset: u64) {
        if self.runs(Task::StaleTail) {
            self.usage.unsaved.insert(pages_of(&(offset..offset + 1)));
        }
    }

    /// The part of the folio around `size` that lies beyond it. A folio of several pages is filled by one READ.
    fn rest_of_folio(&self, size: u64) -> Range<u64> {
        let around = size.saturating_sub(1)..size.min(ALL.end).next_multiple_of(FOLIO_MAX_BYTES);
        let filled = self.usage.filled.within(&around).find(|part| part.start == around.start);
        size..filled.map_or(pages_of(&(size..size)).end, |part| part.end)
    }

    /// The part of a `write` that a writeback can zero: beyond `i_size`, in a folio that a mapping can dirty.
    pub(crate) fn cached_beyond(&mut self, size: u64, write: &Range<u64>) -> Option<Range<u64>> {
        let (rest, page) = (self.rest_of_folio(size), pages_of(&(size..size)));
        let part = rest.start.max(write.start)..rest.end.min(write.end);
        if !part.is_empty() && !self.is_reading() && !self.has_cached(&rest) {
            self.usage.filled.remove(&pages_of(&rest));
        }
        let is_up_to_date = self.usage.filled.overlaps(&part) || write.start <= page.start && page.end <= write.end;
        (!part.is_empty() && is_up_to_date && !mutant!(KeepExtendedPage)).then_some(part)
    }

    /// Records, during a [`Task::Exposure`], that the kernel may zero cached data from `first` on.
    pub(crate) fn expose(&mut self, first: u64) {
        self.usage.zeroable = Some(self.usage.zeroable.map_or(first, |earlier| earlier.min(first)));
    }

    /// Sets whether a writeback may have zeroed this `part` of a write-through.
    pub(crate) fn set_extension(&mut self, part: Range<u64>, is_guarded: bool) {
        if is_guarded { self.usage.extensions.push(part) } else { self.usage.extensions.retain(|other| *other != part) }
    }

    /// The offset from which the kernel may have zeroed the file's data in a writeback of `range`. `is_zero` tells
    /// whether its data is zero in a part of that.
    pub(crate) fn zeroable_in(&self, range: &Range<u64>, is_zero: impl Fn(&Range<u64>) -> bool) -> Option<u64> {
        let extensions = self.usage.extensions.iter().filter(|part| overlap(part, range) && is_zero(part));
        extensions.map(|part| part.start).chain(self.usage.zeroable.filter(|first| *first < range.end)).min()
    }

    /// Records that a writeback ends at `end`. If that is `i_size`, the kernel may have zeroed the rest of that folio.
    pub(crate) fn note_zeroed_tail(&mut self, end: u64) {
        if self.has_mappers() && !pages_of(&(end..end)).is_empty() {
            let rest = self.rest_of_folio(end);
            self.usage.zeroings.insert(rest);
            self.usage.zeroing_version += 1;
        }
    }

    /// The unsettled zeroings within `range`.
    pub(crate) fn zeroings_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        self.usage.zeroings.within(range).collect()
    }

    /// Forgets the zeroings of a write that has failed for them.
    pub(crate) fn forget_zeroings(&mut self, range: &Range<u64>) {
        self.usage.zeroings.remove(range);
    }

    /// Whether only a probe can settle the zeroings.
    pub(crate) fn awaits_settling(&self) -> bool {
        !self.runs(Task::LockHolder) && !self.usage.zeroings.is_empty()
    }

    /// The version of the zeroings that a further [`Task::SettlingProbe`] would settle, if one is due.
    pub(crate) fn due_settling(&self) -> Option<u64> {
        let is_due = self.awaits_settling() && self.count(Task::SettlingProbe) < SETTLING_PROBES_MAX;
        (is_due && !mutant!(KeepZeroings)).then_some(self.usage.zeroing_version)
    }

    /// Settles the zeroings that were over at `version`, unless further ones have followed.
    pub(crate) fn settle_zeroings(&mut self, version: u64) {
        if self.usage.zeroing_version == version {
            self.usage.zeroings = RangeSuperset::default();
        }
    }

    /// The request IDs of the running parallel writes.
    pub(crate) fn parallel_writes(&self) -> &std::collections::BTreeSet<u64> {
        &self.usage.parallel_writes
    }

    pub(crate) fn set_parallel_write(&mut self, id: u64, is_running: bool) {
        _ = if is_running { self.usage.parallel_writes.insert(id) } else { self.usage.parallel_writes.remove(&id) };
    }
}
