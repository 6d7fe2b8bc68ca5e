//! Chooses where the data blocks of a file go.

use super::tree::{self, Extent};
use crate::alloc::group::{SparseChunk, WINDOW_BLOCKS};
use crate::alloc::reservation::{AllocRequest, BlockLayout, Purpose};
use crate::disk::blocks::Blocks;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::stage::Stage;
use crate::types::BlockAddr;

/// The largest window: 16 MiB with blocks of 4 KiB.
const WINDOW_BLOCKS_MAX: u32 = 4096;

/// The layout for `want` blocks that continue a file at logical block `first`. Only a file that has run into other
/// blocks gets the large window, so files that are written one after the other leave no large gaps.
pub(super) fn appending(first: u64, want: u32) -> BlockLayout {
    let first = u32::try_from(first).unwrap_or(u32::MAX);
    if first.saturating_add(want) <= WINDOW_BLOCKS {
        return BlockLayout::Compact;
    }
    BlockLayout::Append(first.saturating_mul(2).min(WINDOW_BLOCKS_MAX).max(want))
}

/// Whether a write of the logical blocks from `first` up to `end` goes into a large file, and does not just extend it.
pub(crate) async fn is_sparse(blocks: &impl Blocks, dinode: &Dinode, first: u64, end: u64) -> Result<bool, FsError> {
    let eof = dinode.size.div_ceil(blocks.block_size().bytes_u64());
    if end.max(eof) <= blocks.block_size().indirect_pointers() as u64 || dinode.flags & flags::SYSTEM != 0 {
        return Ok(false);
    }
    // fallocate(2) sets the size last.
    Ok(end <= eof || first > eof && tree::extent_at(blocks, dinode, first - 1, first).await?.addr.is_none())
}

/// Allocates the beginning of the hole from `first` up to `end`, at the same distance from the nearest allocated extent
/// on the device as in the file. `map::fill_hole` then adds it to the file.
pub(crate) async fn allocate_sparse(
    stage: &mut Stage<'_>,
    dinode: &Dinode,
    first: u64,
    end: u64,
) -> Result<Extent, FsError> {
    let pointers = stage.block_size().indirect_pointers() as u64;
    let index = first % pointers;
    let narrow = |count: u64| u32::try_from(count).unwrap_or(1);
    let nearby = tree::extents(&*stage, dinode, first - index, pointers).await?.into_iter();
    let distance = |it: &Extent| it.first.abs_diff(first).min((it.first + it.count).abs_diff(first));
    let nearest = nearby.filter(|it| it.addr.is_some()).min_by_key(distance);
    let (goal, layout) = match nearest.and_then(|it| it.addr?.0.checked_add(first)?.checked_sub(it.first)) {
        Some(addr) => (BlockAddr(addr), BlockLayout::Exact),
        None => (
            dinode.goal,
            BlockLayout::Chunk(
                SparseChunk { number: first / pointers, blocks: narrow(pointers + 1) },
                narrow(index + 1),
            ),
        ),
    };
    let want = narrow((end - first).min(pointers - index));
    let taken =
        stage.allocate_blocks(AllocRequest { goal, want, owner: dinode.ino, purpose: Purpose::Data, layout }).await?;
    Ok(Extent { first, count: taken.len.into(), addr: Some(taken.addr), fresh: true })
}
