//! The *summary* of a log record, by which recovery verifies a record whose header is missing.
//!
//! It is the first block of its record: a metadata descriptor without entries, which every other reader of the log
//! skips. [`RawSummary`] follows the descriptor, and then the extents of the record's ordered data. The last four bytes
//! are a CRC-32 of the rest of the block, the record's further blocks, and that data. It is no CRC-32C, because the
//! logged blocks contain their own.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::block_size::BlockSize;
use super::log::{self, DESCRIPTOR_BYTES, DescriptorKind, StatfsDelta};
use super::orphan_groups::{OrphanGroups, RawOrphanGroups};
use super::{I64, U32, U64};
use crate::types::BlockAddr;

const MAGIC: [u8; 8] = *b"lunfssum";
const CHECKSUM_BYTES: usize = size_of::<u32>();
const EXTENTS_AT: usize = DESCRIPTOR_BYTES + size_of::<RawSummary>();
const _: () = assert!(EXTENTS_AT + CHECKSUM_BYTES <= 512);

/// The most that a summary covers. Beyond that, the header is a small part of the commit's time.
const COVERED_BYTES_MAX: u64 = 1 << 20;

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawSummary {
    magic: [u8; 8],
    sequence: U64,
    local: [I64; 3],
    blocks: U32,
    extents: U32,
    orphans: RawOrphanGroups,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawExtent {
    addr: U64,
    len_bytes: U32,
}

/// Adjacent blocks of file data. The last one counts only up to the end of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DataExtent {
    pub(crate) addr: BlockAddr,
    pub(crate) len_bytes: u32,
}

/// The content of a summary. `sequence`, `local` and `orphans` are the values of the record's header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) sequence: u64,
    pub(crate) local: StatfsDelta,
    pub(crate) orphans: OrphanGroups,
    /// The log blocks between the summary and the header.
    pub(crate) blocks: u32,
    pub(crate) data: Vec<DataExtent>,
}

/// Whether one summary can cover so many log blocks and this data.
pub(crate) fn can_cover(block_bytes: usize, blocks: usize, data: &[DataExtent]) -> bool {
    let data_bytes: u64 = data.iter().map(|extent| u64::from(extent.len_bytes)).sum();
    EXTENTS_AT + data.len() * size_of::<RawExtent>() + CHECKSUM_BYTES <= block_bytes
        && blocks as u64 * block_bytes as u64 + data_bytes <= COVERED_BYTES_MAX
}

fn checksum(fields: &[u8], covered: &[&[u8]]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(fields);
    covered.iter().for_each(|bytes| hasher.update(bytes));
    hasher.finalize().to_be_bytes()
}

/// Whether the summary in `block` was written for these log blocks and data.
pub(crate) fn matches(block: &[u8], covered: &[&[u8]]) -> bool {
    block.split_last_chunk().is_some_and(|(fields, stored)| checksum(fields, covered) == *stored)
}

impl Summary {
    /// The block for journal `jid`. `covered` is the log blocks and then the data, for which [`can_cover`] holds.
    pub(crate) fn encode(&self, jid: u32, size: BlockSize, covered: &[&[u8]]) -> Vec<u8> {
        let mut block = vec![0; DESCRIPTOR_BYTES];
        log::write_descriptor(&mut block, jid, DescriptorKind::METADATA, 1, 0);
        let StatfsDelta { total, free, dinodes } = self.local;
        let raw = RawSummary {
            magic: MAGIC,
            sequence: self.sequence.into(),
            local: [total, free, dinodes].map(I64::new),
            blocks: self.blocks.into(),
            extents: u32::try_from(self.data.len()).unwrap_or(u32::MAX).into(),
            orphans: self.orphans.to_raw(),
        };
        block.extend(raw.as_bytes());
        for DataExtent { addr, len_bytes } in &self.data {
            block.extend(RawExtent { addr: addr.0.into(), len_bytes: (*len_bytes).into() }.as_bytes());
        }
        block.resize(size.bytes() - CHECKSUM_BYTES, 0);
        block.extend(checksum(&block, covered));
        block
    }

    /// `None` unless `block` is a summary. It may still be torn, which only [`matches`] shows.
    pub(crate) fn parse(block: &[u8]) -> Option<Self> {
        log::parse_descriptor(block).filter(|found| *found == (DescriptorKind::METADATA, 1, 0))?;
        let (raw, rest) = RawSummary::ref_from_prefix(block.get(DESCRIPTOR_BYTES..)?).ok()?;
        let (extents, _) = <[RawExtent]>::ref_from_prefix_with_elems(rest, raw.extents.get() as usize).ok()?;
        let extent = |raw: &RawExtent| DataExtent { addr: BlockAddr(raw.addr.get()), len_bytes: raw.len_bytes.get() };
        let [total, free, dinodes] = raw.local.map(I64::get);
        let summary = Self {
            sequence: raw.sequence.get(),
            local: StatfsDelta { total, free, dinodes },
            orphans: OrphanGroups::from_raw(&raw.orphans)?,
            blocks: raw.blocks.get(),
            data: extents.iter().map(extent).collect(),
        };
        (raw.magic == MAGIC && can_cover(block.len(), summary.blocks as usize, &summary.data)).then_some(summary)
    }
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::SplitMix64;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn a_summary_parses_and_no_changed_one_matches() {
        let mut random = SplitMix64::seed_from_u64(1);
        let summary = Summary {
            sequence: 77,
            local: StatfsDelta { total: 0, free: -4, dinodes: 1 },
            orphans: OrphanGroups::all(),
            blocks: 2,
            data: vec![DataExtent { addr: BlockAddr(900), len_bytes: 3 }; 9],
        };
        let covered: [&[u8]; 2] = [&[1; 1024], &[2; 27]];
        let block = summary.encode(3, BlockSize::new(512).unwrap(), &covered);
        assert_eq!(Summary::parse(&block), Some(summary));
        assert!(matches(&block, &covered) && !matches(&block, &[&[1; 1024], &[0; 27]]));
        for at in (0..512).cycle().take(8 * 512) {
            let mut changed = block.clone();
            changed[at] ^= random.next_u32().to_le_bytes()[0].max(1);
            assert!(!matches(&changed, &covered), "byte {at}");
            let parsed = Summary::parse(&changed);
            assert!(parsed.is_none_or(|it| it.blocks <= 2048 && it.data.iter().all(|it| it.len_bytes <= 1 << 20)));
        }
    }
}
