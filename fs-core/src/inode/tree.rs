//! Reads the pointer tree of an inode, which maps logical blocks to disk blocks.
//!
//! A *pointer array* is the list of pointers in the dinode or in an indirect block. The digits of a logical block
//! number in base "pointers per indirect block" are the indices from the root down; the top digit indexes the dinode's
//! own array.

use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::{CorruptKind, FsError};
use crate::format::block_size::BlockSize;
use crate::format::dinode::Dinode;
use crate::format::indirect::{self, FIRST_IN_DINODE, FIRST_IN_INDIRECT};
use crate::format::meta::BlockKind;
use crate::types::BlockAddr;

/// Consecutive logical blocks that are contiguous on the device, or a hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    /// First logical block.
    pub first: u64,
    /// Number of blocks.
    pub count: u64,
    /// The first block on the device; `None` for a hole.
    pub addr: Option<BlockAddr>,
    /// The blocks have just been allocated, so their content on the disk is undefined.
    pub fresh: bool,
}

impl Extent {
    /// The block after the extent, which is the best goal for the next allocation.
    #[must_use]
    pub(crate) fn end_addr(&self) -> Option<BlockAddr> {
        self.addr.map(|addr| BlockAddr(addr.0.saturating_add(self.count)))
    }
}

/// The number of logical blocks below one pointer of an array that has `levels_below` levels of arrays below it.
pub(crate) fn span(block_size: BlockSize, levels_below: u16) -> u64 {
    (block_size.indirect_pointers() as u64).saturating_pow(u32::from(levels_below))
}

/// The index of `block` in the array that has `levels_below` levels of arrays below it, the dinode's being on top.
pub(crate) fn digit(block_size: BlockSize, height: u16, levels_below: u16, block: u64) -> usize {
    let quotient = block / span(block_size, levels_below);
    let top = levels_below + 1 == height;
    let digit = if top { quotient } else { quotient % block_size.indirect_pointers() as u64 };
    usize::try_from(digit).unwrap_or(usize::MAX)
}

/// Logical blocks that a tree of `height` can address.
#[must_use]
pub fn capacity_blocks(block_size: BlockSize, height: u16) -> u64 {
    if height == 0 { 0 } else { (block_size.dinode_pointers() as u64).saturating_mul(span(block_size, height - 1)) }
}

/// The pointer array of a dinode or an indirect block. `first` is its byte offset in the block.
pub(crate) struct PointerArray {
    pub(crate) addr: BlockAddr,
    pub(super) image: BlockImage,
    pub(super) first: usize,
}

impl PointerArray {
    pub(super) fn kind(&self) -> BlockKind {
        if self.first == FIRST_IN_DINODE { BlockKind::DINODE } else { BlockKind::INDIRECT }
    }

    pub(crate) fn len(&self) -> usize {
        indirect::count(&self.image, self.first)
    }

    /// The index of the last pointer that is not null.
    pub(super) fn last(&self) -> Option<usize> {
        self.image.get(self.first..)?.as_chunks::<8>().0.iter().rposition(|pointer| *pointer != [0; 8])
    }

    pub(crate) fn get(&self, index: usize) -> Option<BlockAddr> {
        indirect::pointer(&self.image, self.first, index)
    }
}

pub(crate) async fn root(blocks: &impl Blocks, dinode: &Dinode) -> Result<PointerArray, FsError> {
    let addr = dinode.ino.addr();
    Ok(PointerArray { addr, image: blocks.meta(addr, BlockKind::DINODE).await?, first: FIRST_IN_DINODE })
}

pub(crate) async fn child(blocks: &impl Blocks, addr: BlockAddr) -> Result<PointerArray, FsError> {
    Ok(PointerArray { addr, image: blocks.meta(addr, BlockKind::INDIRECT).await?, first: FIRST_IN_INDIRECT })
}

