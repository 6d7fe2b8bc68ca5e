//! Content of files.

use crate::atime::AtimePolicy;
use crate::blocks::Edit;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::format::meta::BlockKind;
use crate::glock::service::{Mode, Name};
use crate::inode::{behind, content, map, truncate};
use crate::ops::attrs::{check_changeable, check_privileges, drop_privileges};
use crate::ops::deferred;
use crate::ops::overwrite::{DINODE, overwrite};
use crate::ops::shortage::Shortage;
use crate::prefetch::data as prefetch;
use crate::ranges::Access;
use crate::stage::Stage;
use crate::types::read_data::ReadData;
use crate::types::{Caller, FileKind, InodeNo, SeekTarget, WriteFlags};
use crate::volume::{Volume, touch};

/// A day, in seconds: how old a time of last access may be under relatime.
const RELATIME_MAX_SECONDS: i64 = 24 * 60 * 60;

pub(super) fn check_regular(dinode: &Dinode) -> Result<(), FsError> {
    match dinode.kind {
        FileKind::Regular => Ok(()),
        FileKind::Directory => Err(FsError::IsDirectory),
        _ => Err(FsError::Invalid("not a regular file")),
    }
}

/// # Errors
/// `IsDirectory`, `Invalid`; errors of reading.
pub async fn read(volume: &Volume, ino: InodeNo, offset: u64, len: u32) -> Result<ReadData, FsError> {
    read_as(volume, ino, offset, len, ReadKind::Uncached).await
}

/// What stands between a read and its program.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadKind {
    /// Nothing, so the filesystem reads ahead.
    Uncached,
    /// A page cache with its own readahead.
    Cached,
    /// Nothing, at the program's request: `O_DIRECT`.
    Direct,
}

pub(crate) async fn read_as(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    len: u32,
    kind: ReadKind,
) -> Result<ReadData, FsError> {
    if kind == ReadKind::Direct
        && volume.glocks.prefers_deferred(ino).await?
        && let Some(data) = Box::pin(deferred::read(volume, ino, offset, len)).await?
    {
        return Ok(data);
    }
    let mut guard = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    guard.note_read(offset);
    let dinode = volume.dinode(ino).await?;
    check_regular(&dinode)?;
    if kind != ReadKind::Direct && offset == 0 {
        prefetch::follow_scan(volume, ino).await;
    }
    if kind == ReadKind::Uncached {
        prefetch::follow_stream(volume, &dinode, offset, len).await?;
    }
    let data = content::read(volume, &dinode, offset, len).await?;
    volume.disk.meter.file_read(data.len());
    drop(guard);
    accessed(volume, &dinode).await?;
    Ok(data)
}

/// The same for a page cache, which keeps it as long as this node has the lock: exclusively, if the cache `changes` it without asking.
///
/// # Errors
/// As [`read`].
pub async fn read_pages(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    len: u32,
    changes: bool,
) -> Result<ReadData, FsError> {
    let name = Name::inode(ino);
    let mut guard =
        if changes { volume.glocks.lock_for_node(name).await? } else { volume.glocks.lock(name, Mode::Shared).await? };
    guard.note_read(offset);
    let dinode = volume.dinode(ino).await?;
    check_regular(&dinode)?;
    if offset == 0 {
        prefetch::follow_scan(volume, ino).await;
    }
    let data = content::read(volume, &dinode, offset, len).await?;
    volume.disk.meter.file_read(data.len());
    volume.glocks.lend(name, offset..offset.saturating_add(len.into()));
    drop(guard);
    // The time of last access stays: who takes the pages back waits for this answer, so it must not wait for a lock any more.
    Ok(data)
}

