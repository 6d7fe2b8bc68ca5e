//! Sets of byte ranges of a file, with bounded memory.

use std::ops::Range;

/// The whole file: the kernel has no larger offset.
pub(crate) const ALL: Range<u64> = 0..i64::MAX.unsigned_abs();
/// A set with more separate ranges is merged into one range that covers them.
const RANGES_MAX: usize = 256;

/// Widens `range` to page boundaries.
pub(crate) fn pages_of(range: &Range<u64>) -> Range<u64> {
    let page_bytes = rustix::param::page_size() as u64;
    range.start - range.start % page_bytes..range.end.min(ALL.end).next_multiple_of(page_bytes).min(ALL.end)
}

/// Narrows `range` to page boundaries. The result is empty if it contains no whole page.
pub(crate) fn whole_pages_of(range: &Range<u64>) -> Range<u64> {
    pages_of(&(range.start..range.start)).end..pages_of(&(range.end..range.end)).start
}

pub(crate) fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

/// A set of byte ranges that may also cover bytes that were never inserted.
#[derive(Debug, Default)]
pub(super) struct RangeSuperset(Vec<Range<u64>>);

impl RangeSuperset {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.0.iter().any(|other| overlap(other, range))
    }

    /// The parts that lie within `range`.
    pub(crate) fn within(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let parts = self.0.iter().map(|part| part.start.max(range.start)..part.end.min(range.end));
        parts.filter(|part| !part.is_empty())
    }

    pub(crate) fn insert(&mut self, mut range: Range<u64>) {
        self.0.retain(|other| {
            let touches = other.start <= range.end && range.start <= other.end;
            if touches {
                range = range.start.min(other.start)..range.end.max(other.end);
            }
            !touches
        });
        // Most files keep one range, and a vector would start with a capacity of four.
        self.0.reserve_exact(usize::from(self.0.is_empty()));
        self.0.push(range);
        if self.0.len() > RANGES_MAX {
            let all = self.0.drain(..).reduce(|one, other| one.start.min(other.start)..one.end.max(other.end));
            self.0.extend(all);
        }
    }

    pub(crate) fn remove(&mut self, range: &Range<u64>) {
        if !self.overlaps(range) {
            return;
        }
        let before = 0..range.start;
        let after = range.end..u64::MAX;
        let hull = |parts: Vec<Range<u64>>| parts.into_iter().reduce(|a, b| a.start.min(b.start)..a.end.max(b.end));
        let before: Vec<_> = self.within(&before).collect();
        let after: Vec<_> = self.within(&after).collect();
        self.0 = if before.len() + after.len() > RANGES_MAX {
            hull(before).into_iter().chain(hull(after)).collect()
        } else {
            [before, after].concat()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_stay_a_bounded_superset() {
        let mut ranges = RangeSuperset::default();
        [0..10, 20..30, 10..20, 50..60].into_iter().for_each(|range| ranges.insert(range));
        assert_eq!(ranges.0, [0..30, 50..60]);
        (0..2000).for_each(|number| ranges.insert(number * 10..number * 10 + 1));
        assert!(ranges.0.len() <= RANGES_MAX && (0..2000).all(|n| ranges.overlaps(&(n * 10..n * 10 + 1))));
        ranges.insert(0..100_000);
        for start in (0..100_000).step_by(10) {
            ranges.remove(&(start..start + 1));
            assert!(ranges.0.len() <= RANGES_MAX && !ranges.overlaps(&(start..start + 1)));
        }
        assert!((0..10_000).all(|number| ranges.overlaps(&(number * 10 + 1..number * 10 + 2))));
    }
}
