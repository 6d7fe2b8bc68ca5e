//! Runs `O_DIRECT` reads and overwrites on several nodes at once, in deferred mode ([`Name::deferred`]).
//!
//! While any node holds that mode, no node caches the file's data or attributes, and its tree cannot change. Each
//! request also locks the *stripes* that it touches: glocks that each cover ranges of 1 MiB. The node flushes its
//! writes before it demotes a stripe or the file. Their timestamps reach the dinode with the
//! [demotion](crate::peers::deferred) of the file, and so before any stat.

use super::data::is_access_time_due;
use super::overwrite::DirectWrite;
use crate::cache::CacheView;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, PendingTimestamp};
use crate::inode::content;
use crate::types::read_data::ReadData;
use crate::types::{FileKind, InodeNo};
use crate::volume::{Volume, groups};

async fn lock(volume: &Volume, ino: InodeNo, offset: u64) -> Result<(GlockGuard<'_>, CacheView<'_>, Dinode), FsError> {
    let mut guard = volume.glocks.lock(Name::deferred(ino), Mode::Shared).await?;
    guard.note_read(offset);
    groups::refresh(volume).await?;
    let blocks = volume.cache.since(volume.glocks.grant_seq(guard.name())).for_inode(ino);
    Ok((guard, blocks, blocks.dinode(ino).await?))
}

/// Makes a request atomic with respect to those of other nodes. The range locks do that within the node.
async fn lock_stripes(
    volume: &Volume,
    ino: InodeNo,
    (offset, len): (u64, u64),
    mode: Mode,
) -> Result<Vec<GlockGuard<'_>>, FsError> {
    let mut guards = Vec::new();
    for name in Name::stripes(ino, offset..offset.saturating_add(len)) {
        guards.push(match mode {
            Mode::Exclusive => volume.glocks.lock_for_node(name).await?,
            _ => volume.glocks.lock(name, mode).await?,
        });
    }
    Ok(guards)
}

/// Reads in deferred mode. Returns `None` if the read needs the inode glock.
pub(super) async fn read(volume: &Volume, ino: InodeNo, offset: u64, len: u32) -> Result<Option<ReadData>, FsError> {
    let (_guard, blocks, dinode) = lock(volume, ino, offset).await?;
    if dinode.kind != FileKind::Regular || dinode.is_stuffed() || is_access_time_due(volume, &dinode) {
        volume.glocks.avoid_deferred(ino);
        return Ok(None);
    }
    let _stripes = lock_stripes(volume, ino, (offset, len.into()), Mode::Shared).await?;
    let data = content::read_from(volume, blocks, None, &dinode, (offset, len)).await?;
    volume.disk.meter.file_read(data.len());
    Ok(Some(data))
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
    let may_defer_times = !volume.is_synchronous();
    let Some(write) = DirectWrite::new(volume, ino, offset, data).filter(|_| may_defer_times) else { return Ok(None) };
    let (_guard, blocks, dinode) = lock(volume, ino, offset).await?;
    let Some(extents) = write.map(blocks, &dinode).await? else { return Ok(None) };
    if dinode.flags & flags::SYNC != 0 || extents.iter().any(|extent| extent.addr.is_none()) {
        return Ok(None);
    }
    let _stripes = lock_stripes(volume, ino, (offset, data.len() as u64), Mode::Exclusive).await?;
    let _range = write.transfer(&extents).await?;
    volume
        .glocks
        .pending_timestamps
        .lock()
        .insert(ino, PendingTimestamp { written: volume.env.now(), seen_ctime: dinode.ctime });
    Ok(Some(dinode))
}
