//! Sets and removes extended attributes in a staged transaction.
//!
//! A transaction changes at most the dinode, the indirect block, two record blocks (of the old and the new record) and
//! the blocks of the new value. It also changes the header and one bitmap block of the resource group of each allocated
//! or freed block; the new value's blocks are all in one group. With 4096-byte blocks and the largest values, that is
//! 4 + 17 blocks and the bitmaps of at most 36 blocks. With 512-byte blocks, where a value can have 58 blocks, it is
//! 4 + 58 and the bitmaps of 118. The smallest journal has 2048 and 16384 blocks respectively.

use crate::alloc::group::XATTR_POOL;
use crate::disk::blocks::{Blocks, Edit};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{Dinode, flags};
use crate::format::indirect::{self, FIRST_IN_INDIRECT};
use crate::format::meta::{self, BlockKind};
use crate::format::rgrp::BlockState;
use crate::format::xattr::{self, NewRecord, Shape, XattrRecord};
use crate::inode::map::{free_block, more_blocks};
use crate::stage::Stage;
use crate::types::BlockAddr;
use crate::xattr::{XattrName, area, find, record_blocks};

/// The filesystem format of the volume.
fn format(stage: &Stage<'_>) -> u32 {
    stage.volume().superblock.fs_format
}

/// Creates or replaces an attribute. Changes `dinode`, which the caller writes back. A value that needs no more blocks
/// than the old one reuses its blocks.
///
/// # Errors
/// `OutOfRange` for a record that no block can hold, `NoSpace`; `Corrupt`, read errors.
pub async fn set(stage: &mut Stage<'_>, dinode: &mut Dinode, name: XattrName<'_>, value: &[u8]) -> Result<(), FsError> {
    let shape = Shape::of(stage.block_size(), name.text.len(), value.len());
    let shape = shape.ok_or(FsError::OutOfRange("the attribute is too large for this volume's block size"))?;
    stage.note_attribute_change(dinode.ino);
    let (old_record, old_blocks) = remove_record(stage, dinode, name).await?.unzip();
    let blocks = blocks_for_value(stage, dinode, shape.blocks, old_blocks.unwrap_or_default()).await?;
    let payload = stage.block_size().payload_bytes();
    for (addr, part) in blocks.iter().zip(value.chunks(payload)) {
        let block = stage.create(*addr, BlockKind::XATTR_DATA);
        if let Some(to) = block.get_mut(meta::HEADER_BYTES..meta::HEADER_BYTES + part.len()) {
            to.copy_from_slice(part);
        }
    }
    let new = NewRecord { namespace: name.namespace, name: name.text, value, blocks: &blocks };
    insert_record(stage, dinode, &new, shape.record_bytes).await?;
    match old_record {
        Some(block) => free_if_empty(stage, dinode, block).await,
        None => Ok(()),
    }
}

/// Returns `count` blocks for a value: from `old` if they suffice, otherwise new ones. Frees the rest of `old`.
async fn blocks_for_value(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    count: usize,
    mut old: Vec<BlockAddr>,
) -> Result<Vec<BlockAddr>, FsError> {
    let blocks = if count <= old.len() {
        let kept: Vec<BlockAddr> = old.drain(..count).collect();
        check_reusable(stage, dinode, &kept).await?;
        kept
    } else {
        let new = stage.allocate_together(XATTR_POOL, dinode.goal, count).await?;
        more_blocks(dinode, new.len() as u64)?;
        new
    };
    for addr in old {
        free_block(stage, dinode, addr).await?;
    }
    Ok(blocks)
}

/// The disk is untrusted, so each block to be overwritten must be an attribute value block that is marked used.
async fn check_reusable(stage: &Stage<'_>, dinode: &Dinode, blocks: &[BlockAddr]) -> Result<(), FsError> {
    for addr in blocks {
        stage.meta(*addr, BlockKind::XATTR_DATA).await?;
        let from = stage.state_of(*addr).await?;
        if from != BlockState::Used {
            let kind = CorruptKind::BitmapTransition { block: *addr, from, to: BlockState::Used };
            return Err(kind.at(dinode.ino.addr()));
        }
    }
    Ok(())
}

/// Removes the attribute. Changes `dinode`, which the caller writes back. Returns false if there is none of that name.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn remove(stage: &mut Stage<'_>, dinode: &mut Dinode, name: XattrName<'_>) -> Result<bool, FsError> {
    let Some((record, blocks)) = remove_record(stage, dinode, name).await? else { return Ok(false) };
    stage.note_attribute_change(dinode.ino);
    for addr in blocks {
        free_block(stage, dinode, addr).await?;
    }
    free_if_empty(stage, dinode, record).await?;
    Ok(true)
}

/// Removes the record of an attribute. Returns the block that held it, and the blocks of its value.
async fn remove_record(
    stage: &mut Stage<'_>,
    dinode: &Dinode,
    name: XattrName<'_>,
) -> Result<Option<(BlockAddr, Vec<BlockAddr>)>, FsError> {
    let format = format(stage);
    let Some(found) = find(&*stage, dinode, format, name).await? else { return Ok(None) };
    let blocks = found.blocks();
    area::remove(&found.records, found.index, stage.edit(found.block, BlockKind::XATTR).await?);
    Ok(Some((found.block, blocks)))
}

