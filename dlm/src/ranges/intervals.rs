//! An index from byte ranges to the values that overlap them.

use std::collections::{BTreeMap, BTreeSet};

use super::ByteRange;

/// Ranges are sorted by their first byte within classes of similar length. In each class, those that overlap a given
/// range begin at most that length before it.
#[derive(Debug)]
pub(super) struct Intervals<T>(BTreeMap<(u32, ByteRange), BTreeSet<T>>);

impl<T> Default for Intervals<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

const fn key(range: ByteRange) -> (u32, ByteRange) {
    ((range.last - range.first).leading_zeros(), range)
}

impl<T: Ord> Intervals<T> {
    pub(super) fn insert(&mut self, range: ByteRange, value: T) {
        self.0.entry(key(range)).or_default().insert(value);
    }

    pub(super) fn remove(&mut self, range: ByteRange, value: &T) {
        if self.0.get_mut(&key(range)).is_some_and(|values| values.remove(value) && values.is_empty()) {
            self.0.remove(&key(range));
        }
    }

    /// The values of exactly this range.
    pub(super) fn get(&self, range: ByteRange) -> Option<&BTreeSet<T>> {
        self.0.get(&key(range))
    }

    /// For each class, the values of the ranges that overlap `range`, by rising first byte.
    pub(super) fn by_class(&self, range: ByteRange) -> impl Iterator<Item = impl Iterator<Item = &BTreeSet<T>>> {
        let class_from = |class| self.0.range((class, ByteRange { first: 0, last: 0 })..).next().map(|(key, _)| key.0);
        std::iter::successors(class_from(0), move |class| class_from(class + 1)).map(move |class| {
            let lowest = ByteRange { first: range.first.saturating_sub(u64::MAX.unbounded_shr(class)), last: 0 };
            let near = self.0.range((class, lowest)..=(class, ByteRange { first: range.last, last: u64::MAX }));
            near.filter(move |(key, _)| key.1.overlaps(range)).map(|(_, values)| values)
        })
    }

    /// The values of each range that overlaps `range`.
    pub(super) fn overlapping(&self, range: ByteRange) -> impl Iterator<Item = &BTreeSet<T>> {
        self.by_class(range).flatten()
    }
}
