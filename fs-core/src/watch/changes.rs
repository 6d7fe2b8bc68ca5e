//! Sets of changes, precise enough to copy only the parts of a tree that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use roaring::RoaringBitmap;

use crate::types::InodeNo;

/// The granularity of changed data.
const UNIT_BYTES: u64 = 4096;
/// With more changed entries, the whole directory counts as changed.
const NAMES_MAX: usize = 4096;
/// The estimated memory of an inode, a name or a container of a bitmap, without its content.
const ITEM_BYTES: usize = 128;

/// The part of an inode that an operation changes, in addition to its attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Part<Name> {
    Bytes(Range<u64>),
    Entry(Name),
}

impl<Name> Part<Name> {
    /// Also stands for an append, which the size reveals.
    pub(crate) const ATTRIBUTES: Self = Self::Bytes(0..0);
    /// All data of a file, or all entries of a directory.
    pub(crate) const ALL: Self = Self::tail(0);

    pub(crate) const fn tail(offset: u64) -> Self {
        Self::Bytes(offset..u64::MAX)
    }

    pub(crate) const fn range(offset: u64, len: u64) -> Self {
        Self::Bytes(offset..offset.saturating_add(len))
    }
}

/// The changed parts of one inode.
#[derive(Debug, Default)]
pub(crate) struct Change {
    units: RoaringBitmap,
    pub(crate) names: BTreeSet<Vec<u8>>,
    /// Everything from this offset on has changed. For a directory, it is a readdir cookie.
    pub(crate) tail: Option<u64>,
}

impl Change {
    pub(crate) fn all() -> Self {
        Self { tail: Some(0), ..Self::default() }
    }

    /// Returns an estimate of the memory that this has taken.
    pub(crate) fn add(&mut self, part: &Part<impl AsRef<[u8]>>) -> usize {
        match part {
            _ if self.tail == Some(0) => 0,
            Part::Bytes(range) => self.add_bytes(range),
            Part::Entry(_) if self.names.len() >= NAMES_MAX => {
                *self = Self::all();
                0
            }
            Part::Entry(name) if self.names.insert(name.as_ref().to_vec()) => ITEM_BYTES + name.as_ref().len(),
            Part::Entry(_) => 0,
        }
    }

    fn add_bytes(&mut self, range: &Range<u64>) -> usize {
        if range.is_empty() {
            return 0;
        }
        let (Ok(first), Ok(last)) =
            (u32::try_from(range.start / UNIT_BYTES), u32::try_from((range.end - 1) / UNIT_BYTES))
        else {
            self.tail = Some(self.tail.map_or(range.start, |tail| tail.min(range.start)));
            return 0;
        };
        // A container of the bitmap has the units with the same upper 16 bits.
        let is_new = |container: &u32| self.units.range_cardinality(container << 16..=container << 16 | 0xffff) == 0;
        let containers = (first >> 16..=last >> 16).filter(is_new).count();
        let has_grown = self.units.insert_range(first..=last) > 0;
        containers * ITEM_BYTES + usize::from(has_grown) * size_of::<u32>()
    }

    /// Removes the first changed range that precedes the tail.
    pub(crate) fn pop_range(&mut self) -> Option<Range<u64>> {
        let units = self.units.iter().next_range()?;
        let range = u64::from(*units.start()) * UNIT_BYTES..(u64::from(*units.end()) + 1) * UNIT_BYTES;
        self.units.remove_range(units);
        let end = range.end.min(self.tail.unwrap_or(u64::MAX));
        if range.start >= end {
            self.units.clear();
            return None;
        }
        Some(range.start..end)
    }

    /// Removes one part. `None`: only the attributes are left.
    fn pop(&mut self) -> Option<Part<Vec<u8>>> {
        let range = self.pop_range().map(Part::Bytes);
        range.or_else(|| self.names.pop_first().map(Part::Entry)).or_else(|| self.tail.take().map(Part::tail))
    }
}

/// The changes of several inodes.
#[derive(Debug, Default)]
pub(crate) struct Changes(pub(crate) BTreeMap<InodeNo, Change>);

impl Changes {
    /// Returns an estimate of the memory that this has taken.
    pub(crate) fn add(&mut self, ino: InodeNo, part: &Part<impl AsRef<[u8]>>) -> usize {
        let is_new = !self.0.contains_key(&ino);
        usize::from(is_new) * ITEM_BYTES + self.0.entry(ino).or_default().add(part)
    }

    /// Removes one part of the first inode. Each inode ends with [`Part::ATTRIBUTES`].
    pub(crate) fn pop(&mut self) -> Option<(InodeNo, Part<Vec<u8>>)> {
        let mut entry = self.0.first_entry()?;
        match entry.get_mut().pop() {
            Some(part) => Some((*entry.key(), part)),
            None => Some((entry.remove_entry().0, Part::ATTRIBUTES)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const INO: InodeNo = InodeNo::new(7).unwrap();
    /// The last one is near the end of the bitmap.
    const BASES: [u64; 4] = [0, 0, 0, (1 << 44) - 50_000];

    fn drain(mut changes: Changes) -> Vec<Part<Vec<u8>>> {
        std::iter::from_fn(|| changes.pop()).map(|(_, part)| part).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_changed_byte_is_in_a_part(
            ranges in prop::collection::vec((0..100_000_u64, 1..20_000_u64, prop::sample::select(&BASES[..])), 1..20),
            tail in prop::option::of(0..100_000_u64),
        ) {
            let ranges = ranges.into_iter().map(|(start, len, base)| base + start..base + start + len);
            let ranges = Vec::from_iter(ranges.chain(tail.map(|tail| tail..u64::MAX)));
            let mut changes = Changes::default();
            for range in &ranges {
                changes.add(INO, &Part::<Vec<u8>>::Bytes(range.clone()));
            }
            let parts = drain(changes);
            for byte in ranges.iter().flat_map(|it| [it.start, it.start.midpoint(it.end - 1), it.end - 1]) {
                prop_assert!(parts.iter().any(|part| matches!(part, Part::Bytes(range) if range.contains(&byte))));
            }
        }
    }

    #[test]
    fn too_many_entries_stand_for_the_whole_directory() {
        let mut changes = Changes::default();
        for number in 0..NAMES_MAX + 2 {
            changes.add(INO, &Part::Entry(number.to_string()));
        }
        assert_eq!(drain(changes), [Part::ALL, Part::ATTRIBUTES]);
    }
}
