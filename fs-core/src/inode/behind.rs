//! Blocks that a file has behind its end: allocated in advance with the size kept (fallocate(2)), they are filled with zeroes, so
//! that the file can grow over them. A write into one of them puts its data in place before the size that makes it part of the
//! file is committed; a crash between the two leaves the data, and the old size. So before a file grows over blocks that the
//! write itself does not replace, they are looked at, and made zeroes once more where need be.

use std::sync::Arc;

use crate::blocks::{BlockImage, Blocks};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::inode::map::Extent;
use crate::inode::{content, map};
use crate::stage::Stage;
use crate::types::BlockAddr;
use crate::volume::Volume;

/// Blocks that are looked at, and filled, at once.
const BLOCKS_MAX: u64 = 256;

/// Makes sure that what the file has behind its end, up to byte `upto`, is zeroes: in transactions of their own, of bounded
/// size, before the one that makes the file larger. The block in which the file ends is left to that one. The inode's lock is
/// held exclusively, and `dinode` is what stands in its block.
///
/// # Errors
/// `DinodeBlocks` for a tree that has an array twice; errors of reading and of the journal.
pub async fn clear(volume: &Volume, dinode: &Dinode, upto: u64) -> Result<(), FsError> {
    if dinode.is_stuffed() || upto <= dinode.size {
        return Ok(());
    }
    let block_bytes = volume.block_size().bytes_u64();
    let (mut at, end) = (dinode.size.div_ceil(block_bytes), upto.div_ceil(block_bytes));
    // Data and holes take turns: more than this shows only a tree that leads to one array twice.
    let blocks = dinode.blocks.min(volume.rgrps.blocks_total());
    let mut left = blocks.saturating_mul(2).saturating_add(2);
    while at < end {
        left = left.checked_sub(1).ok_or(CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(dinode.ino.addr()))?;
        let extent = map::extent_at(&volume.blocks(dinode.ino), dinode, at, end).await?;
        let count = if extent.addr.is_some() { extent.count.min(BLOCKS_MAX) } else { extent.count };
        if let Some(addr) = extent.addr {
            fill(volume, dinode, &Extent { count, ..extent }, addr).await?;
        }
        at = extent.first.saturating_add(count.max(1));
    }
    Ok(())
}

async fn fill(volume: &Volume, dinode: &Dinode, extent: &Extent, addr: BlockAddr) -> Result<(), FsError> {
    let found = content::read_extent(volume, dinode.ino, extent).await?;
    let blocks = found.chunks(volume.block_size().bytes()).zip((addr.0..).map(BlockAddr));
    // Zeroes that are only in memory are not enough: the larger size could be on the disk before them.
    let is_written = |addr| mutant!(ZeroesInMemory) || !volume.journal.is_unwritten(dinode.ino, addr);
    let is_filled = |block: &[u8], addr| block.iter().all(|byte| *byte == 0) && is_written(addr);
    let todo: Vec<BlockAddr> = blocks.filter(|(block, addr)| !is_filled(block, *addr)).map(|(_, addr)| addr).collect();
    if todo.is_empty() {
        return Ok(());
    }
    let mut stage = Stage::new(volume, dinode.ino);
    let zeroes: BlockImage = std::iter::repeat_n(0, stage.block_size().bytes()).collect();
    for addr in todo {
        content::put(&mut stage, dinode, addr, Arc::clone(&zeroes), true);
    }
    stage.commit().await?;
    Ok(())
}
