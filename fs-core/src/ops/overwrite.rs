//! `O_DIRECT` writes to blocks that a file already has.
//!
//! Such a write changes no metadata but the times. The node holds the glock exclusively and its overwrites share it, so
//! the device gets them concurrently, and the data bypasses the block cache. A demotion waits for them as for any holder.

use std::ops::Range;
use std::sync::atomic::Ordering;

use block::device::IoBuf;
use futures_util::future::join_all;

use crate::blocks::Edit;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::meta::BlockKind;
use crate::glock::service::{Mode, Name};
use crate::inode::{content, map};
use crate::interrupt;
use crate::ops::attrs::CAPABILITY;
use crate::ranges::Access;
use crate::stage::Stage;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::{Volume, touch};
use crate::xattr;

/// The range lock that orders changes of the dinode's times. No file has this block.
pub(super) const DINODE: Range<u64> = u64::MAX - 1..u64::MAX;

/// Writes all of `data` in place and returns the dinode. `None`: nothing was written, and the write needs a transaction.
///
/// # Errors
/// Errors of reading, of the device and of the journal.
pub(super) async fn overwrite(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    data: &[u8],
) -> Result<Option<Dinode>, FsError> {
    let (name, block_bytes, len) = (Name::inode(ino), volume.block_size().bytes_u64(), data.len() as u64);
    let (first, count) = (offset / block_bytes, len / block_bytes);
    let is_aligned = offset.is_multiple_of(block_bytes) && len.is_multiple_of(block_bytes);
    // Without the glock there is nothing to run beside.
    if !is_aligned || !(1..=content::WRITE_BLOCKS_MAX).contains(&count) || !volume.glocks.has(name, Mode::Exclusive) {
        return Ok(None);
    }
    let guard = volume.glocks.lock_for_node(name).await?;
    let dinode = volume.dinode(ino).await?;
    if !changes_only_times(&dinode, offset.saturating_add(len))
        || xattr::find(&volume.blocks(ino), &dinode, volume.superblock.fs_format, CAPABILITY).await?.is_some()
    {
        return Ok(None);
    }
    let mut runs: Vec<(BlockAddr, Range<usize>)> = Vec::new();
    for extent in map::extents(&volume.blocks(ino), &dinode, first, count).await? {
        // Only an exclusive holder makes a block dirty.
        let is_clean = |addr: &BlockAddr| !volume.journal.has_unwritten(ino, *addr, extent.count);
        let Some(addr) = extent.addr.filter(is_clean) else { return Ok(None) };
        volume.rgrps.check_data(addr, extent.count)?;
        let position = |block: u64| usize::try_from((block - first) * block_bytes).unwrap_or(usize::MAX);
        runs.push((addr, position(extent.first)..position(extent.first + extent.count)));
    }
    interrupt::bind();
    let _blocks = volume.disk.ranges.lock(ino, first..first + count, Access::Write).await;
    let write = |(addr, bytes): (BlockAddr, Range<usize>)| {
        volume.journal.overwrite_data(addr, IoBuf::copied_from(data.get(bytes).unwrap_or_default()))
    };
    // No write may be in flight on return, so an error does not cancel the others.
    join_all(runs.into_iter().map(write)).await.into_iter().collect::<Result<(), _>>()?;
    // After the data: a reader that has seen the new mtime must not read the old content.
    let dinode = update_times(volume, ino).await?;
    guard.count_change();
    Ok(Some(dinode))
}

/// Whether a write that ends at byte `end` is permitted and leaves the size, the mode and the log alone.
fn changes_only_times(dinode: &Dinode, end: u64) -> bool {
    dinode.kind == FileKind::Regular
        && end <= dinode.size
        && !dinode.is_stuffed()
        && !dinode.is_journaled()
        && dinode.flags & (flags::IMMUTABLE | flags::APPENDONLY | flags::TRUNC_IN_PROG) == 0
        && dinode.permissions & 0o6000 == 0
}

async fn update_times(volume: &Volume, ino: InodeNo) -> Result<Dinode, FsError> {
    let (dinode, now_ms) = (volume.dinode(ino).await?, volume.env.now().as_ms());
    // The writes of one millisecond share their times, unless a stat may have seen them.
    let is_unseen = volume.disk.ctime_reported_ms.load(Ordering::SeqCst) < now_ms;
    if dinode.mtime == dinode.ctime && dinode.ctime.as_ms() == now_ms && is_unseen {
        return Ok(dinode);
    }
    let _dinode = volume.disk.ranges.lock(ino, DINODE, Access::Write).await;
    let mut dinode = volume.dinode(ino).await?;
    let mut stage = Stage::new(volume, ino);
    touch(&mut dinode, stage.time());
    dinode.write_to(stage.edit(ino.addr(), BlockKind::DINODE).await?);
    stage.commit().await?;
    Ok(dinode)
}