/// Counts as a read of `ino`. Returns whether its access time was due for an update.
///
/// # Errors
/// Errors of reading and of the journal.
pub async fn access(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
    if volume.is_read_only() || volume.access_times.policy(false) == AtimePolicy::Noatime {
        return Ok(false);
    }
    let (guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    drop(guard);
    let is_due = is_access_time_due(volume, &dinode);
    if is_due {
        accessed(volume, &dinode).await?;
    }
    Ok(is_due)
}

pub(super) fn is_access_time_due(volume: &Volume, dinode: &Dinode) -> bool {
    if volume.is_read_only() || dinode.flags & (flags::NOATIME | flags::IMMUTABLE) != 0 {
        return false;
    }
    let now = volume.env.now();
    match volume.access_times.policy(dinode.kind == FileKind::Directory) {
        AtimePolicy::Noatime => false,
        AtimePolicy::Strictatime => dinode.atime < now,
        AtimePolicy::Relatime => {
            // The first reader on each node would take the file from all others: so there it is enough once a day.
            let is_cheap = !volume.glocks.is_shared() || volume.glocks.has_for_changes(Name::inode(dinode.ino));
            (is_cheap && (dinode.atime <= dinode.mtime || dinode.atime <= dinode.ctime))
                || now.sec.saturating_sub(dinode.atime.sec) >= RELATIME_MAX_SECONDS
        }
    }
}

/// The inode was read, when `dinode` was its state: sets the time of last access if the mount's policy asks for it. No
/// lock of it is held.
///
/// # Errors
/// Errors of the journal.
pub async fn accessed(volume: &Volume, dinode: &Dinode) -> Result<(), FsError> {
    if !is_access_time_due(volume, dinode) {
        return Ok(());
    }
    // Nor is it worth waiting for, if the volume is frozen.
    let Some(_passage) = volume.gate.try_pass() else { return Ok(()) };
    if volume.is_read_only() {
        return Ok(());
    }
    // As a direct overwrite locks it, so that neither waits for the other's I/O.
    let guard = volume.glocks.lock_for_node(Name::inode(dinode.ino)).await?;
    let _times = volume.disk.ranges.lock(dinode.ino, DINODE, Access::Write).await;
    guard.count_change();
    let mut dinode = volume.dinode(dinode.ino).await?;
    let mut stage = Stage::new(volume, dinode.ino);
    dinode.atime = stage.time();
    dinode.write_to(stage.edit(dinode.ino.addr(), BlockKind::DINODE).await?);
    match stage.commit().await {
        // A time of last access is not worth an error to somebody who reads.
        Ok(_) | Err(FsError::NoSpace) => Ok(()),
        Err(error) => Err(error),
    }
}

/// What `write` has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// How many bytes were written.
    pub len: u32,
    /// Where the file ends now, in bytes.
    pub size_bytes: u64,
}

/// Writes: fewer bytes than given only where space, or a quota, ran out on the way, and not if they come from the
/// kernel's cache: it takes all of them for written unless it gets an error. A direct write fails instead, and leaves the
/// size as it was.
///
/// # Errors
/// `NoSpace` or `QuotaExceeded` when not a byte could be written, `TooLarge`, `NotPermitted`, `ReadOnly`; errors of reading and of the
/// journal.
pub async fn write(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    data: &[u8],
    how: WriteFlags,
    caller: Caller,
) -> Result<Written, FsError> {
    write_as(volume, ino, (offset, data), (how, false), caller).await
}

