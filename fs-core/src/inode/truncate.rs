//! Truncates a file, bottom up, in transactions of bounded size.
//!
//! The first transaction sets the new size and the flag `TRUNC_IN_PROG`; the last one clears the flag. After a crash
//! between them the size is correct, and the flag makes the next operation that changes the file finish the truncation.

use crate::disk::blocks::{Blocks, Edit};
use crate::error::{FsError, unless_unreadable};
use crate::format::dinode::{Dinode, flags};
use crate::format::indirect;
use crate::format::meta::BlockKind;
use crate::glock::GlockGuard;
use crate::glock::interrupt::yield_now;
use crate::glock::service::Mode;
use crate::inode::map::{self, PointerArray};
use crate::stage::Stage;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::Volume;

/// Data blocks that one transaction frees at most.
pub(super) const FREE_BLOCKS_MAX: usize = 1024;
/// The most log blocks that such a transaction may use. Blocks that are scattered over the volume touch many bitmaps.
pub(super) const LOG_BLOCKS_MAX: usize = 96;

/// Indirect blocks that are read concurrently.
const PREFETCH_BLOCKS: usize = 64;

/// Frees blocks from the end of the tree down to logical block `from`, as many as fit one transaction. Returns true
/// when nothing is left to free. Changes `dinode.blocks` and pointers; the caller writes the dinode back.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn free_step(stage: &mut Stage<'_>, dinode: &mut Dinode, from: u64) -> Result<bool, FsError> {
    stage.volume().data_runs.invalidate(dinode.ino);
    let mut budget = crate::mutants::step_blocks(FREE_BLOCKS_MAX);
    loop {
        if budget == 0 || stage.log_blocks() > LOG_BLOCKS_MAX {
            return Ok(false);
        }
        let Some(path) = last_array(stage, dinode, from).await? else { return Ok(true) };
        if !free_array(stage, dinode, path, from, &mut budget).await? {
            return Ok(false);
        }
    }
}

/// One level of a path from the root: an array, the index taken in it, and the logical block that its first pointer
/// maps.
pub(super) struct PathLevel {
    pub(super) array: PointerArray,
    pub(super) index: usize,
    pub(super) start: u64,
}

/// The path to the last array that has something to free at or after `from`: a pointer to data, or the array itself if
/// it is empty.
async fn last_array(stage: &Stage<'_>, dinode: &Dinode, from: u64) -> Result<Option<Vec<PathLevel>>, FsError> {
    if dinode.height == 0 {
        return Ok(None);
    }
    let block_size = stage.block_size();
    let mut path = Vec::new();
    let mut array = map::root(stage, dinode).await?;
    let mut start = 0_u64;
    for levels_below in (0..dinode.height).rev() {
        let span = map::span(block_size, levels_below);
        let Some(index) = array.last() else {
            // An empty array is freed if all of it lies at or after `from`. The root is part of the dinode and stays.
            let is_root = path.is_empty();
            path.push(PathLevel { array, index: 0, start });
            return Ok((!is_root && start >= from).then_some(path));
        };
        let at = start.saturating_add((index as u64).saturating_mul(span));
        if at.saturating_add(span) <= from {
            return Ok(None);
        }
        let child = array.get(index);
        if levels_below == 1
            && let Some(child) = child.filter(|child| !stage.volume().blocks(dinode.ino).has(*child))
        {
            // This block is read before the prefetch, so that a bad region of the disk costs one failed read.
            map::child(stage, child).await?;
            let kept = usize::try_from(from.saturating_sub(start) / span).unwrap_or(index);
            let next: Vec<_> =
                (kept..=index).rev().filter_map(|index| array.get(index)).take(PREFETCH_BLOCKS).collect();
            Box::pin(stage.volume().blocks(dinode.ino).prefetch(next, Some(BlockKind::INDIRECT)).read()).await;
        }
        path.push(PathLevel { array, index, start });
        match child {
            Some(child) if levels_below > 0 => array = map::child(stage, child).await?,
            _ => return Ok(Some(path)),
        }
        start = at;
    }
    Ok(Some(path))
}

