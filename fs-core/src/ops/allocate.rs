//! Implements fallocate(2): preallocates, zeroes or punches a range of a file.

use std::ops::Range;

use crate::disk::blocks::Blocks;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::GlockGuard;
use crate::glock::interrupt::{InterruptibleSteps, yield_now};
use crate::glock::service::Mode;
use crate::inode::allocate::{self, Zeroing};
use crate::inode::{beyond_eof, content, map, punch, truncate};
use crate::mount::counts;
use crate::ops::attrs::{check_changeable, check_privileges, drop_privileges};
use crate::ops::data::check_regular;
use crate::ops::space_retry::SpaceRetry;
use crate::quota::{self, Quota, QuotaId, directory};
use crate::stage::Stage;
use crate::types::{Allocation, Caller, InodeNo};
use crate::volume::{Volume, touch};

/// The most extents that one step allocates. Zeroing each takes a request to the disk, while other users of the file
/// wait, and so does a listing of its directory.
const NEW_EXTENTS_MAX: usize = 16;
/// The largest range whose zeroes are cached. Transferring more takes longer than the request that the call saves.
const CACHED_BYTES_MAX: u64 = 1 << 20;

/// The outcome of staging a step.
enum Staged {
    /// The offset at which to continue, or `None` when the range is done.
    Until(Option<u64>),
    /// The free space is too fragmented. The step must be staged again, with at most this many blocks.
    Fragmented { blocks_max: u64 },
}

