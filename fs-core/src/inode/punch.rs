//! Punches a hole in a file, in transactions of bounded size.
//!
//! Each transaction leaves a consistent file with a larger hole, so the inode needs no flag and a crash leaves nothing
//! to finish. Pointer arrays that become empty are freed too.

use crate::disk::blocks::{Blocks, Edit};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::indirect;
use crate::inode::map::{self, PointerArray};
use crate::inode::truncate::{FREE_BLOCKS_MAX, LOG_BLOCKS_MAX, PathLevel, free_content, remove_array};
use crate::stage::Stage;

/// The most pointer arrays that one transaction examines. Empty ones use no budget of blocks, but take time.
const ARRAYS_MAX: usize = 4096;

/// Frees as many of the logical blocks from `from` up to `end` as fit one transaction. Returns the block at which to
/// continue, or `None` when the range is done. Changes `dinode.blocks` and pointers; the caller writes the dinode back.
///
/// The calls terminate even on a corrupt volume: an array inside the range is freed once it is passed, and no block can
/// be freed twice.
///
/// # Errors
/// `Corrupt`; read errors.
pub(crate) async fn punch_step(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    from: u64,
    end: u64,
) -> Result<Option<u64>, FsError> {
    stage.volume().data_runs.invalidate(dinode.ino);
    let end = end.min(map::capacity_blocks(stage.block_size(), dinode.height));
    let mut at = from;
    let mut budget = crate::mutants::step_blocks(FREE_BLOCKS_MAX);
    for _ in 0..ARRAYS_MAX {
        if at >= end {
            return Ok(None);
        }
        if budget == 0 || stage.log_blocks() > LOG_BLOCKS_MAX {
            break;
        }
        at = punch_array(stage, dinode, at, end, &mut budget).await?;
    }
    Ok((at < end).then_some(at))
}

/// Frees the blocks of the lowest pointer array for logical block `at`, from that block on. Returns the block at which
/// to continue: after the last one that it has handled, or after the hole if there is no such array.
async fn punch_array(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    at: u64,
    end: u64,
    budget: &mut usize,
) -> Result<u64, FsError> {
    let block_size = stage.block_size();
    let mut path: Vec<PathLevel> = Vec::new();
    let mut array = map::root(&*stage, dinode).await?;
    for levels_below in (1..dinode.height).rev() {
        let index = map::digit(block_size, dinode.height, levels_below, at);
        let Some(child) = array.get(index) else {
            let span = map::span(block_size, levels_below);
            let hole = (index..array.len()).take_while(|index| array.get(*index).is_none()).count() as u64;
            let hole_end = (at / span).saturating_add(hole).saturating_mul(span);
            if !path.is_empty() && is_empty_except(&array, 0..0) {
                remove_array(stage, dinode, array.addr, path).await?;
            }
            return Ok(hole_end.max(at.saturating_add(1)));
        };
        path.push(PathLevel { array, index, start: 0 });
        array = map::child(&*stage, child).await?;
    }
    let from = map::digit(block_size, dinode.height, 0, at);
    let wanted = usize::try_from(end.saturating_sub(at)).unwrap_or(usize::MAX);
    let to = array.len().min(from.saturating_add(wanted));
    let mut index = from;
    while index < to && *budget > 0 && stage.log_blocks() <= LOG_BLOCKS_MAX {
        if let Some(addr) = array.get(index) {
            free_content(stage, dinode, addr).await?;
            *budget -= 1;
        }
        index += 1;
    }
    if !path.is_empty() && is_empty_except(&array, from..index) {
        remove_array(stage, dinode, array.addr, path).await?;
    } else if (from..index).any(|index| array.get(index).is_some()) {
        let block = stage.edit(array.addr, array.kind()).await?;
        for cleared in from..index {
            indirect::set_pointer(block, array.first, cleared, None);
        }
    }
    Ok(at.saturating_add(index.saturating_sub(from) as u64))
}

/// Whether all pointers of `array` outside `gone` are null.
fn is_empty_except(array: &PointerArray, gone: std::ops::Range<usize>) -> bool {
    (0..array.len()).all(|index| gone.contains(&index) || array.get(index).is_none())
}
