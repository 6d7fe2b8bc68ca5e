//! The resource groups in which a journal's node may have left unlinked inodes, as its log headers list them.
//!
//! The list ends where the header's [`RawWriter`] begins, and `lh_crc` covers it. Older releases and the kernel leave
//! zeroes there, which stand for all groups.

use std::collections::BTreeSet;

use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use super::U32;
use super::log::{self, RawStamp, RawWriter};

const MAGIC: [u8; 8] = *b"lunfsorp";
const ENTRIES_MAX: usize = 64;
const FROM_END: usize = size_of::<RawOrphanGroups>() + size_of::<RawWriter>() + size_of::<RawStamp>();
const _: () = assert!(log::HEADER_BYTES + FROM_END <= 512);

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct RawOrphanGroups {
    magic: [u8; 8],
    shift: U32,
    count: U32,
    entries: [U32; ENTRIES_MAX],
}

/// A set of resource group numbers. When it overflows, each entry comes to stand for twice as many adjacent groups.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OrphanGroups {
    shift: u32,
    entries: BTreeSet<u32>,
}

impl OrphanGroups {
    pub(crate) fn all() -> Self {
        Self { shift: u32::BITS, entries: [0].into() }
    }

    fn entry(&self, group: usize) -> u32 {
        u32::try_from(group).unwrap_or(u32::MAX).unbounded_shr(self.shift)
    }

    pub(crate) fn insert(&mut self, group: usize) {
        self.entries.insert(self.entry(group));
        while self.entries.len() > ENTRIES_MAX {
            self.shift += 1;
            self.entries = self.entries.iter().map(|entry| entry / 2).collect();
        }
    }

    pub(crate) fn contains(&self, group: usize) -> bool {
        self.entries.contains(&self.entry(group))
    }

    /// Parses the list in a valid log header.
    pub(crate) fn parse(block: &[u8]) -> Option<Self> {
        let (raw, _) = RawOrphanGroups::ref_from_prefix(block.get(block.len().checked_sub(FROM_END)?..)?).ok()?;
        Self::from_raw(raw)
    }

    pub(super) fn from_raw(raw: &RawOrphanGroups) -> Option<Self> {
        let entries = raw.entries.get(..raw.count.get() as usize)?.iter().map(|entry| entry.get());
        (raw.magic == MAGIC && raw.shift.get() <= u32::BITS)
            .then(|| Self { shift: raw.shift.get(), entries: entries.collect() })
    }

    pub(super) fn to_raw(&self) -> RawOrphanGroups {
        let mut raw = RawOrphanGroups { magic: MAGIC, shift: self.shift.into(), ..RawOrphanGroups::new_zeroed() };
        for (to, entry) in raw.entries.iter_mut().zip(&self.entries) {
            to.set(*entry);
            raw.count += 1;
        }
        raw
    }

    /// Adds the list to a finished log header.
    pub(crate) fn write_to(&self, block: &mut [u8]) {
        let at = block.len().saturating_sub(FROM_END);
        self.to_raw().write_to_prefix(block.get_mut(at..).unwrap_or_default()).ok();
        log::update_checksums(block);
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::SplitMix64;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn stored_list_keeps_every_group_whatever_it_started_from() {
        let mut random = SplitMix64::seed_from_u64(1);
        assert_eq!(OrphanGroups::parse(&[0; 512]), None);
        for count in 0..300 {
            let mut block = [0; 512];
            OrphanGroups::default().write_to(&mut block);
            block[512 - FROM_END + count % 24] = random.next_u32().to_le_bytes()[0] >> (count % 7);
            let mut list = OrphanGroups::parse(&block).unwrap_or_default();
            let groups: Vec<_> = (0..count).map(|_| random.next_u32() as usize >> (count % 30)).collect();
            groups.iter().for_each(|group| list.insert(*group));
            list.write_to(&mut block);
            assert_eq!(OrphanGroups::parse(&block).as_ref(), Some(&list));
            assert!(groups.iter().all(|group| list.contains(*group)));
        }
    }
}
