//! `O_DIRECT` reads and overwrites on several nodes at once, under [`Name::deferred`].
//!
//! While any node holds that mode, no node caches the file's data or attributes, and its tree cannot change. A write is
//! durable before it returns, because no demotion orders it before a peer's. Its timestamps reach the dinode with the
//! [demotion](crate::peers::deferred), and so before any stat.

use block::device::{Durability, IoBuf};
use futures_util::future::join_all;

use super::data::is_access_time_due;
use super::overwrite::Write;
use crate::cache::Since;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, Stamp};
use crate::inode::map::{self, Extent};
use crate::ranges::Access;
use crate::types::options::Synchronous;
use crate::types::read_data::ReadData;
use crate::types::{FileKind, InodeNo};
use crate::volume::{Volume, groups};

async fn lock(volume: &Volume, ino: InodeNo, offset: u64) -> Result<(GlockGuard<'_>, Since<'_>, Dinode), FsError> {
    let mut guard = volume.glocks.lock(Name::deferred(ino), Mode::Shared).await?;
    guard.note_read(offset);
    groups::look(volume).await?;
    let blocks = volume.cache.since(volume.glocks.since(guard.name())).of(ino);
    Ok((guard, blocks, blocks.dinode(ino).await?))
}

/// `None`: the read needs the inode glock.
pub(super) async fn read(volume: &Volume, ino: InodeNo, offset: u64, len: u32) -> Result<Option<ReadData>, FsError> {
    let (_guard, blocks, dinode) = lock(volume, ino, offset).await?;
    if dinode.kind != FileKind::Regular || dinode.is_stuffed() || is_access_time_due(volume, &dinode) {
        volume.glocks.avoid_deferred(ino);
        return Ok(None);
    }
    let (block_bytes, narrow) = (volume.block_size().bytes_u64(), |count| usize::try_from(count).unwrap_or(0));
    let (start, end) = (offset.min(dinode.size), offset.saturating_add(len.into()).min(dinode.size));
    let range = start / block_bytes..end.div_ceil(block_bytes);
    let _memory = volume.disk.admit_read(len).await;
    let _range = volume.disk.ranges.lock(ino, range.clone(), Access::Read).await;
    let read = async |Extent { addr, count, .. }| {
        let Some(addr) = addr else { return Ok(IoBuf::zeroed(narrow(count * block_bytes))) };
        volume.rgrps.check_data(addr, count)?;
        volume.disk.read_for(Some(ino), addr, narrow(count), |_| true).await
    };
    let extents = map::extents(&blocks, &dinode, range.start, range.end - range.start).await?;
    let mut whole = IoBuf::with_capacity(narrow((range.end - range.start) * block_bytes));
    for part in join_all(extents.into_iter().map(read)).await {
        whole.extend_from_slice(&part?);
    }
    volume.disk.meter.file_read(narrow(end - start));
    Ok(Some(ReadData::new(whole, narrow(start % block_bytes), narrow(end - start))))
}

/// Writes all of `data` and returns the dinode. `None`: the write needs the inode glock.
pub(super) async fn write(volume: &Volume, ino: InodeNo, offset: u64, data: &[u8]) -> Result<Option<Dinode>, FsError> {
    let written = try_write(volume, ino, offset, data).await?;
    if written.is_none() {
        volume.glocks.avoid_deferred(ino);
    }
    Ok(written)
}

async fn try_write(volume: &Volume, ino: InodeNo, offset: u64, data: &[u8]) -> Result<Option<Dinode>, FsError> {
    let may_defer_times = volume.options.synchronous != Synchronous::Everything;
    let Some(write) = Write::new(volume, ino, offset, data).filter(|_| may_defer_times) else { return Ok(None) };
    let (_guard, blocks, dinode) = lock(volume, ino, offset).await?;
    let Some(extents) = write.map(blocks, &dinode).await? else { return Ok(None) };
    if dinode.flags & flags::SYNC != 0 || extents.iter().any(|extent| extent.addr.is_none()) {
        return Ok(None);
    }
    let _range = write.transfer(&extents, Durability::Durable).await?;
    volume.glocks.unstamped.lock().insert(ino, Stamp { written: volume.env.now(), before: dinode.ctime });
    Ok(Some(dinode))
}
