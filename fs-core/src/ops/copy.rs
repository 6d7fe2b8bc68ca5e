//! Implements copy_file_range(2): copies between files without passing the data through the caller.

use crate::disk::blocks::Blocks;
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::glock::GlockGuard;
use crate::glock::service::Mode;
use crate::inode::{beyond_eof, content, map, truncate};
use crate::ops::allocate::{self, ShouldContinue};
use crate::ops::attrs::{check_changeable, drop_privileges};
use crate::ops::data::{accessed, check_regular};
use crate::ops::space_retry::SpaceRetry;
use crate::stage::Stage;
use crate::types::{Caller, InodeNo};
use crate::volume::{Volume, touch};

/// The most bytes that one call copies, not counting holes. It then returns a short count, as any call may, so that
/// other users of the two files do not wait long.
const COPY_BYTES_MAX: u64 = 16 << 20;
/// The most steps of one call. A file may consist of many small holes.
const STEPS_MAX: usize = 4096;

/// A position in a file.
#[derive(Debug, Clone, Copy)]
pub struct FilePosition {
    /// The file.
    pub ino: InodeNo,
    /// The offset in bytes.
    pub offset: u64,
}

/// Copies up to `len` bytes and returns their number. The copy is short if the source ends or if it would take long.
/// Holes stay holes where they cover whole blocks of the target. Other operations may use the files between two steps.
///
/// # Errors
/// `Invalid` for overlapping ranges of one file; `NoSpace`, `QuotaExceeded`, `TooLarge`, `NotPermitted`, `ReadOnly`,
/// `IsDirectory`; read and journal errors. Once bytes have been copied, `NoSpace`, `QuotaExceeded`, `TooLarge` and
/// `NotPermitted` make the copy short instead.
pub(crate) async fn copy(
    volume: &Volume,
    source: FilePosition,
    target: FilePosition,
    len: u64,
    caller: Caller,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, FsError> {
    volume.check_writable()?;
    // Checks the types with one glock at a time. Holding both is safe only if neither is a directory, which precedes
    // its files in the lock order.
    let source_size = regular_size(volume, source.ino).await?;
    regular_size(volume, target.ino).await?;
    let len = len.min(source_size.saturating_sub(source.offset));
    let mut done = 0;
    let mut copied = 0;
    for _ in 0..STEPS_MAX {
        if done == len || copied >= COPY_BYTES_MAX || (done > 0 && !should_continue()) {
            break;
        }
        let at = |position: FilePosition| {
            let offset = position.offset.checked_add(done).ok_or(FsError::TooLarge)?;
            Ok::<_, FsError>(FilePosition { offset, ..position })
        };
        match step(volume, at(source)?, at(target)?, len - done, caller).await {
            Ok(CopyProgress { done: 0, .. }) => break,
            Ok(step) => {
                volume.journal.throttle(target.ino).await?;
                done += step.done;
                copied += if step.hole { 0 } else { step.done };
            }
            // The call for the rest will report the error.
            Err(FsError::NoSpace | FsError::QuotaExceeded { .. } | FsError::TooLarge | FsError::NotPermitted(_))
                if done > 0 =>
            {
                break;
            }
            Err(error) => return Err(error),
        }
    }
    let (guard, dinode) = volume.lock_inode(source.ino, Mode::Shared).await?;
    drop(guard);
    accessed(volume, &dinode).await?;
    let (guard, dinode) = volume.lock_inode(target.ino, Mode::Shared).await?;
    drop(guard);
    volume.sync_if_synchronous(&dinode).await?;
    Ok(done)
}

async fn regular_size(volume: &Volume, ino: InodeNo) -> Result<u64, FsError> {
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    check_regular(&dinode)?;
    Ok(dinode.size)
}

/// Both files, locked in the order of their inode numbers, or once if they are the same.
struct LockedFiles<'v> {
    _guards: Vec<GlockGuard<'v>>,
    source: Dinode,
    target: Dinode,
}

async fn lock(volume: &Volume, source: InodeNo, target: InodeNo) -> Result<LockedFiles<'_>, FsError> {
    if source == target {
        let (guard, dinode) = allocate::lock_to_change(volume, target).await?;
        return Ok(LockedFiles { _guards: vec![guard], source: dinode.clone(), target: dinode });
    }
    let lock_source = async || {
        let (guard, dinode) = volume.lock_inode(source, Mode::Shared).await?;
        check_regular(&dinode)?;
        Ok::<_, FsError>((guard, dinode))
    };
    if source < target {
        let (guard, source) = lock_source().await?;
        let (other, target) = allocate::lock_to_change(volume, target).await?;
        Ok(LockedFiles { _guards: vec![guard, other], source, target })
    } else {
        let (other, target) = allocate::lock_to_change(volume, target).await?;
        let (guard, source) = lock_source().await?;
        Ok(LockedFiles { _guards: vec![guard, other], source, target })
    }
}