/// The extents of `count` logical blocks from `first` on, in order and without gaps.
///
/// # Errors
/// Errors from reading the tree.
pub(crate) async fn extents(
    blocks: &impl Blocks,
    dinode: &Dinode,
    first: u64,
    count: u64,
) -> Result<Vec<Extent>, FsError> {
    let mut found = Vec::new();
    let end = first.saturating_add(count);
    let mut block = first;
    while block < end {
        block = next_extents(blocks, dinode, block, end, &mut found).await?;
    }
    Ok(found)
}

/// The first extent from `block` on and before `end`, as far as one pointer array maps it. Never empty.
///
/// # Errors
/// Errors from reading the tree.
pub(crate) async fn extent_at(blocks: &impl Blocks, dinode: &Dinode, block: u64, end: u64) -> Result<Extent, FsError> {
    let mut found = Vec::new();
    next_extents(blocks, dinode, block, end.max(block + 1), &mut found).await?;
    Ok(found.first().copied().unwrap_or(Extent { first: block, count: 1, addr: None, fresh: false }))
}

pub(super) fn push(found: &mut Vec<Extent>, extent: Extent) {
    if extent.count == 0 {
        return;
    }
    if let Some(last) = found.last_mut() {
        let continues = match (last.addr, extent.addr) {
            (None, None) => true,
            (Some(last_addr), Some(addr)) => last_addr.0.checked_add(last.count) == Some(addr.0),
            _ => false,
        };
        if continues && last.fresh == extent.fresh && last.first + last.count == extent.first {
            last.count += extent.count;
            return;
        }
    }
    found.push(extent);
}

/// Descends to the array for `block`, and appends its extents before `end` to `found`. Returns the block at which to
/// continue.
async fn next_extents(
    blocks: &impl Blocks,
    dinode: &Dinode,
    block: u64,
    end: u64,
    found: &mut Vec<Extent>,
) -> Result<u64, FsError> {
    let block_size = blocks.block_size();
    let hole = |from: u64, to: u64| Extent { first: from, count: to - from, addr: None, fresh: false };
    if block >= capacity_blocks(block_size, dinode.height) {
        push(found, hole(block, end));
        return Ok(end);
    }
    let mut array = root(blocks, dinode).await?;
    for levels_below in (1..dinode.height).rev() {
        let index = digit(block_size, dinode.height, levels_below, block);
        match array.get(index) {
            Some(addr) => array = child(blocks, addr).await?,
            None => {
                // Counts the following null pointers too, so that a large hole is one extent.
                let span = span(block_size, levels_below);
                let empty = (index..array.len()).take_while(|at| array.get(*at).is_none()).count() as u64;
                let stop = (block / span).saturating_add(empty).saturating_mul(span).min(end);
                push(found, hole(block, stop));
                return Ok(stop);
            }
        }
    }
    let from = digit(block_size, dinode.height, 0, block);
    let mut at = block;
    for index in from..array.len() {
        if at >= end {
            break;
        }
        push(found, Extent { first: at, count: 1, addr: array.get(index), fresh: false });
        at += 1;
    }
    // An array cannot end early below the capacity. Even so, always make progress.
    Ok(at.max(block + 1))
}

/// Counts the unallocated logical blocks from `first` up to `end`. Stops once the count exceeds `enough`.
///
/// # Errors
/// `DinodeBlocks` if it takes more than `steps_max` steps, each to the end of a lowest array or of a hole, which means
/// that the tree contains an array twice; errors from reading the tree.
pub(crate) async fn missing_blocks(
    blocks: &impl Blocks,
    dinode: &Dinode,
    first: u64,
    end: u64,
    enough: u64,
    steps_max: u64,
) -> Result<u64, FsError> {
    let mut block = first;
    let mut missing = 0_u64;
    let mut steps = 0_u64;
    while block < end && missing <= enough {
        steps += 1;
        if steps > steps_max {
            return Err(CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(dinode.ino.addr()));
        }
        let mut found = Vec::new();
        block = next_extents(blocks, dinode, block, end, &mut found).await?;
        missing += found.iter().filter(|extent| extent.addr.is_none()).map(|extent| extent.count).sum::<u64>();
    }
    Ok(missing)
}
