//! Implements read, write and seek on regular files, and the update of access times.

use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, served};
use crate::inode::ranges::RangeAccess;
use crate::inode::{beyond_eof, content, map, truncate};
use crate::ops::attrs::{check_changeable, check_privileges, drop_privileges};
use crate::ops::deferred;
use crate::ops::overwrite::{DINODE, overwrite};
use crate::ops::space_retry::SpaceRetry;
use crate::prefetch::data as prefetch;
use crate::stage::Stage;
use crate::types::read_data::ReadData;
use crate::types::{Caller, FileKind, InodeNo, SeekTarget, WriteFlags};
use crate::volume::atime::{Atime, AtimePolicy};
use crate::volume::{Volume, touch};

/// The age, in seconds, at which `relatime` always updates an access time.
const RELATIME_MAX_SECONDS: i64 = 24 * 60 * 60;

pub(super) fn check_regular(dinode: &Dinode) -> Result<(), FsError> {
    match dinode.kind {
        FileKind::Regular => Ok(()),
        FileKind::Directory => Err(FsError::IsDirectory),
        _ => Err(FsError::Invalid("not a regular file")),
    }
}

/// The kind of cache between a read and the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadKind {
    /// No cache, so the filesystem reads ahead.
    Uncached,
    /// A page cache with its own readahead.
    Cached,
    /// No cache, at the program's request: `O_DIRECT`.
    Direct,
}

/// # Errors
/// `IsDirectory`, `Invalid`; read errors.
pub(crate) async fn read(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    len: u32,
    kind: ReadKind,
    atime: Atime,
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
        prefetch::on_first_read(volume, ino).await;
    }
    if kind == ReadKind::Uncached {
        prefetch::on_stream_read(volume, &dinode, offset, len).await?;
    }
    let data = content::read(volume, &dinode, offset, len).await?;
    volume.disk.meter.file_read(data.len());
    drop(guard);
    if atime == Atime::Update {
        accessed(volume, &dinode).await?;
    }
    Ok(data)
}

/// What the page cache does with the data of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageUse {
    Read,
    /// It may dirty the pages without notice, so the node takes the glock exclusively.
    Change,
    /// As `Change`, and the read counts as an access.
    AccessAndChange,
}

/// As [`read`], for a page cache that keeps the data while this node holds the glock.
///
/// # Errors
/// As [`read`].
pub(crate) async fn read_pages(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    len: u32,
    page_use: PageUse,
) -> Result<ReadData, FsError> {
    let name = Name::inode(ino);
    let changes = page_use != PageUse::Read;
    let mut guard =
        if changes { volume.glocks.lock_for_node(name).await? } else { volume.glocks.lock(name, Mode::Shared).await? };
    guard.note_read(offset);
    let dinode = volume.dinode(ino).await?;
    check_regular(&dinode)?;
    if offset == 0 {
        prefetch::on_first_read(volume, ino).await;
    }
    let data = content::read(volume, &dinode, offset, len).await?;
    volume.disk.meter.file_read(data.len());
    volume.glocks.cache_pages(name, offset..offset.saturating_add(len.into()));
    // A demotion that invalidates the pages waits for this reply, so the read must not wait for a glock again. It can
    // therefore update the access time only if it holds the glock exclusively already.
    if page_use == PageUse::AccessAndChange
        && is_access_time_due(volume, &dinode)
        && let Some(_permit) = volume.gate.try_pass()
        && !volume.is_read_only()
    {
        store_access_time(volume, ino, &mut guard).await?;
    }
    Ok(data)
}

/// Updates the access time of `ino` as a read would. Returns whether an update was due.
///
/// # Errors
/// Read and journal errors.
pub(crate) async fn access(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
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
            // An update by the first reader on each node would take the glock from all peers. Unless this node already
            // holds the glock for a change, it updates only once a day.
            let is_cheap = !volume.glocks.is_shared() || volume.glocks.is_held_for_changes(Name::inode(dinode.ino));
            (is_cheap && (dinode.atime <= dinode.mtime || dinode.atime <= dinode.ctime))
                || is_access_time_old(volume, dinode)
        }
    }
}

/// Whether `relatime` would update the access time on any node.
pub(crate) fn is_access_time_old(volume: &Volume, dinode: &Dinode) -> bool {
    volume.env.now().sec.saturating_sub(dinode.atime.sec) >= RELATIME_MAX_SECONDS
}