/// The result of one transaction.
struct CopyProgress {
    /// The bytes copied; 0 at the end of the source.
    done: u64,
    /// They are a hole.
    hole: bool,
}

async fn step(
    volume: &Volume,
    from: FilePosition,
    to: FilePosition,
    len: u64,
    caller: Caller,
) -> Result<CopyProgress, FsError> {
    let LockedFiles { _guards, source, target } = lock(volume, from.ino, to.ino).await?;
    check_changeable(&target)?;
    let len = len.min(source.size.saturating_sub(from.offset));
    if len == 0 {
        return Ok(CopyProgress { done: 0, hole: true });
    }
    if from.ino == to.ino && from.offset.abs_diff(to.offset) < len {
        return Err(FsError::Invalid("source and destination ranges overlap"));
    }
    if to.offset.checked_add(len).is_none_or(|end| end > i64::MAX.unsigned_abs()) {
        return Err(FsError::TooLarge);
    }
    beyond_eof::clear(volume, &target, to.offset).await?;
    let mut blocks = content::WRITE_BLOCKS_MAX;
    let mut retry = SpaceRetry::new(volume);
    loop {
        let mut dinode = target.clone();
        let mut stage = Stage::new(volume, to.ino).on_behalf_of(caller);
        let done = match transfer(&mut stage, &source, from.offset, &mut dinode, to.offset, len, blocks).await {
            Ok(step) => {
                touch(&mut dinode, stage.time());
                drop_privileges(&mut stage, &mut dinode, caller, false).await?;
                stage.write_dinode(&dinode).await?;
                stage.commit().await.map(|_| step)
            }
            Err(error) => {
                drop(stage);
                Err(error)
            }
        };
        match done {
            Ok(step) => return Ok(step),
            Err(error) => retry.prepare(error, &mut blocks).await?,
        }
    }
}

/// Copies the beginning of `len` bytes into the staged transaction: data up to the next hole, or a hole up to the next
/// data.
async fn transfer(
    stage: &mut Stage<'_>,
    source: &Dinode,
    from: u64,
    target: &mut Dinode,
    to: u64,
    len: u64,
    blocks_max: u64,
) -> Result<CopyProgress, FsError> {
    let volume = stage.volume();
    let block_bytes = stage.block_size().bytes_u64();
    let mut data_len = len;
    if !source.is_stuffed() {
        let first = from / block_bytes;
        let end = (from + len).div_ceil(block_bytes);
        let extent = map::extent_at(&volume.blocks(source.ino), source, first, end).await?;
        let bytes_to = |block: u64| block.saturating_mul(block_bytes).saturating_sub(from).min(len);
        if extent.addr.is_none() {
            let hole = bytes_to(extent.first.saturating_add(extent.count));
            let done = copy_hole(stage, target, to, hole).await?;
            return Ok(CopyProgress { done, hole: true });
        }
        let window = map::extents(&volume.blocks(source.ino), source, first, (end - first).min(blocks_max)).await?;
        let data = window.iter().take_while(|extent| extent.addr.is_some()).last();
        data_len = data.map_or(0, |extent| bytes_to(extent.first.saturating_add(extent.count)));
    }
    let data = content::read(volume, source, from, u32::try_from(data_len).unwrap_or(u32::MAX)).await?;
    content::write(stage, target, to, &data).await?;
    #[cfg(debug_assertions)]
    if mutant!(CopyNotOrdered) {
        stage.clear_ordered();
    }
    Ok(CopyProgress { done: data.len() as u64, hole: false })
}

/// Punches a hole of `len` bytes in the target, or as much of it as fits one transaction. Partial blocks are zeroed.
/// Returns the number of bytes done.
async fn copy_hole(stage: &mut Stage<'_>, target: &mut Dinode, to: u64, len: u64) -> Result<u64, FsError> {
    let mut done = len;
    // This precedes the extension, because a transaction cannot free a block that it has allocated.
    if let Some(next) = allocate::punch(stage, target, &(to..to + len)).await? {
        done = next.saturating_sub(to).min(len);
    }
    if to + done > target.size {
        truncate::extend(stage, target, to + done).await?;
    }
    Ok(done)
}
