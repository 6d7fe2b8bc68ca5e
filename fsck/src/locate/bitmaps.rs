//! The block states that the bitmaps record. They guide the search for inodes; the repair then recomputes them.

use std::ops::Range;

use fs_core::format::block_size::BlockSize;
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::rgrp::{self, BLOCKS_PER_BYTE, BlockState, RgrpLocation};
use roaring::RoaringTreemap;

use crate::disk::{Condition, Disk};
use crate::error::Result;

/// A bitmap byte for four blocks in the state "used".
const ALL_USED: u8 = 0x55;

/// One block of a group's bitmap.
pub(crate) struct BitmapBlock {
    pub(crate) addr: u64,
    pub(crate) kind: BlockKind,
    /// Offset of the bitmap in the block.
    pub(crate) offset: usize,
    /// The blocks that it describes.
    pub(crate) described: Range<u64>,
}

pub(crate) fn bitmap_blocks(size: BlockSize, group: &RgrpLocation) -> impl Iterator<Item = BitmapBlock> + use<> {
    let header = group.addr.0;
    let end = group.end().0;
    let mut next = group.data0.0;
    (header..group.data0.0).map(move |addr| {
        let (kind, offset) = if addr == header {
            (BlockKind::RGRP, rgrp::HEADER_BYTES)
        } else {
            (BlockKind::RGRP_BITMAP, meta::HEADER_BYTES)
        };
        let first = next;
        next = end.min(first + (size.bytes() - offset) as u64 * u64::from(BLOCKS_PER_BYTE));
        BitmapBlock { addr, kind, offset, described: first..next }
    })
}

#[derive(Default)]
pub(crate) struct Bitmaps {
    /// Blocks in any state but free.
    pub(crate) allocated: RoaringTreemap,
    /// Blocks in the states dinode and unlinked.
    pub(crate) dinodes: RoaringTreemap,
    pub(crate) unlinked: RoaringTreemap,
    /// Blocks whose bitmap is destroyed.
    pub(crate) unknown: RoaringTreemap,
}

impl Bitmaps {
    pub(crate) fn read(disk: &Disk<'_>, groups: &[RgrpLocation]) -> Result<Self> {
        let mut bitmaps = Self::default();
        for group in groups {
            disk.proceed()?;
            let addrs: Vec<u64> = (group.addr.0..group.data0.0).collect();
            for (part, image) in bitmap_blocks(disk.size, group).zip(disk.read_many(&addrs)) {
                let block = image.as_deref().unwrap_or_default();
                if disk.condition(part.addr, block, part.kind) == Condition::Foreign {
                    bitmaps.unknown.insert_range(part.described);
                } else {
                    bitmaps.add(part.described, block.get(part.offset..).unwrap_or_default());
                }
            }
        }
        Ok(bitmaps)
    }

    fn add(&mut self, mut described: Range<u64>, bytes: &[u8]) {
        for run in bytes.chunk_by(|a, b| a == b) {
            let end = described.end.min(described.start + run.len() as u64 * u64::from(BLOCKS_PER_BYTE));
            match run.first() {
                None | Some(0) => {}
                Some(&ALL_USED) => _ = self.allocated.insert_range(described.start..end),
                Some(byte) => {
                    for (addr, shift) in (described.start..end).zip([0, 2, 4, 6].into_iter().cycle()) {
                        self.set(addr, BlockState::from_bits(byte >> shift));
                    }
                }
            }
            described.start = end;
        }
    }

    fn set(&mut self, addr: u64, state: BlockState) {
        if state != BlockState::Free {
            self.allocated.insert(addr);
        }
        if matches!(state, BlockState::Dinode | BlockState::Unlinked) {
            self.dinodes.insert(addr);
        }
        if state == BlockState::Unlinked {
            self.unlinked.insert(addr);
        }
    }
}
