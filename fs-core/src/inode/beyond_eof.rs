//! Zeroes the blocks that a file has beyond EOF, before the file grows across them.
//!
//! fallocate(2) with `FALLOC_FL_KEEP_SIZE` leaves zeroed blocks beyond EOF. A write to one of them reaches the disk
//! before the new size is committed, so a crash in between leaves the data with the old size. Before a file grows
//! across blocks that the write itself does not replace, the node therefore reads them, and zeroes them again if
//! necessary.

use std::sync::Arc;

use crate::disk::blocks::{BlockImage, Blocks};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::Dinode;
use crate::inode::content;
use crate::inode::map::{self, Extent};
use crate::stage::Stage;
use crate::types::BlockAddr;
use crate::volume::Volume;

/// The most blocks that are read and zeroed at once.
const BLOCKS_MAX: u64 = 256;

/// Makes sure that the file's blocks between EOF and byte `upto` are zeroes. It uses separate transactions of bounded
/// size, before the one that extends the file; that one handles the block that contains EOF. The caller holds the
/// inode's glock exclusively, and `dinode` is the committed dinode.
///
/// # Errors
/// `DinodeBlocks` for a tree that contains a pointer array twice; read and journal errors.
pub(crate) async fn clear(volume: &Volume, dinode: &Dinode, upto: u64) -> Result<(), FsError> {
    if dinode.is_stuffed() || upto <= dinode.size {
        return Ok(());
    }
    let block_bytes = volume.block_size().bytes_u64();
    let mut at = dinode.size.div_ceil(block_bytes);
    let end = upto.div_ceil(block_bytes);
    // Bounds the loop. Data and holes alternate, so only a tree that contains an array twice has more extents.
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
    // Zeroes that are only in the cache are not enough: the larger size could reach the disk before them.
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