/// As [`write()`]. With `is_cached`, the page cache has the data already and keeps it while this node holds the glock.
pub(crate) async fn write_as(
    volume: &Volume,
    ino: InodeNo,
    (offset, data): (u64, &[u8]),
    (how, is_cached): (WriteFlags, bool),
    caller: Caller,
) -> Result<Written, FsError> {
    volume.check_writable()?;
    if how.direct
        && !(how.append || how.from_cache || is_cached)
        && let Some(dinode) = write_in_place(volume, ino, (offset, data), how, caller).await?
    {
        volume.disk.meter.file_written(data.len());
        if is_synchronous(&dinode, how) {
            volume.journal.sync_inode(ino).await?;
        }
        return Ok(Written { len: u32::try_from(data.len()).map_err(|_| FsError::TooLarge)?, size_bytes: dinode.size });
    }
    let (guard, dinode) = truncate::lock_finished(volume, ino).await?;
    check_regular(&dinode)?;
    if is_cached {
        volume.glocks.lend(Name::inode(ino), offset..offset.saturating_add(data.len() as u64));
    }
    // Also who has had it open since before (as on ext4); but a cache that is written back comes too late to be refused.
    if dinode.flags & flags::IMMUTABLE != 0 && !how.from_cache {
        check_changeable(&dinode)?;
    }
    if !how.from_cache {
        check_privileges(&dinode, caller, how.drop_privileges)?;
    }

    let start = if how.append { dinode.size } else { offset };
    // Who could open it only to append may have mapped it, or have given the flag of the descriptor back.
    if dinode.flags & flags::APPENDONLY != 0 && start < dinode.size {
        return Err(FsError::NotPermitted("the file is append-only"));
    }
    if start > i64::MAX.unsigned_abs() {
        return Err(FsError::TooLarge);
    }
    let given = data.len();
    let data = if how.from_cache { within(data, start, dinode.size) } else { data };
    behind::clear(volume, &dinode, start).await?;
    let (mut done, mut failed) = (0, None);
    while done < data.len() {
        let at = start + done as u64;
        match write_piece(volume, ino, at, data.get(done..).unwrap_or_default(), how, caller).await {
            Ok(len) => done += len,
            // What follows may have its blocks already, and nobody will write it again.
            Err(error) if how.from_cache && (is_local(&error) || matches!(error, FsError::TooLarge)) => {
                failed.get_or_insert(error);
                let block = volume.block_size().bytes();
                done += block - usize::try_from(at % block as u64).unwrap_or(0);
            }
            // Whoever asks for the rest gets to hear it. Otherwise the whole operation might begin again.
            // The kernel would turn a short direct write into EIO.
            Err(error) if how.direct && done > 0 && is_local(&error) => {
                restore_size(volume, ino, dinode.size).await?;
                return Err(error);
            }
            Err(error) if done > 0 && is_local(&error) => break,
            Err(FsError::TooLarge | FsError::Corrupt { .. } | FsError::Stale) if done > 0 => break,
            Err(error) => return Err(error),
        }
    }
    volume.disk.meter.file_written(done);
    let size_bytes = if done > 0 { dinode.size.max(start + done as u64) } else { dinode.size };
    drop(guard);
    if let Some(error) = failed {
        return Err(error);
    }
    if is_synchronous(&dinode, how) {
        volume.journal.sync_inode(ino).await?;
    } else if how.direct {
        volume.journal.write_inode(ino).await?;
    } else {
        volume.journal.throttle(ino).await?;
    }
    let len = u32::try_from(if how.from_cache { given } else { done }).map_err(|_| FsError::TooLarge)?;
    Ok(Written { len, size_bytes })
}

/// A direct write beside those of peers or of this node. `None`: it needs the glock for itself.
async fn write_in_place(
    volume: &Volume,
    ino: InodeNo,
    (offset, data): (u64, &[u8]),
    how: WriteFlags,
    caller: Caller,
) -> Result<Option<Dinode>, FsError> {
    if !how.sync && volume.glocks.prefers_deferred(ino).await? {
        return Box::pin(deferred::write(volume, ino, offset, data)).await;
    }
    overwrite(volume, ino, offset, data, caller).await
}

/// Removes what a failed write has added beyond `size`. The glock has been held since that was the file's size.
async fn restore_size(volume: &Volume, ino: InodeNo, size: u64) -> Result<(), FsError> {
    let mut dinode = volume.dinode(ino).await?;
    if dinode.size <= size {
        return Ok(());
    }
    let mut stage = Stage::new(volume, ino);
    truncate::shrink(&mut stage, &mut dinode, size).await?;
    dinode.write_to(stage.edit(ino.addr(), BlockKind::DINODE).await?);
    stage.commit().await?;
    truncate::finish(volume, ino).await
}

