//! Reads and changes a directory's hash table. Its slots are in the dinode, or in the data blocks of a pointer tree,
//! each of which has a metadata header.

use std::ops::Range;

use crate::disk::blocks::{BlockImage, Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::dinode::{self, Dinode};
use crate::format::indirect::{FIRST_IN_DINODE, FIRST_IN_INDIRECT, pointer, set_pointer};
use crate::format::meta::{self, BlockKind};
use crate::inode::map::{capacity_blocks, digit, more_blocks};
use crate::types::BlockAddr;

/// A directory of this many blocks allocates further ones contiguously, apart from its files.
const LARGE_BLOCKS: u64 = 8;

/// The slot of a hash.
pub(super) fn slot_of(hash: u32, dir: &Dinode) -> u32 {
    hash.checked_shr(32 - u32::from(dir.depth.min(dinode::DIR_DEPTH_MAX))).unwrap_or(0)
}

/// Number of slots.
pub(super) fn slots(dir: &Dinode) -> u32 {
    1 << dir.depth.min(dinode::DIR_DEPTH_MAX)
}

/// The slots that a leaf of `depth` fills, of which `slot` is one. The leaf is not deeper than the table.
pub(super) fn range(dir: &Dinode, depth: u16, slot: u32) -> Range<u32> {
    let len = 1 << dir.depth.saturating_sub(depth);
    let start = slot & !(len - 1);
    start..start + len
}

/// The layout of the slots in the blocks of the table.
#[derive(Debug, Clone, Copy)]
pub(super) struct HashTableLayout {
    /// Byte of a block at which its slots start.
    pub(super) first: usize,
    /// Slots in each block.
    pub(super) per_block: u32,
    /// The type of the blocks.
    pub(super) kind: BlockKind,
}

impl HashTableLayout {
    pub(super) fn of(dir: &Dinode, size: BlockSize) -> Self {
        if dir.is_stuffed() {
            return Self {
                first: FIRST_IN_DINODE,
                per_block: pointers(size.dinode_pointers()),
                kind: BlockKind::DINODE,
            };
        }
        Self {
            first: meta::HEADER_BYTES,
            per_block: pointers(size.payload_bytes() / 8),
            kind: BlockKind::JOURNALED_DATA,
        }
    }

    /// The block of a slot, and the slot's index in it.
    pub(super) fn locate(&self, slot: u32) -> (u32, usize) {
        // An index is below `per_block`, which fits every `usize`.
        (slot / self.per_block, usize::try_from(slot % self.per_block).unwrap_or(0))
    }
}

/// A block has at most 509 pointers.
fn pointers(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Reads slots, and caches the last table block for sequential access. It must not be reused after a change of the
/// table.
#[derive(Debug, Default)]
pub(super) struct SlotReader {
    block: Option<(u32, BlockImage)>,
}

impl SlotReader {
    /// The leaf that `slot` points to.
    pub(super) async fn leaf(&mut self, blocks: &impl Blocks, dir: &Dinode, slot: u32) -> Result<BlockAddr, FsError> {
        let hole = CorruptKind::HashTableHole { slot }.at(dir.ino.addr());
        self.slot(blocks, dir, slot).await?.ok_or(hole)
    }

    /// The leaf that `slot` points to; `None` once the leaf is freed.
    async fn slot(&mut self, blocks: &impl Blocks, dir: &Dinode, slot: u32) -> Result<Option<BlockAddr>, FsError> {
        let layout = HashTableLayout::of(dir, blocks.block_size());
        let (number, index) = layout.locate(slot);
        if let Some((at, image)) = &self.block
            && *at == number
        {
            return Ok(pointer(image, layout.first, index));
        }
        let Some(addr) = block_addr(blocks, dir, number).await? else { return Ok(None) };
        let image = blocks.meta(addr, layout.kind).await?;
        let found = pointer(&image, layout.first, index);
        self.block = Some((number, image));
        Ok(found)
    }
}

/// Digits of a table block's number in the pointer tree, from the root on.
fn path(dir: &Dinode, size: BlockSize, number: u32) -> impl Iterator<Item = usize> + use<> {
    let height = dir.height;
    // The root's digit is not reduced: an index beyond the dinode reads as a hole.
    (0..height).rev().map(move |level| digit(size, height, level, number.into()))
}

/// The address of block `number` of the table; `None` for a hole.
pub(super) async fn block_addr(blocks: &impl Blocks, dir: &Dinode, number: u32) -> Result<Option<BlockAddr>, FsError> {
    let mut addr = dir.ino.addr();
    let mut kind = BlockKind::DINODE;
    let mut first = FIRST_IN_DINODE;
    for digit in path(dir, blocks.block_size(), number) {
        let image = blocks.meta(addr, kind).await?;
        let Some(next) = pointer(&image, first, digit) else { return Ok(None) };
        addr = next;
        kind = BlockKind::INDIRECT;
        first = FIRST_IN_INDIRECT;
    }
    Ok(Some(addr))
}

/// As [`block_addr`], but fills holes with new blocks. The tree must be high enough.
async fn block_addr_or_new(edit: &mut impl Edit, dir: &mut Dinode, number: u32) -> Result<BlockAddr, FsError> {
    let mut addr = dir.ino.addr();
    let mut kind = BlockKind::DINODE;
    let mut first = FIRST_IN_DINODE;
    let height = usize::from(dir.height);
    for (level, digit) in path(dir, edit.block_size(), number).enumerate() {
        let below = if level + 1 == height { BlockKind::JOURNALED_DATA } else { BlockKind::INDIRECT };
        let image = edit.meta(addr, kind).await?;
        let next = if let Some(next) = pointer(&image, first, digit) {
            next
        } else {
            let next = allocate(edit, dir).await?;
            edit.create(next, below);
            set_pointer(edit.edit(addr, kind).await?, first, digit, Some(next));
            next
        };
        addr = next;
        kind = below;
        first = FIRST_IN_INDIRECT;
    }
    Ok(addr)
}

/// Allocates a block for the directory and counts it.
pub(super) async fn allocate(edit: &mut impl Edit, dir: &mut Dinode) -> Result<BlockAddr, FsError> {
    let addr = if dir.blocks < LARGE_BLOCKS {
        edit.allocate(dir.ino, dir.goal).await?
    } else {
        edit.allocate_in_window(dir.ino, dir.goal).await?
    };
    more_blocks(dir, 1)?;
    dir.goal = addr;
    Ok(addr)
}

/// Points all slots of `range` to `to`.
pub(super) async fn set_slots(
    edit: &mut impl Edit,
    dir: &Dinode,
    range: Range<u32>,
    to: Option<BlockAddr>,
) -> Result<(), FsError> {
    let layout = HashTableLayout::of(dir, edit.block_size());
    let mut slot = range.start;
    while slot < range.end {
        let (number, index) = layout.locate(slot);
        let count = (layout.per_block - slot % layout.per_block).min(range.end - slot);
        let hole = CorruptKind::HashTableHole { slot }.at(dir.ino.addr());
        let addr = block_addr(edit, dir, number).await?.ok_or(hole)?;
        let block = edit.edit(addr, layout.kind).await?;
        for index in (index..).zip(0..count).map(|(index, _)| index) {
            set_pointer(block, layout.first, index, to);
        }
        slot += count;
    }
    Ok(())
}

/// Doubles the table: each slot becomes two, and every block of the table is rewritten. The first table takes half a
/// block, so a doubled one never fits in the dinode.
pub(super) async fn double(edit: &mut impl Edit, dir: &mut Dinode) -> Result<(), FsError> {
    let size = edit.block_size();
    // At most 2¹⁶ slots: the deepest table is never doubled.
    let mut old = Vec::new();
    let mut table = SlotReader::default();
    for slot in 0..slots(dir) {
        old.push(table.leaf(edit, dir, slot).await?);
    }
    let depth = dir.depth + 1;
    if depth > dinode::DIR_DEPTH_MAX {
        return Err(CorruptKind::DirectoryDepth { depth }.at(dir.ino.addr()));
    }
    let unstuffs = dir.is_stuffed();
    if unstuffs {
        let block = edit.edit(dir.ino.addr(), BlockKind::DINODE).await?;
        super::area::part_mut(block, FIRST_IN_DINODE).fill(0);
        dir.height = 1;
    }
    dir.depth = depth;
    dir.size = 8 << depth;
    let layout = HashTableLayout::of(dir, size);
    let blocks = slots(dir).div_ceil(layout.per_block);
    while capacity_blocks(size, dir.height) < u64::from(blocks) {
        add_level(edit, dir).await?;
    }
    let mut twice = old.iter().flat_map(|leaf| [*leaf, *leaf]);
    for number in 0..blocks {
        let addr = block_addr_or_new(edit, dir, number).await?;
        let block = edit.edit(addr, layout.kind).await?;
        for (index, leaf) in (0..layout.per_block).zip(twice.by_ref()) {
            set_pointer(block, layout.first, layout.locate(index).1, Some(leaf));
        }
    }
    Ok(())
}

/// Adds a level to the tree: a new indirect block takes the dinode's pointers.
async fn add_level(edit: &mut impl Edit, dir: &mut Dinode) -> Result<(), FsError> {
    let height = dir.height + 1;
    if height > edit.block_size().height_max() {
        return Err(CorruptKind::DinodeHeight { height }.at(dir.ino.addr()));
    }
    let root = edit.meta(dir.ino.addr(), BlockKind::DINODE).await?;
    let addr = allocate(edit, dir).await?;
    let old = super::area::part(&root, FIRST_IN_DINODE);
    if let Some(to) = edit.create(addr, BlockKind::INDIRECT).get_mut(FIRST_IN_INDIRECT..FIRST_IN_INDIRECT + old.len()) {
        to.copy_from_slice(old);
    }
    let block = edit.edit(dir.ino.addr(), BlockKind::DINODE).await?;
    super::area::part_mut(block, FIRST_IN_DINODE).fill(0);
    set_pointer(block, FIRST_IN_DINODE, 0, Some(addr));
    dir.height = height;
    Ok(())
}