/// Frees the blocks that the last array of `path` points to, from its end down to `from`. Then frees that array and
/// those above it, if they have become empty. Returns false if the budget ran out first.
async fn free_array(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    mut path: Vec<PathLevel>,
    from: u64,
    budget: &mut usize,
) -> Result<bool, FsError> {
    let Some(lowest) = path.pop() else { return Ok(true) };
    let complete = usize::from(dinode.height) == path.len() + 1;
    let keep = usize::try_from(from.saturating_sub(lowest.start)).unwrap_or(usize::MAX);
    let mut index = if complete { lowest.index + 1 } else { 0 };
    while index > keep {
        let Some(addr) = lowest.array.get(index - 1) else {
            index -= 1;
            continue;
        };
        if *budget == 0 || stage.log_blocks() > LOG_BLOCKS_MAX {
            break;
        }
        free_content(stage, dinode, addr).await?;
        *budget -= 1;
        index -= 1;
    }
    let finished = index <= keep;
    let emptied = index == 0 || (0..index).all(|index| lowest.array.get(index).is_none());
    if path.is_empty() || !emptied {
        clear_from(stage, &lowest.array, index).await?;
        return Ok(finished);
    }
    remove_array(stage, dinode, lowest.array.addr, path).await?;
    Ok(finished)
}

/// Frees a block of content.
pub(super) async fn free_content(stage: &mut Stage<'_>, dinode: &mut Dinode, addr: BlockAddr) -> Result<(), FsError> {
    if dinode.is_journaled() || dinode.kind != FileKind::Regular {
        stage.free_meta(addr).await?;
    } else {
        stage.free_data(addr).await?;
    }
    map::fewer_blocks(dinode)
}

/// Frees the empty array at `gone`, and the arrays above it that have no other pointer. `path` leads to it from the
/// root.
pub(super) async fn remove_array(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    mut gone: BlockAddr,
    mut path: Vec<PathLevel>,
) -> Result<(), FsError> {
    while let Some(parent) = path.pop() {
        stage.free_meta(gone).await?;
        map::fewer_blocks(dinode)?;
        let others = (0..parent.array.len()).any(|index| index != parent.index && parent.array.get(index).is_some());
        if others || path.is_empty() {
            let block = stage.edit(parent.array.addr, parent.array.kind()).await?;
            indirect::set_pointer(block, parent.array.first, parent.index, None);
            break;
        }
        gone = parent.array.addr;
    }
    Ok(())
}

async fn clear_from(stage: &mut Stage<'_>, array: &PointerArray, index: usize) -> Result<(), FsError> {
    let Some(last) = array.last().filter(|last| *last >= index) else { return Ok(()) };
    let block = stage.edit(array.addr, array.kind()).await?;
    for at in index..=last {
        indirect::set_pointer(block, array.first, at, None);
    }
    Ok(())
}

/// Frees the blocks beyond EOF of a file that has `TRUNC_IN_PROG`, and clears the flag. The caller holds the inode's
/// glock, even while this waits for a peer's resource group: otherwise peers could change the file meanwhile.
///
/// # Errors
/// `Corrupt`; `NoSpace` if the quota change file has no free slot; device errors.
pub(crate) async fn finish(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    while !volume.restart_if_contended(|| finish_step(volume, ino)).await? {
        yield_now().await;
    }
    Ok(())
}

/// As [`finish`], but releases the glock after each transaction, so that a stat(2) waits for only one. Returns it with
/// the dinode, which other operations may have changed.
pub(crate) async fn finish_yielding<'v>(
    volume: &'v Volume,
    mut guard: GlockGuard<'v>,
    ino: InodeNo,
) -> Result<(GlockGuard<'v>, Dinode), FsError> {
    while !volume.restart_if_contended(|| finish_step(volume, ino)).await? {
        drop(guard);
        yield_now().await;
        guard = volume.lock_inode(ino, Mode::Exclusive).await?.0;
        guard.yield_to_peers();
    }
    Ok((guard, volume.dinode(ino).await?))
}

