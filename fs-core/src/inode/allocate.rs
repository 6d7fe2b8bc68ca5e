//! Preallocates blocks for a range of a file. The format has no unwritten extents, so each block has zeroes or newer
//! data on the disk before the transaction that adds it to the file.

use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::inode::{content, map};
use crate::stage::Stage;
use crate::types::BlockAddr;

/// Blocks that one transaction allocates at most.
pub(crate) const ALLOCATE_BLOCKS_MAX: u64 = 1024;
/// The most pointer arrays that one step examines before other users of the inode can run.
const ARRAYS_MAX: usize = 1024;

/// The way in which new blocks get their zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Zeroing {
    /// As ordered data in the cache, which the program often replaces before it is written.
    Cached,
    /// With a request that the caller waits for. Many devices then transfer no data.
    OnDevice,
}

/// The first unallocated logical block from `at` up to `end`, or `end` if there is none. If the search reaches its
/// limit first, returns the block at which to resume.
///
/// # Errors
/// Errors from reading the tree.
pub(crate) async fn first_missing(
    blocks: &impl Blocks,
    dinode: &Dinode,
    mut at: u64,
    end: u64,
) -> Result<u64, FsError> {
    for _ in 0..ARRAYS_MAX {
        if at >= end {
            break;
        }
        let extent = map::extent_at(blocks, dinode, at, end).await?;
        if extent.addr.is_none() {
            break;
        }
        at = extent.first.saturating_add(extent.count);
    }
    Ok(at)
}

/// Zeroes the new blocks of `extents`, and with `overwrite` also the others.
pub(crate) async fn zero(
    stage: &mut Stage<'_>,
    dinode: &Dinode,
    extents: Vec<map::Extent>,
    overwrite: bool,
    zeroing: Zeroing,
) -> Result<(), FsError> {
    // All blocks share one copy-on-write image.
    let zeroes: BlockImage = std::iter::repeat_n(0, stage.block_size().bytes()).collect();
    for extent in extents {
        let Some(start) = extent.addr.filter(|_| extent.fresh || overwrite) else { continue };
        stage.volume().rgrps.check_data(start, extent.count)?;
        let is_ordered = extent.fresh && !mutant!(ZeroesNotOrdered);
        if is_ordered && !dinode.is_journaled() && zeroing == Zeroing::OnDevice {
            stage.volume().journal.zero_new_blocks(start, extent.count).await?;
            continue;
        }
        for addr in (start.0..).take(usize::try_from(extent.count).unwrap_or(usize::MAX)).map(BlockAddr) {
            content::put(stage, dinode, addr, BlockImage::clone(&zeroes), is_ordered);
        }
    }
    Ok(())
}

/// The most blocks that one call of `zero` may cover.
#[must_use]
pub(crate) const fn blocks_max(dinode: &Dinode) -> u64 {
    // Each block of journaled data is in the log.
    if dinode.is_journaled() { content::WRITE_BLOCKS_MAX } else { ALLOCATE_BLOCKS_MAX }
}
