//! Walks chains of directory leaves, and splits a leaf.

use std::ops::Range;

use super::area;
use super::table::{self, SlotReader};
use crate::disk::blocks::{BlockImage, Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{DIR_DEPTH_MAX, Dinode};
use crate::format::dirent::{self, DirentTarget, LEAF_HEADER_BYTES, Leaf};
use crate::format::meta::BlockKind;
use crate::types::BlockAddr;

/// A leaf that was read and whose header was checked.
#[derive(Debug, Clone)]
pub(super) struct LoadedLeaf {
    /// Its address.
    pub(super) addr: BlockAddr,
    /// Its block.
    pub(super) image: BlockImage,
    /// Its header.
    pub(super) leaf: Leaf,
    /// Its position in the chain, from 1. Old implementations leave the distance in the header zero.
    pub(super) position: u32,
}

impl LoadedLeaf {
    /// The part of the block that holds the entries.
    pub(super) fn area(&self) -> &[u8] {
        area::part(&self.image, LEAF_HEADER_BYTES)
    }

    /// Validates and visits each entry. `slots` are those of the leaf.
    pub(super) fn visit(
        &self,
        dir: &Dinode,
        slots: &Range<u32>,
        mut visit: impl FnMut(DirentTarget<'_>),
    ) -> Result<(), FsError> {
        let mut count = 0;
        for entry in dirent::entries(self.addr, self.area()) {
            let entry = entry?;
            let Some(target) = entry.target else { continue };
            if !slots.contains(&table::slot_of(target.hash, dir)) {
                return Err(CorruptKind::DirentLeaf { offset: entry.offset }.at(self.addr));
            }
            count += 1;
            visit(target);
        }
        self.check_entries(count)
    }

    /// Compares the entry count in the header with the number of entries found.
    pub(super) fn check_entries(&self, found: u32) -> Result<(), FsError> {
        if u32::from(self.leaf.entries) == found {
            return Ok(());
        }
        Err(CorruptKind::LeafEntries { entries: self.leaf.entries }.at(self.addr))
    }
}

/// Walks a chain of leaves. A cycle is an error.
#[derive(Debug)]
pub(super) struct LeafChain {
    next: Option<BlockAddr>,
    table_depth: u16,
    /// Depth of the first leaf, which all share.
    depth: Option<u16>,
    position: u32,
    /// The mark of Brent's cycle detection, which advances after 1, 2, 4, … steps.
    mark: Option<BlockAddr>,
    steps: u64,
    lap: u64,
}

impl LeafChain {
    /// The chain that starts with the leaf at `first`, to which the table of `dir` points.
    pub(super) fn new(dir: &Dinode, first: BlockAddr) -> Self {
        Self { next: Some(first), table_depth: dir.depth, depth: None, position: 0, mark: None, steps: 0, lap: 1 }
    }

    /// The next leaf.
    pub(super) async fn next(&mut self, blocks: &impl Blocks) -> Result<Option<LoadedLeaf>, FsError> {
        let Some(addr) = self.next else { return Ok(None) };
        if self.mark == Some(addr) {
            return Err(CorruptKind::PointerCircle.at(addr));
        }
        self.steps += 1;
        if self.steps == self.lap {
            self.mark = Some(addr);
            self.steps = 0;
            self.lap = self.lap.saturating_mul(2);
        }
        let image = blocks.meta(addr, BlockKind::LEAF).await?;
        let leaf = Leaf::parse(addr, &image)?;
        if leaf.depth > self.table_depth || self.depth.is_some_and(|depth| depth != leaf.depth) {
            return Err(CorruptKind::LeafDepth { depth: leaf.depth }.at(addr));
        }
        if leaf.next.is_some() && leaf.depth != DIR_DEPTH_MAX {
            return Err(CorruptKind::LeafChain { depth: leaf.depth }.at(addr));
        }
        self.depth = Some(leaf.depth);
        self.next = leaf.next;
        self.position = self.position.saturating_add(1);
        Ok(Some(LoadedLeaf { addr, image, leaf, position: self.position }))
    }
}

/// Splits a leaf of lower depth than the table: a new leaf takes the lower half of its slots, with their entries.
/// `slot` is one of its slots.
pub(super) async fn split(
    edit: &mut impl Edit,
    dir: &mut Dinode,
    loaded: &LoadedLeaf,
    slot: u32,
) -> Result<(), FsError> {
    let range = table::range(dir, loaded.leaf.depth, slot);
    let mut table = SlotReader::default();
    for slot in range.clone() {
        if table.leaf(edit, dir, slot).await? != loaded.addr {
            return Err(CorruptKind::HashTableRange { slot }.at(dir.ino.addr()));
        }
    }
    loaded.visit(dir, &range, |_| ())?;

    let addr = table::allocate(edit, dir).await?;
    let dir = &*dir;
    let middle = range.start + (range.end - range.start) / 2;
    let is_lower = |hash| table::slot_of(hash, dir) < middle;
    let now = edit.now();
    let depth = loaded.leaf.depth + 1;
    let upper = edit.edit(loaded.addr, BlockKind::LEAF).await?;
    let area = area::part_mut(upper, LEAF_HEADER_BYTES);
    let entries = area::repack(loaded.addr, loaded.area(), area, |hash| !is_lower(hash))?;
    Leaf { depth, entries, ..loaded.leaf }.write_to(upper, dir.ino, now);

    let lower = edit.create(addr, BlockKind::LEAF);
    let area = area::part_mut(lower, LEAF_HEADER_BYTES);
    let entries = area::repack(loaded.addr, loaded.area(), area, is_lower)?;
    Leaf { depth, entries, next: None, distance: 1 }.write_to(lower, dir.ino, now);
    table::set_slots(edit, dir, range.start..middle, Some(addr)).await
}
