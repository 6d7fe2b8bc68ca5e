//! Maps the slots of this node's quota change file to blocks.

use crate::format::block_size::BlockSize;
use crate::format::meta;
use crate::format::system_files::RawQuotaChange;
use crate::types::BlockAddr;

/// Size of a slot, in bytes.
pub(super) const SLOT_BYTES: usize = size_of::<RawQuotaChange>();

/// The change file of a node, which has a fixed size and no holes.
pub(super) struct ChangeFile {
    blocks: Vec<BlockAddr>,
    slots_per_block: u32,
}

/// The location of a slot on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SlotLocation {
    pub(super) block: BlockAddr,
    /// In the block, in bytes.
    pub(super) offset: usize,
}

/// Slots in one block.
pub(super) fn slots_per_block(block_size: BlockSize) -> u32 {
    u32::try_from((block_size.bytes() - meta::HEADER_BYTES) / SLOT_BYTES).unwrap_or(0)
}

/// Where slot `index` of a block starts, in bytes.
pub(super) const fn offset_in_block(index: usize) -> usize {
    meta::HEADER_BYTES + index * SLOT_BYTES
}

impl ChangeFile {
    pub(super) fn new(blocks: Vec<BlockAddr>, block_size: BlockSize) -> Self {
        Self { blocks, slots_per_block: slots_per_block(block_size).max(1) }
    }

    /// How many slots there are.
    pub(super) fn slots(&self) -> u32 {
        u32::try_from(self.blocks.len()).unwrap_or(u32::MAX).saturating_mul(self.slots_per_block)
    }

    /// The location of a slot; `None` beyond the end of the file.
    pub(super) fn locate(&self, slot: u32) -> Option<SlotLocation> {
        let block = usize::try_from(slot / self.slots_per_block).ok()?;
        let index = usize::try_from(slot % self.slots_per_block).ok()?;
        Some(SlotLocation { block: *self.blocks.get(block)?, offset: offset_in_block(index) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_fill_one_block_after_the_other() {
        let file = ChangeFile::new(vec![BlockAddr(70), BlockAddr(90)], BlockSize::MAX);
        assert_eq!(file.slots(), 2 * 254);
        assert_eq!(file.locate(0), Some(SlotLocation { block: BlockAddr(70), offset: 24 }));
        assert_eq!(file.locate(253), Some(SlotLocation { block: BlockAddr(70), offset: 24 + 253 * 16 }));
        assert_eq!(file.locate(254), Some(SlotLocation { block: BlockAddr(90), offset: 24 }));
        assert_eq!(file.locate(508), None);
    }
}