/// Locks an inode exclusively, once no truncation of it is in progress.
pub(crate) async fn lock_finished(volume: &Volume, ino: InodeNo) -> Result<(GlockGuard<'_>, Dinode), FsError> {
    let (guard, dinode) = volume.lock_inode(ino, Mode::Exclusive).await?;
    if dinode.flags & flags::TRUNC_IN_PROG == 0 || dinode.kind != FileKind::Regular {
        return Ok((guard, dinode));
    }
    Box::pin(finish_yielding(volume, guard, ino)).await
}

/// Finishes the truncations that a stat has met and that have made no progress since, as after a crash.
pub(crate) async fn finish_abandoned(volume: &Volume) -> Result<(), FsError> {
    for (ino, blocks, _held) in volume.refs.take_truncating() {
        let (guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
        drop(guard);
        if dinode.flags & flags::TRUNC_IN_PROG != 0 && dinode.blocks == blocks {
            drop(lock_finished(volume, ino).await?);
        }
    }
    Ok(())
}

/// Does one transaction of a truncation. Returns true when the truncation is complete.
async fn finish_step(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
    let mut stage = Stage::new(volume, ino);
    let mut dinode = volume.dinode(ino).await?;
    if dinode.flags & flags::TRUNC_IN_PROG == 0 {
        return Ok(true);
    }
    if !dinode.is_stuffed() && unless_unreadable(has_tail(volume, &dinode, dinode.size).await)? == Some(true) {
        Box::pin(volume.journal.sync_inode(ino)).await?;
        super::content::clear_tail(&mut stage, &dinode, dinode.size).await?;
    }
    let first_unneeded = dinode.size.div_ceil(volume.block_size().bytes_u64());
    let done = free_step(&mut stage, &mut dinode, first_unneeded).await?;
    if done {
        dinode.flags &= !flags::TRUNC_IN_PROG;
        if dinode.size == 0 {
            dinode.height = 0;
            dinode.goal = ino.addr();
        }
    }
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    Ok(done)
}

/// Whether the block that contains byte `size` has nonzero bytes from there on.
async fn has_tail(volume: &Volume, dinode: &Dinode, size: u64) -> Result<bool, FsError> {
    let block = volume.block_size();
    let padded = Dinode { size: size.checked_next_multiple_of(block.bytes_u64()).unwrap_or(size), ..dinode.clone() };
    Ok(Box::pin(super::content::read(volume, &padded, size, block.bytes_u32())).await?.iter().any(|byte| *byte != 0))
}

/// Sets `dinode.size` to the smaller `size` in the staged transaction. If blocks may have to be freed, it sets
/// `TRUNC_IN_PROG`, and the caller calls [`finish`] after the commit. The caller writes the dinode back.
///
/// # Errors
/// Read errors.
pub(crate) async fn shrink(stage: &mut Stage<'_>, dinode: &mut Dinode, size: u64) -> Result<(), FsError> {
    // Unjournaled data is zeroed only once the size is durable, or a crash could leave zeroes within the old size.
    if dinode.is_stuffed() || dinode.is_journaled() || !has_tail(stage.volume(), dinode, size).await? {
        super::content::clear_tail(stage, dinode, size).await?;
    }
    dinode.size = size;
    if dinode.height > 0 {
        dinode.flags |= flags::TRUNC_IN_PROG;
    }
    Ok(())
}

/// Sets `dinode.size` to the larger `size` in the staged transaction. The caller writes the dinode back.
///
/// # Errors
/// `NoSpace`; read errors.
pub(crate) async fn extend(stage: &mut Stage<'_>, dinode: &mut Dinode, size: u64) -> Result<(), FsError> {
    if dinode.is_stuffed() && size > stage.block_size().stuffed_bytes_max() as u64 {
        map::unstuff(stage, dinode).await?;
    } else {
        super::content::clear_tail(stage, dinode, dinode.size).await?;
    }
    dinode.size = size;
    Ok(())
}
