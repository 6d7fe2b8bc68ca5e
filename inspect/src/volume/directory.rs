//! Walks the blocks that hold the entries of a directory.

use std::collections::HashSet;
use std::ops::Range;

use fs_core::disk::blocks::{BlockImage, Blocks};
use fs_core::error::{CorruptKind, FsError};
use fs_core::format::dinode::{self, DIR_DEPTH_MAX, Dinode};
use fs_core::format::dirent::{self, Dirents, LEAF_HEADER_BYTES, Leaf};
use fs_core::format::indirect;
use fs_core::format::meta::{self, BlockKind};
use fs_core::types::addr::BlockAddr;

use super::DeviceBlocks;
use super::tree::{Tree, TreeBlock};

/// A block that holds directory entries: a leaf, or the dinode of a directory without a hash table.
pub struct EntryBlock {
    /// The address of the block.
    pub addr: BlockAddr,
    /// The leaf header. `None` if the block is the dinode.
    pub leaf: Option<Leaf>,
    /// The slots of the hash table that point to its leaf chain.
    pub slots: Range<usize>,
    image: BlockImage,
}

impl EntryBlock {
    /// Its entries.
    pub fn entries(&self) -> Dirents<'_> {
        dirent::entries(self.addr, self.bytes())
    }

    /// The part of the block that holds the entries.
    pub(crate) fn bytes(&self) -> &[u8] {
        let first = if self.leaf.is_some() { LEAF_HEADER_BYTES } else { dinode::HEADER_BYTES };
        self.image.get(first..).unwrap_or_default()
    }
}

/// Walks the blocks of a directory that hold entries. Terminates on a corrupt volume too: no leaf is entered twice.
pub struct EntryBlocks<'a> {
    blocks: &'a DeviceBlocks,
    dir: &'a Dinode,
    /// The dinode block, if it holds the entries itself and has not been returned yet.
    stuffed: Option<BlockImage>,
    /// The hash table.
    slots: Vec<Option<BlockAddr>>,
    /// The hash table slots that remain to be visited.
    remaining_slots: Range<usize>,
    /// The next leaf of the current chain, and the slots that point to that chain.
    next: Option<(BlockAddr, Range<usize>)>,
    entered: HashSet<BlockAddr>,
}

impl<'a> EntryBlocks<'a> {
    /// Starts a walk of `dir`, whose dinode block is `image`.
    pub async fn new(blocks: &'a DeviceBlocks, dir: &'a Dinode, image: &BlockImage) -> Result<Self, FsError> {
        let (stuffed, slots) = if dir.is_hashed() {
            (None, table(blocks, dir, image).await?)
        } else {
            (Some(BlockImage::clone(image)), Vec::new())
        };
        let remaining_slots = 0..slots.len();
        Ok(Self { blocks, dir, stuffed, slots, remaining_slots, next: None, entered: HashSet::new() })
    }

    /// The next block. After an error, the walk can continue with the following hash table slot.
    pub async fn next(&mut self) -> Result<Option<EntryBlock>, FsError> {
        if let Some(image) = self.stuffed.take() {
            return Ok(Some(EntryBlock { addr: self.dir.ino.addr(), leaf: None, slots: 0..0, image }));
        }
        let Some((addr, slots)) = self.next.take().map_or_else(|| self.next_in_table(), |next| Ok(Some(next)))? else {
            return Ok(None);
        };
        if !self.entered.insert(addr) {
            return Err(CorruptKind::PointerCircle.at(addr));
        }
        let image = self.blocks.meta(addr, BlockKind::LEAF).await?;
        let leaf = Leaf::parse(addr, &image)?;
        self.next = leaf.next.map(|next| (next, slots.clone()));
        Ok(Some(EntryBlock { addr, leaf: Some(leaf), slots, image }))
    }

    /// The leaf that the next slot points to, and the consecutive slots that point to the same leaf.
    fn next_in_table(&mut self) -> Result<Option<(BlockAddr, Range<usize>)>, FsError> {
        let Some(start) = self.remaining_slots.next() else { return Ok(None) };
        let leaf = self.slots.get(start).copied().flatten();
        let same = self
            .slots
            .get(self.remaining_slots.clone())
            .unwrap_or_default()
            .iter()
            .take_while(|next| **next == leaf)
            .count();
        self.remaining_slots.start += same;
        let hole = || CorruptKind::HashTableHole { slot: u32::try_from(start).unwrap_or(u32::MAX) };
        let leaf = leaf.ok_or_else(|| hole().at(self.dir.ino.addr()))?;
        Ok(Some((leaf, start..self.remaining_slots.start)))
    }
}

/// The hash table of `dir`: at most 2¹⁷ slots.
async fn table(blocks: &DeviceBlocks, dir: &Dinode, image: &BlockImage) -> Result<Vec<Option<BlockAddr>>, FsError> {
    let len = 1_usize << dir.depth.min(DIR_DEPTH_MAX);
    let pointers = |block: &BlockImage, first: usize| -> Vec<_> {
        (0..indirect::count(block, first)).map(|index| indirect::pointer(block, first, index)).collect()
    };
    if dir.is_stuffed() {
        let mut slots = pointers(image, dinode::HEADER_BYTES);
        slots.truncate(len);
        return Ok(slots);
    }
    let mut slots = Vec::new();
    let mut tree = Tree::new(blocks, dir, BlockImage::clone(image));
    while slots.len() < len
        && let Some(found) = tree.next().await?
    {
        if let TreeBlock::Content { addr, .. } = found {
            slots.extend(pointers(&blocks.meta(addr, BlockKind::JOURNALED_DATA).await?, meta::HEADER_BYTES));
        }
    }
    slots.truncate(len);
    Ok(slots)
}