/// Whether `error` concerns only some blocks of a write, so that others can succeed.
fn is_local(error: &FsError) -> bool {
    matches!(error, FsError::NoSpace | FsError::QuotaExceeded { .. }) || error.is_unreadable()
}

fn is_synchronous(dinode: &Dinode, how: WriteFlags) -> bool {
    how.sync || (dinode.flags & flags::SYNC != 0 && !mutant!(SynchronousFlagIgnored))
}

/// What of `data` lies in front of the file's end: no mapping makes a file longer (mmap(2)), and a page may come from before it was cut.
fn within(data: &[u8], start: u64, size: u64) -> &[u8] {
    let len = usize::try_from(size.saturating_sub(start)).unwrap_or(usize::MAX);
    data.get(..len).unwrap_or(data)
}

/// Writes as much of `data` as one transaction takes; where space is short, as little as one block.
async fn write_piece(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    data: &[u8],
    how: WriteFlags,
    caller: Caller,
) -> Result<usize, FsError> {
    let block_bytes = volume.block_size().bytes_u64();
    let touched = offset.saturating_add(data.len() as u64).div_ceil(block_bytes) - offset / block_bytes;
    let mut blocks = touched.min(content::WRITE_BLOCKS_MAX);
    let mut shortage = Shortage::new(volume);
    loop {
        // Up to the end of a block.
        let end = (offset / block_bytes).saturating_add(blocks).saturating_mul(block_bytes);
        let len = usize::try_from(end - offset).unwrap_or(usize::MAX).min(data.len());
        match try_write(volume, ino, offset, data.get(..len).unwrap_or_default(), how, caller).await {
            Ok(()) => return Ok(len),
            Err(error) => shortage.relieve(error, &mut blocks).await?,
        }
    }
}

async fn try_write(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    data: &[u8],
    how: WriteFlags,
    caller: Caller,
) -> Result<(), FsError> {
    let mut dinode = volume.dinode(ino).await?;
    // What comes from a cache is nobody's: whoever it was could have been refused.
    let mut stage = Stage::new(volume, ino);
    if !how.from_cache {
        stage = stage.on_behalf_of(caller);
    }
    content::write(&mut stage, &mut dinode, offset, data).await?;
    touch(&mut dinode, stage.time());
    if !how.from_cache {
        drop_privileges(&mut stage, &mut dinode, caller, how.drop_privileges).await?;
    }
    dinode.write_to(stage.edit(ino.addr(), BlockKind::DINODE).await?);
    stage.commit().await?;
    Ok(())
}

/// # Errors
/// `NoSuchRange`; errors of reading.
pub async fn seek(volume: &Volume, ino: InodeNo, offset: u64, target: SeekTarget) -> Result<u64, FsError> {
    let _guard = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // Direct writes fill holes under the shared glock, and the walk checks the tree against the block count.
    let _tree = volume.disk.ranges.lock(ino, DINODE, Access::Read).await;
    let dinode = volume.dinode(ino).await?;
    check_regular(&dinode)?;
    let hole = target == SeekTarget::Hole;
    content::seek(volume, &dinode, offset, hole).await?.ok_or(FsError::NoSuchRange)
}

/// Where the byte at `offset` of a file lies on the device, in bytes; `None`: nowhere, in the inode itself, or not for certain, as what is
/// journaled comes there later.
///
/// # Errors
/// `IsDirectory`, `Invalid` for what has no content; errors of reading.
pub async fn place(volume: &Volume, ino: InodeNo, offset: u64) -> Result<Option<u64>, FsError> {
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    check_regular(&dinode)?;
    if dinode.is_stuffed() || dinode.is_journaled() || offset >= dinode.size {
        return Ok(None);
    }
    let size = volume.block_size();
    let block = offset / size.bytes_u64();
    let extent = map::extent_at(&volume.blocks(ino), &dinode, block, block + 1).await?;
    Ok(extent.addr.map(|addr| (addr.0 << size.shift()) + offset % size.bytes_u64()))
}