/// Updates the access time after a read, if the mount's policy requires it. `dinode` is the inode's state at the read.
/// The caller does not hold its glock.
///
/// # Errors
/// Journal errors.
pub(crate) async fn accessed(volume: &Volume, dinode: &Dinode) -> Result<(), FsError> {
    if !is_access_time_due(volume, dinode) {
        return Ok(());
    }
    // A read does not wait for a thaw just to update the access time.
    let Some(_permit) = volume.gate.try_pass() else { return Ok(()) };
    if volume.is_read_only() {
        return Ok(());
    }
    // Takes the same locks as a direct overwrite, so that neither waits for the other's I/O.
    let mut guard = volume.glocks.lock_for_node(Name::inode(dinode.ino)).await?;
    guard.yield_to_peers();
    store_access_time(volume, dinode.ino, &mut guard).await
}

/// Sets the access time to the present. `guard` comes from `lock_for_node`.
async fn store_access_time(volume: &Volume, ino: InodeNo, guard: &mut GlockGuard<'_>) -> Result<(), FsError> {
    let _times = volume.ranges.lock(ino, DINODE, RangeAccess::Write).await;
    guard.note_change();
    let mut dinode = volume.dinode(ino).await?;
    let mut stage = Stage::new(volume, dinode.ino);
    dinode.atime = stage.time();
    stage.write_dinode(&dinode).await?;
    match stage.commit().await {
        // A read does not fail because the access time cannot be stored.
        Ok(_) | Err(FsError::NoSpace) => Ok(()),
        Err(error) => Err(error),
    }
}

/// What all steps of a write have in common.
#[derive(Debug, Clone, Copy)]
pub struct WriteRequest {
    pub ino: InodeNo,
    pub flags: WriteFlags,
    pub caller: Caller,
    /// The page cache has the data already, and keeps it while this node holds the glock.
    pub is_cached: bool,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// How many bytes were written.
    pub len: u32,
    /// The file's size after the write, in bytes.
    pub size_bytes: u64,
}