/// Returns whether a long operation should continue; false once its caller has been interrupted.
pub(crate) type ShouldContinue<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// Applies `how` to the byte range `range` in steps, between which other operations may use the file. After an error
/// the range is partly done: each byte and the size have either their old or their new value.
///
/// # Errors
/// `NoSpace`, before any change if the volume has too little free space in total; `QuotaExceeded`, `TooLarge`,
/// `NotPermitted`, `ReadOnly`, `IsDirectory`, `Invalid`; `Interrupted`; read and journal errors.
pub(crate) async fn fallocate(
    volume: &Volume,
    ino: InodeNo,
    range: Range<u64>,
    how: Allocation,
    caller: Caller,
    should_continue: ShouldContinue<'_>,
) -> Result<(), FsError> {
    volume.check_writable()?;
    if range.is_empty() {
        return Err(FsError::Invalid("empty range"));
    }
    if range.end > i64::MAX.unsigned_abs() {
        return Err(FsError::TooLarge);
    }
    let mut retry = SpaceRetry::new(volume);
    while let Some(error) = predict_space_error(volume, ino, &range, how, retry.unpublished_blocks()).await? {
        let _permit = volume.gate.pass().await?;
        volume.check_writable()?;
        // This node or a peer may have just removed a file.
        retry.prepare(error, &mut 1).await?;
        counts::refresh_with_timeout(volume).await?;
    }
    drop(retry);
    if let Allocation::Allocate { keep_size: false } | Allocation::Zero { keep_size: false } = how {
        // Once is enough: only a crash leaves data beyond EOF.
        let _permit = volume.gate.pass().await?;
        volume.check_writable()?;
        let (_guard, dinode) = lock_to_change(volume, ino).await?;
        beyond_eof::clear(volume, &dinode, range.end).await?;
    }
    let is_small = range.end - range.start <= CACHED_BYTES_MAX;
    let zeroing = if is_small { Zeroing::Cached } else { Zeroing::OnDevice };
    let mut at = Some(range.start);
    let steps = InterruptibleSteps::begin();
    while let Some(start) = at {
        if !should_continue() {
            return Err(FsError::Interrupted);
        }
        at = step(volume, ino, start..range.end, (how, zeroing), caller).await?;
        volume.journal.throttle(ino).await?;
        if at.is_some() {
            steps.done();
            yield_now().await;
        }
    }
    let (guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    drop(guard);
    volume.sync_if_synchronous(&dinode).await
}

/// Returns the error to report if the range does not fit the free space or the directory quota. The call can thus fail
/// before it has filled the volume.
async fn predict_space_error(
    volume: &Volume,
    ino: InodeNo,
    range: &Range<u64>,
    how: Allocation,
    unpublished_blocks: u64,
) -> Result<Option<FsError>, FsError> {
    if how == Allocation::Punch {
        return Ok(None);
    }
    let (_guard, dinode) = volume.lock_inode(ino, Mode::Shared).await?;
    check(&dinode, how)?;
    let block_bytes = volume.block_size().bytes_u64();
    let free = u64::try_from(volume.counts().free).unwrap_or(0).saturating_add(unpublished_blocks);
    // The tree of a consistent file takes one step for each lowest array, and one for each hole between arrays.
    let steps_max = dinode.blocks.min(volume.rgrps.blocks_total()).saturating_mul(2).saturating_add(2);
    let first = range.start / block_bytes;
    let end = range.end.div_ceil(block_bytes);
    if fits_dinode(volume, &dinode, range) {
        return Ok(None);
    }
    let missing = map::missing_blocks(&volume.blocks(dinode.ino), &dinode, first, end, free, steps_max).await?;
    if let Some((_, id)) = directory::tag_of(volume, ino).await?.account() {
        let Quota { id, limit_blocks, used_blocks, .. } = quota::account(volume, QuotaId::group(id), false).await?;
        if limit_blocks != 0 && missing > limit_blocks.saturating_sub(used_blocks) {
            return Ok(Some(FsError::QuotaExceeded { id }));
        }
    }
    Ok((missing > free).then_some(FsError::NoSpace))
}

fn check(dinode: &Dinode, how: Allocation) -> Result<(), FsError> {
    check_regular(dinode)?;
    // Preallocation changes no data, so an append-only file allows it.
    if !matches!(how, Allocation::Allocate { .. }) || dinode.flags & flags::IMMUTABLE != 0 {
        check_changeable(dinode)?;
    }
    Ok(())
}

fn fits_dinode(volume: &Volume, dinode: &Dinode, range: &Range<u64>) -> bool {
    dinode.is_stuffed() && range.end <= volume.block_size().stuffed_bytes_max() as u64
}

/// Locks a regular file exclusively, and finishes an interrupted truncation.
///
/// # Errors
/// `Corrupt`; device errors.
pub(super) async fn lock_to_change(volume: &Volume, ino: InodeNo) -> Result<(GlockGuard<'_>, Dinode), FsError> {
    let (guard, dinode) = truncate::lock_finished(volume, ino).await?;
    check_regular(&dinode)?;

    Ok((guard, dinode))
}

/// Does one transaction. Returns the offset at which to continue, or `None` when the range is done.
async fn step(
    volume: &Volume,
    ino: InodeNo,
    range: Range<u64>,
    (how, zeroing): (Allocation, Zeroing),
    caller: Caller,
) -> Result<Option<u64>, FsError> {
    // Each step passes the freeze barrier separately, so that a freeze waits for only one.
    let _permit = volume.gate.pass().await?;
    volume.check_writable()?;
    let (_guard, dinode) = lock_to_change(volume, ino).await?;
    check(&dinode, how)?;
    check_privileges(&dinode, caller, false)?;
    let mut blocks = crate::mutants::step_blocks(allocate::blocks_max(&dinode));
    let mut retry = SpaceRetry::new(volume);
    loop {
        let mut dinode = dinode.clone();
        let mut stage = Stage::new(volume, ino).on_behalf_of(caller);
        let changed = match how {
            Allocation::Allocate { keep_size } | Allocation::Zero { keep_size } => {
                let zero = matches!(how, Allocation::Zero { .. });
                fill(&mut stage, &mut dinode, &range, (blocks, zeroing), zero, keep_size).await
            }
            Allocation::Punch => punch(&mut stage, &mut dinode, &range).await.map(Staged::Until),
        };
        let done = match changed {
            Ok(Staged::Fragmented { blocks_max }) => {
                blocks = blocks_max;
                continue;
            }
            Ok(Staged::Until(next)) => {
                #[cfg(debug_assertions)]
                if mutant!(PunchNotRevoked) && how == Allocation::Punch {
                    stage.clear_revokes();
                }
                touch(&mut dinode, stage.time());
                drop_privileges(&mut stage, &mut dinode, caller, false).await?;
                stage.write_dinode(&dinode).await?;
                stage.commit().await.map(|_| next)
            }
            Err(error) => {
                drop(stage);
                Err(error)
            }
        };
        match done {
            Ok(next) => return Ok(next),
            Err(error) => retry.prepare(error, &mut blocks).await?,
        }
    }
}

/// Allocates the beginning of `range`, at most `blocks_max` blocks. With `zero`, it also zeroes the content.
async fn fill(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    range: &Range<u64>,
    (blocks_max, zeroing): (u64, Zeroing),
    zero: bool,
    keep_size: bool,
) -> Result<Staged, FsError> {
    if fits_dinode(stage.volume(), dinode, range) {
        if zero {
            content::zero_in_block(stage, dinode, range.start, range.end, false).await?;
        }
        extend(stage, dinode, range.end, keep_size).await?;
        return Ok(Staged::Until(None));
    }
    if dinode.is_stuffed() {
        map::unstuff(stage, dinode).await?;
    }
    let block_bytes = stage.block_size().bytes_u64();
    let mut first = range.start / block_bytes;
    let end = range.end.div_ceil(block_bytes);
    if zero {
        zero_edges(stage, dinode, range, 0).await?;
    } else {
        first = allocate::first_missing(&*stage, dinode, first, end).await?;
    }
    let stop = end.min(first.saturating_add(blocks_max));
    let parts = if zero {
        let whole = range.start.div_ceil(block_bytes)..range.end / block_bytes;
        // `zero_edges` has handled the partial blocks, which only need to be allocated.
        vec![
            (first, stop.min(whole.start), false),
            (first.max(whole.start), stop.min(whole.end), true),
            (first.max(whole.end).max(whole.start), stop, false),
        ]
    } else {
        vec![(first, stop, false)]
    };
    for (from, to, overwrite) in parts.into_iter().filter(|(from, to, _)| from < to) {
        let extents = map::map_for_write(stage, dinode, from, to - from).await?;
        if let Some(excess) = extents.iter().filter(|extent| extent.fresh).nth(NEW_EXTENTS_MAX) {
            return Ok(Staged::Fragmented { blocks_max: excess.first - first });
        }
        allocate::zero(stage, dinode, extents, overwrite, zeroing).await?;
    }
    if stop < end {
        return Ok(Staged::Until(Some(stop * block_bytes)));
    }
    extend(stage, dinode, range.end, keep_size).await?;
    Ok(Staged::Until(None))
}

async fn extend(stage: &mut Stage<'_>, dinode: &mut Dinode, size: u64, keep_size: bool) -> Result<(), FsError> {
    if keep_size || size <= dinode.size { Ok(()) } else { truncate::extend(stage, dinode, size).await }
}

/// Zeroes the parts of `range` that cover a block only partly: at its start, and at its end unless that block lies
/// before logical block `end`.
async fn zero_edges(stage: &mut Stage<'_>, dinode: &Dinode, range: &Range<u64>, end: u64) -> Result<(), FsError> {
    let block_bytes = stage.block_size().bytes_u64();
    let head_end = range.start.div_ceil(block_bytes).saturating_mul(block_bytes).min(range.end);
    if range.start < head_end {
        content::zero_in_block(stage, dinode, range.start, head_end, false).await?;
    }
    let tail_start = range.end - range.end % block_bytes;
    if head_end <= tail_start && tail_start < range.end && tail_start / block_bytes >= end {
        content::zero_in_block(stage, dinode, tail_start, range.end, false).await?;
    }
    Ok(())
}

/// Punches a hole at the beginning of `range`. Returns the offset at which to continue.
///
/// # Errors
/// `Corrupt`; read errors.
pub(super) async fn punch(
    stage: &mut Stage<'_>,
    dinode: &mut Dinode,
    range: &Range<u64>,
) -> Result<Option<u64>, FsError> {
    let block_bytes = stage.block_size().bytes_u64();
    if dinode.is_stuffed() {
        content::zero_in_block(stage, dinode, range.start, range.end.min(dinode.size), false).await?;
        return Ok(None);
    }
    let first = range.start.div_ceil(block_bytes);
    let mut end = range.end / block_bytes;
    if range.end >= dinode.size {
        // The rest of the last block is beyond EOF, so the whole block can be freed.
        end = end.max(dinode.size.div_ceil(block_bytes));
    }
    // In ascending order, so that nothing has changed after the returned offset.
    let head_end = first.saturating_mul(block_bytes).min(range.end);
    zero_edges(stage, dinode, &(range.start..head_end), end).await?;
    let next = punch::punch_step(stage, dinode, first, end).await?;
    if next.is_none() {
        zero_edges(stage, dinode, &(head_end..range.end), end).await?;
    }
    Ok(next.map(|block| block.saturating_mul(block_bytes)))
}