/// Writes a record into the first block with enough space, or into a new block.
async fn insert_record(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    new: &NewRecord<'_>,
    bytes: usize,
) -> Result<(), FsError> {
    for addr in record_blocks(&*stage, dinode).await? {
        let records = usable_records(stage, dinode, addr).await?;
        if let Some(index) = area::find_space(&records, bytes) {
            area::insert(&records, index, stage.edit(addr, BlockKind::XATTR).await?, new);
            return Ok(());
        }
    }
    let addr = add_block(stage, dinode).await?;
    let block = stage.edit(addr, BlockKind::XATTR).await?;
    let len = block.len().saturating_sub(meta::HEADER_BYTES);
    xattr::write_record(block, meta::HEADER_BYTES, len, new);
    Ok(())
}

/// Returns the records of a block, after freeing any value blocks that free records still own. Kernel GFS2 leaves those
/// if it crashes between replacing a value and freeing the old one.
async fn usable_records(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    addr: BlockAddr,
) -> Result<Vec<XattrRecord>, FsError> {
    let format = format(stage);
    let image = stage.meta(addr, BlockKind::XATTR).await?;
    let records = xattr::records(addr, &image, format)?;
    let mut changed = false;
    for record in records.iter().filter(|record| record.namespace.is_none()) {
        let blocks = record.blocks(&image);
        for block in &blocks {
            free_block(stage, dinode, *block).await?;
        }
        if !blocks.is_empty() {
            xattr::write_free(stage.edit(addr, BlockKind::XATTR).await?, record.offset, record.len);
            changed = true;
        }
    }
    if !changed {
        return Ok(records);
    }
    let image = stage.meta(addr, BlockKind::XATTR).await?;
    xattr::records(addr, &image, format)
}

/// Adds a block of records to the inode.
async fn add_block(stage: &mut Stage<'_>, dinode: &mut Dinode) -> Result<BlockAddr, FsError> {
    let goal = dinode.eattr.unwrap_or(BlockAddr(dinode.ino.get().saturating_add(1)));
    let is_listed = dinode.flags & flags::EA_INDIRECT != 0;
    if !is_listed && let Some(first) = dinode.eattr {
        let list = stage.allocate(XATTR_POOL, goal).await?;
        indirect::set_pointer(stage.create(list, BlockKind::INDIRECT), FIRST_IN_INDIRECT, 0, Some(first));
        dinode.eattr = Some(list);
        dinode.flags |= flags::EA_INDIRECT;
        more_blocks(dinode, 1)?;
    }
    let slot = match dinode.eattr {
        Some(list) => {
            let block = stage.meta(list, BlockKind::INDIRECT).await?;
            let mut slots = 0..indirect::count(&block, FIRST_IN_INDIRECT);
            let free = slots.find(|index| indirect::pointer(&block, FIRST_IN_INDIRECT, *index).is_none());
            Some((list, free.ok_or(FsError::NoSpace)?))
        }
        None => None,
    };
    let addr = stage.allocate(XATTR_POOL, goal).await?;
    area::clear(stage.create(addr, BlockKind::XATTR));
    more_blocks(dinode, 1)?;
    match slot {
        Some((list, index)) => {
            let block = stage.edit(list, BlockKind::INDIRECT).await?;
            indirect::set_pointer(block, FIRST_IN_INDIRECT, index, Some(addr));
        }
        None => dinode.eattr = Some(addr),
    }
    Ok(addr)
}

/// Frees a block of records if it is empty.
async fn free_if_empty(stage: &mut Stage<'_>, dinode: &mut Dinode, addr: BlockAddr) -> Result<(), FsError> {
    let image = stage.meta(addr, BlockKind::XATTR).await?;
    if !area::is_empty(&xattr::records(addr, &image, format(stage))?, &image) {
        return Ok(());
    }
    if dinode.flags & flags::EA_INDIRECT != 0 {
        let Some(list) = dinode.eattr else { return Ok(()) };
        if remove_from_list(stage, list, addr).await? {
            return free_block(stage, dinode, addr).await;
        }
        free_block(stage, dinode, list).await?;
        dinode.flags &= !flags::EA_INDIRECT;
    }
    dinode.eattr = None;
    free_block(stage, dinode, addr).await
}

/// Removes `addr` from the indirect block `list`, and moves the last pointer into the gap. Returns false, without a
/// change, if it is the only pointer.
async fn remove_from_list(stage: &mut Stage<'_>, list: BlockAddr, addr: BlockAddr) -> Result<bool, FsError> {
    let image = stage.meta(list, BlockKind::INDIRECT).await?;
    let count = indirect::count(&image, FIRST_IN_INDIRECT);
    let listed: Vec<BlockAddr> =
        (0..count).map_while(|index| indirect::pointer(&image, FIRST_IN_INDIRECT, index)).collect();
    let Some(index) = listed.iter().position(|listed| *listed == addr) else { return Ok(true) };
    let last = listed.len().saturating_sub(1);
    if last == 0 {
        return Ok(false);
    }
    let block = stage.edit(list, BlockKind::INDIRECT).await?;
    indirect::set_pointer(block, FIRST_IN_INDIRECT, index, listed.last().copied());
    indirect::set_pointer(block, FIRST_IN_INDIRECT, last, None);
    Ok(true)
}