/// Writes `data` at `offset`. The write is short if, after some progress, space or a quota runs out, a block is
/// unreadable or corrupt, or the file reaches its maximum size. Writeback from the page cache is never short, because
/// the kernel treats all of it as written unless it gets an error. A direct write that lacks space or meets an
/// unreadable block fails instead, and leaves the size unchanged.
///
/// # Errors
/// `NoSpace` or `QuotaExceeded` if no byte could be written, `TooLarge`, `NotPermitted`, `ReadOnly`; read and journal
/// errors.
pub(crate) async fn write(
    volume: &Volume,
    request: WriteRequest,
    offset: u64,
    data: &[u8],
) -> Result<Written, FsError> {
    let WriteRequest { ino, flags: how, caller, is_cached } = request;
    volume.check_writable()?;
    if how.direct
        && !(how.append || how.from_cache || is_cached)
        && let Some(dinode) = write_in_place(volume, request, offset, data).await?
    {
        volume.disk.meter.file_written(data.len());
        if is_synchronous(&dinode, how) {
            volume.journal.sync_inode(ino).await?;
        }
        return Ok(Written { len: u32::try_from(data.len()).map_err(|_| FsError::TooLarge)?, size_bytes: dinode.size });
    }
    let (guard, dinode) = if is_cached || how.from_cache {
        truncate::lock_finished(volume, ino).await?
    } else {
        lock_for_write(volume, ino, (!how.append).then_some(offset), data.len()).await?
    };
    check_regular(&dinode)?;
    if is_cached {
        volume.glocks.cache_pages(Name::inode(ino), offset..offset.saturating_add(data.len() as u64));
    }
    // As on ext4, the immutable flag also stops descriptors that were opened earlier. Writeback comes too late to be
    // refused.
    if dinode.flags & flags::IMMUTABLE != 0 && !how.from_cache {
        check_changeable(&dinode)?;
    }
    if !how.from_cache {
        check_privileges(&dinode, caller, how.drop_privileges)?;
    }

    let start = if how.append { dinode.size } else { offset };
    // A process that opened the file with `O_APPEND` may have mapped it, or cleared that flag.
    if dinode.flags & flags::APPENDONLY != 0 && start < dinode.size {
        return Err(FsError::NotPermitted("the file is append-only"));
    }
    if start > i64::MAX.unsigned_abs() {
        return Err(FsError::TooLarge);
    }
    let is_served = served::is_serving();
    if is_served {
        Box::pin(check_shippable(volume, &dinode, start, data.len())).await?;
    } else if how.append {
        volume.glocks.prepare_resize(guard.name(), start, start.saturating_add(data.len() as u64)).await?;
    }
    let given = data.len();
    let data = if how.from_cache { before_eof(data, start, dinode.size) } else { data };
    beyond_eof::clear(volume, &dinode, start).await?;
    if !how.direct {
        // The prefetch may need indirect blocks that the write does not, and the write meets its own errors.
        prefetch::before_write(volume, &dinode, start..start.saturating_add(data.len() as u64)).await.ok();
    }
    let mut done = 0;
    let mut failed = None;
    while done < data.len() {
        let at = start + done as u64;
        match write_step(volume, request, at, data.get(done..).unwrap_or_default()).await {
            Ok(len) => done += len,
            // Writeback continues with the next block, which may already be allocated. The kernel will not send the
            // data again.
            Err(error) if how.from_cache && (is_block_specific(&error) || matches!(error, FsError::TooLarge)) => {
                failed.get_or_insert(error);
                let block = volume.block_size().bytes();
                done += block - usize::try_from(at % block as u64).unwrap_or(0);
            }
            // Writeback cannot be short. It may restart, because it writes the same data to the same offsets.
            Err(error) if how.from_cache => return Err(error),
            // The kernel would turn a short direct write into EIO. Other writes become short, and the call for the rest
            // reports the error: returning it here might restart the whole operation.
            Err(error) if how.direct && done > 0 && is_block_specific(&error) => {
                restore_size(volume, ino, dinode.size).await?;
                return Err(error);
            }
            Err(error) if done > 0 && is_block_specific(&error) => break,
            Err(FsError::TooLarge | FsError::Corrupt { .. } | FsError::Stale) if done > 0 => break,
            Err(error) => return Err(error),
        }
    }
    volume.disk.meter.file_written(if is_served { 0 } else { done });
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

/// As [`truncate::lock_finished`]. A write that only adds data does not wait for the commit of a peer's write: it shows
/// nothing of that one, and cannot become durable without it. An append has no offset.
async fn lock_for_write(
    volume: &Volume,
    ino: InodeNo,
    offset: Option<u64>,
    len: usize,
) -> Result<(GlockGuard<'_>, Dinode), FsError> {
    volume.note_change(ino);
    let guard = volume.glocks.lock_uncommitted(Name::inode(ino), Mode::Exclusive).await?;
    let dinode = volume.dinode(ino).await?;
    // `overwrites` needs a regular file.
    check_regular(&dinode)?;
    if dinode.flags & flags::TRUNC_IN_PROG != 0 {
        drop(guard);
        return Box::pin(truncate::lock_finished(volume, ino)).await;
    }
    if guard.awaits_served_commit() && Box::pin(overwrites(volume, &dinode, offset.unwrap_or(dinode.size), len)).await?
    {
        volume.glocks.await_served_commit(&guard, u64::MAX).await?;
    }
    Ok((guard, dinode))
}

/// Whether a write does more than to extend the file or to fill a hole.
async fn overwrites(volume: &Volume, dinode: &Dinode, start: u64, len: usize) -> Result<bool, FsError> {
    if start >= dinode.size || dinode.is_stuffed() {
        return Ok(start < dinode.size);
    }
    let block_bytes = volume.block_size().bytes_u64();
    let (first, end) = (start / block_bytes, start.saturating_add(len as u64).min(dinode.size).div_ceil(block_bytes));
    let extents = map::extents(&volume.blocks(dinode.ino), dinode, first, end - first).await?;
    Ok(extents.iter().any(|extent| extent.addr.is_some()))
}

/// Checks that a peer's write needs none of its process's credentials, and that it only extends the file or fills a
/// hole. Overwritten data could reach the disk without the receipt, and would then be written twice.
async fn check_shippable(volume: &Volume, dinode: &Dinode, start: u64, len: usize) -> Result<(), FsError> {
    if dinode.permissions & 0o6000 != 0 || overwrites(volume, dinode, start, len).await? {
        return Err(FsError::Unsupported("this write for a peer"));
    }
    Ok(())
}

/// Does a direct write concurrently with those of peers or of this node. Returns `None` if it must be the glock's only
/// holder.
async fn write_in_place(volume: &Volume, write: WriteRequest, at: u64, data: &[u8]) -> Result<Option<Dinode>, FsError> {
    if !write.flags.sync && volume.glocks.prefers_deferred(write.ino).await? {
        return Box::pin(deferred::write(volume, write.ino, at, data)).await;
    }
    overwrite(volume, write.ino, at, data, write.caller).await
}

/// Removes the data that a failed write has added beyond `size`. The glock has been held since that was the file's
/// size.
async fn restore_size(volume: &Volume, ino: InodeNo, size: u64) -> Result<(), FsError> {
    let mut dinode = volume.dinode(ino).await?;
    if dinode.size <= size {
        return Ok(());
    }
    let mut stage = Stage::new(volume, ino);
    truncate::shrink(&mut stage, &mut dinode, size).await?;
    stage.write_dinode(&dinode).await?;
    stage.commit().await?;
    truncate::finish(volume, ino).await
}

/// Whether `error` concerns only some blocks of a write, so that others can succeed.
fn is_block_specific(error: &FsError) -> bool {
    matches!(error, FsError::NoSpace | FsError::QuotaExceeded { .. }) || error.is_unreadable()
}

fn is_synchronous(dinode: &Dinode, how: WriteFlags) -> bool {
    how.sync || (dinode.flags & flags::SYNC != 0 && !mutant!(SynchronousFlagIgnored))
}

/// The part of `data` that lies before EOF. A mapping never extends a file (mmap(2)), and a page may predate a
/// truncation.
fn before_eof(data: &[u8], start: u64, size: u64) -> &[u8] {
    let len = usize::try_from(size.saturating_sub(start)).unwrap_or(usize::MAX);
    data.get(..len).unwrap_or(data)
}

/// Writes as much of `data` as fits one transaction, or as little as one block if space is short. Returns the number of
/// bytes written.
async fn write_step(volume: &Volume, request: WriteRequest, offset: u64, data: &[u8]) -> Result<usize, FsError> {
    let block_bytes = volume.block_size().bytes_u64();
    let touched = offset.saturating_add(data.len() as u64).div_ceil(block_bytes) - offset / block_bytes;
    let mut blocks = touched.min(content::WRITE_BLOCKS_MAX);
    let mut retry = SpaceRetry::new(volume);
    loop {
        // Each attempt ends at a block boundary.
        let end = (offset / block_bytes).saturating_add(blocks).saturating_mul(block_bytes);
        let len = usize::try_from(end - offset).unwrap_or(usize::MAX).min(data.len());
        match try_write(volume, request, offset, data.get(..len).unwrap_or_default()).await {
            Ok(()) => return Ok(len),
            Err(error) => retry.prepare(error, &mut blocks).await?,
        }
    }
}

async fn try_write(volume: &Volume, request: WriteRequest, offset: u64, data: &[u8]) -> Result<(), FsError> {
    let WriteRequest { ino, flags: how, caller, .. } = request;
    let mut dinode = volume.dinode(ino).await?;
    // Writeback does not identify the writer, so the quota limits always apply.
    let mut stage = Stage::new(volume, ino);
    if !how.from_cache {
        stage = stage.on_behalf_of(caller);
    }
    content::write(&mut stage, &mut dinode, offset, data).await?;
    touch(&mut dinode, stage.time());
    if !how.from_cache {
        drop_privileges(&mut stage, &mut dinode, caller, how.drop_privileges).await?;
    }
    stage.write_dinode(&dinode).await?;
    stage.completing(None).commit().await?;
    Ok(())
}

/// # Errors
/// `NoSuchRange`; read errors.
pub(crate) async fn seek(volume: &Volume, ino: InodeNo, offset: u64, target: SeekTarget) -> Result<u64, FsError> {
    let _guard = volume.glocks.lock(Name::inode(ino), Mode::Shared).await?;
    // This node's direct writes fill holes concurrently with a shared holder, and the seek checks the tree against the
    // block count.
    let _tree = volume.ranges.lock(ino, DINODE, RangeAccess::Read).await;
    let dinode = volume.dinode(ino).await?;
    check_regular(&dinode)?;
    let hole = target == SeekTarget::Hole;
    content::seek(volume, &dinode, offset, hole).await?.ok_or(FsError::NoSuchRange)
}

/// The byte offset on the device of the byte at `offset` of a file. Returns `None` for a hole and beyond EOF. Unless
/// `is_report`, it also does so for a stuffed file and for journaled data, which reach their blocks only later.
///
/// # Errors
/// `IsDirectory`, `Invalid` for anything but a regular file; read errors.
pub(crate) async fn device_offset(
    volume: &Volume,
    ino: InodeNo,
    offset: u64,
    is_report: bool,
) -> Result<Option<u64>, FsError> {
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    check_regular(&dinode)?;
    if (dinode.is_stuffed() || dinode.is_journaled()) && !is_report || offset >= dinode.size {
        return Ok(None);
    }
    let size = volume.block_size();
    if dinode.is_stuffed() {
        return Ok(Some((ino.addr().0 << size.shift()) + crate::format::dinode::HEADER_BYTES as u64 + offset));
    }
    let block = offset / size.bytes_u64();
    let extent = map::extent_at(&volume.blocks(ino), &dinode, block, block + 1).await?;
    Ok(extent.addr.map(|addr| (addr.0 << size.shift()) + offset % size.bytes_u64()))
}
