//! Adds blocks to the pointer tree of an inode. It re-exports the functions of `tree.rs`, which read the tree.

use std::sync::Arc;

use super::placement;
pub(crate) use super::tree::Extent;
pub use super::tree::capacity_blocks;
use super::tree::push;
pub(crate) use super::tree::{PointerArray, child, digit, root, span};
pub(crate) use super::tree::{extent_at, extents, missing_blocks};
use crate::alloc::reservation::{AllocRequest, BlockReservation, Purpose};
use crate::disk::blocks::{BlockImage, Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{self, Dinode};
use crate::format::indirect::{self, FIRST_IN_DINODE, FIRST_IN_INDIRECT};
use crate::format::meta::BlockKind;
use crate::stage::Stage;
use crate::types::{BlockAddr, FileKind};

/// Adds `count` to the block count of an inode.
///
/// # Errors
/// `DinodeBlocks` if the count overflows.
pub(crate) fn more_blocks(dinode: &mut Dinode, count: u64) -> Result<(), FsError> {
    let overflow = CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(dinode.ino.addr());
    dinode.blocks = dinode.blocks.checked_add(count).ok_or(overflow)?;
    Ok(())
}

/// Subtracts one from the block count of an inode.
pub(super) fn fewer_blocks(dinode: &mut Dinode) -> Result<(), FsError> {
    let underflow = CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(dinode.ino.addr());
    // The dinode itself is counted as well, so one has to remain.
    dinode.blocks = dinode.blocks.checked_sub(1).filter(|left| *left > 0).ok_or(underflow)?;
    Ok(())
}

/// Frees a metadata block of an inode.
pub(crate) async fn free_block(edit: &mut impl Edit, dinode: &mut Dinode, addr: BlockAddr) -> Result<(), FsError> {
    fewer_blocks(dinode)?;
    edit.free_meta(addr).await
}

/// Moves content out of the dinode into a block of its own, so that the inode has a pointer tree.
///
/// # Errors
/// `NoSpace`; read errors.
pub(crate) async fn unstuff(stage: &mut Stage<'_>, dinode: &mut Dinode) -> Result<(), FsError> {
    let block_size = stage.block_size();
    let size = usize::try_from(dinode.size).unwrap_or(usize::MAX).min(block_size.stuffed_bytes_max());
    if size > 0 {
        let (addr, _) = stage.allocate_data(dinode.ino, dinode.goal, 1).await?;
        let old = stage.meta(dinode.ino.addr(), BlockKind::DINODE).await?;
        let content = old.get(dinode::HEADER_BYTES..dinode::HEADER_BYTES + size).unwrap_or_default();
        let mut image: BlockImage = std::iter::repeat_n(0, block_size.bytes()).collect();
        Arc::make_mut(&mut image)[..content.len()].copy_from_slice(content);
        super::content::put(stage, dinode, addr, image, true);
        let block = stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?;
        clear_array(block);
        indirect::set_pointer(block, FIRST_IN_DINODE, 0, Some(addr));
        more_blocks(dinode, 1)?;
        dinode.goal = addr;
    } else {
        clear_array(stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?);
    }
    dinode.height = 1;
    Ok(())
}

fn clear_array(dinode_block: &mut [u8]) {
    if let Some(array) = dinode_block.get_mut(FIRST_IN_DINODE..) {
        array.fill(0);
    }
}

/// Adds levels at the top until the tree reaches logical block `last`.
async fn grow(stage: &mut Stage<'_>, dinode: &mut Dinode, last: u64) -> Result<(), FsError> {
    let block_size = stage.block_size();
    while last >= capacity_blocks(block_size, dinode.height) {
        if dinode.height >= block_size.height_max() {
            return Err(FsError::TooLarge);
        }
        let top = root(&*stage, dinode).await?;
        if (0..top.len()).any(|index| top.get(index).is_some()) {
            let addr = stage.allocate(dinode.ino, dinode.goal).await?;
            let block = stage.create(addr, BlockKind::INDIRECT);
            for index in 0..top.len() {
                indirect::set_pointer(block, FIRST_IN_INDIRECT, index, top.get(index));
            }
            let block = stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?;
            clear_array(block);
            indirect::set_pointer(block, FIRST_IN_DINODE, 0, Some(addr));
            more_blocks(dinode, 1)?;
            dinode.goal = addr;
        }
        dinode.height += 1;
    }
    Ok(())
}

/// Creates the pointer arrays for `count` logical blocks from `first` on, so that the data blocks can then be
/// contiguous. The inode is not stuffed.
///
/// # Errors
/// `NoSpace`, `TooLarge`; errors from reading the tree.
pub(crate) async fn make_arrays(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    first: u64,
    count: u64,
) -> Result<(), FsError> {
    let last = first.saturating_add(count).saturating_sub(1);
    grow(stage, dinode, last).await?;
    let mut block = first;
    while block <= last {
        let array = descend_for_write(stage, dinode, block).await?;
        let from = digit(stage.block_size(), dinode.height, 0, block);
        block = block.saturating_add(array.len().saturating_sub(from).max(1) as u64);
    }
    Ok(())
}

/// Allocates the holes among the `count` logical blocks from `first` on, and returns the extents of the whole range.
/// The inode is not stuffed.
///
/// # Errors
/// `NoSpace`, `TooLarge`; errors from reading the tree.
pub(crate) async fn map_for_write(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    first: u64,
    count: u64,
) -> Result<Vec<Extent>, FsError> {
    debug_assert!(dinode.height > 0 && dinode.kind == FileKind::Regular);
    let end = first.saturating_add(count);
    grow(stage, dinode, end.saturating_sub(1)).await?;
    if placement::is_sparse(&*stage, dinode, first, end).await? {
        return map_sparse(stage, dinode, first, end).await;
    }
    let block_size = stage.block_size();
    let mut found = Vec::new();
    let mut block = first;
    while block < end {
        let array = descend_for_write(stage, dinode, block).await?;
        let from = digit(block_size, dinode.height, 0, block);
        let in_array = (array.len().saturating_sub(from) as u64).min(end - block);
        let to = from + usize::try_from(in_array).unwrap_or(0);
        let mut index = from;
        while index < to {
            let at = block + (index - from) as u64;
            if let Some(addr) = array.get(index) {
                push(&mut found, Extent { first: at, count: 1, addr: Some(addr), fresh: false });
                index += 1;
                continue;
            }
            let empty = (index..to).take_while(|index| array.get(*index).is_none()).count();
            let want = u32::try_from(empty).unwrap_or(u32::MAX);
            let goal = found.last().and_then(Extent::end_addr).unwrap_or(dinode.goal);
            let request = AllocRequest {
                goal,
                want,
                owner: dinode.ino,
                purpose: Purpose::Data,
                layout: placement::appending(at, want),
            };
            let BlockReservation { addr, len, .. } = stage.allocate_blocks(request).await?;
            let target = stage.edit(array.addr, array.kind()).await?;
            for step in 0..len {
                let pointer = BlockAddr(addr.0 + u64::from(step));
                indirect::set_pointer(target, array.first, index + step as usize, Some(pointer));
            }
            push(&mut found, Extent { first: at, count: u64::from(len), addr: Some(addr), fresh: true });
            more_blocks(dinode, u64::from(len))?;
            dinode.goal = BlockAddr(addr.0 + u64::from(len) - 1);
            index += len as usize;
        }
        block += in_array.max(1);
    }
    Ok(found)
}

/// [`map_for_write`] for a range that does not just extend the file.
async fn map_sparse(stage: &mut Stage<'_>, dinode: &mut Dinode, first: u64, end: u64) -> Result<Vec<Extent>, FsError> {
    let mut found = Vec::new();
    for old in extents(&*stage, dinode, first, end - first).await? {
        let mut at = old.first;
        let end = old.first + old.count;
        if old.addr.is_some() {
            push(&mut found, old);
            continue;
        }
        while at < end {
            let new = Box::pin(placement::allocate_sparse(stage, dinode, at, end)).await?;
            if !fill_hole(stage, dinode, &new).await? {
                return Err(CorruptKind::PointerCircle.at(dinode.ino.addr()));
            }
            push(&mut found, new);
            at += new.count;
        }
    }
    Ok(found)
}

/// Adds `extent`, which `stage` has allocated, to a tree that is high enough. Returns false if the file has one of its
/// blocks already; `stage` must then be dropped.
pub(crate) async fn fill_hole(stage: &mut Stage<'_>, dinode: &mut Dinode, extent: &Extent) -> Result<bool, FsError> {
    let Some(start) = extent.addr else { return Ok(true) };
    let mut done = 0;
    let furthest = dinode.goal;
    if dinode.height > 1 {
        // The position of the indirect block in a chunk.
        dinode.goal =
            BlockAddr(start.0.saturating_sub(extent.first % stage.block_size().indirect_pointers() as u64 + 1));
    }
    while done < extent.count {
        let array = descend_for_write(stage, dinode, extent.first + done).await?;
        let from = digit(stage.block_size(), dinode.height, 0, extent.first + done);
        let target = stage.edit(array.addr, array.kind()).await?;
        for (index, step) in (from..array.len()).zip(done..extent.count) {
            if array.get(index).is_some() {
                return Ok(false);
            }
            dinode.goal = BlockAddr(start.0 + step);
            indirect::set_pointer(target, array.first, index, Some(dinode.goal));
            done = step + 1;
        }
    }
    // The search for the next chunk need not pass the earlier ones again.
    dinode.goal = dinode.goal.max(furthest);
    more_blocks(dinode, extent.count).map(|()| true)
}

/// Returns the lowest pointer array for `block`, and allocates the missing indirect blocks above it.
async fn descend_for_write(stage: &mut Stage<'_>, dinode: &mut Dinode, block: u64) -> Result<PointerArray, FsError> {
    let block_size = stage.block_size();
    let mut array = root(&*stage, dinode).await?;
    for levels_below in (1..dinode.height).rev() {
        let index = digit(block_size, dinode.height, levels_below, block);
        let addr = match array.get(index) {
            Some(addr) => addr,
            None => {
                let addr = stage.allocate(dinode.ino, dinode.goal).await?;
                stage.create(addr, BlockKind::INDIRECT);
                let parent = stage.edit(array.addr, array.kind()).await?;
                indirect::set_pointer(parent, array.first, index, Some(addr));
                more_blocks(dinode, 1)?;
                dinode.goal = addr;
                addr
            }
        };
        array = child(&*stage, addr).await?;
    }
    Ok(array)
}

/// The addresses of the blocks of `extents`.
pub(crate) fn addrs_of<'a>(extents: impl IntoIterator<Item = &'a Extent>) -> impl Iterator<Item = BlockAddr> {
    extents.into_iter().filter_map(|extent| Some(extent.addr?.0..extent.end_addr()?.0)).flatten().map(BlockAddr)
}
