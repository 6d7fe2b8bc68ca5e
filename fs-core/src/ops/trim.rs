//! Implements FITRIM: discards the free blocks of the volume.

use std::ops::Range;

use crate::error::FsError;
use crate::format::rgrp::RgrpLocation;
use crate::glock::interrupt::{InterruptibleSteps, unless_interrupted};
use crate::ops::allocate::ShouldContinue;
use crate::stage::Stage;
use crate::types::Capabilities;
use crate::volume::freeze_barrier::ChangePermit;
use crate::volume::{Volume, groups};

/// The approximate size of a batch, whose blocks are unavailable during their discard. It is small enough that
/// concurrent allocations find other blocks.
const BATCH_BLOCKS: u32 = 16_384;

/// Discards the free ranges of at least `min_bytes` within `range`, both in bytes of the device. Returns the number of
/// bytes discarded. It skips a resource group in which no block was freed since it was last trimmed.
///
/// # Errors
/// `NotPermitted` without the capability, `Unsupported` if the device does not support discard, `Invalid` for a range
/// that starts beyond the device's end or is shorter than one block, `DiscardFailed`, `ReadOnly`, `Interrupted`; read
/// and journal errors.
pub(crate) async fn trim(
    volume: &Volume,
    range: Range<u64>,
    min_bytes: u64,
    capabilities: Capabilities,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, FsError> {
    if !capabilities.system {
        return Err(FsError::NotPermitted("trim requires CAP_SYS_ADMIN"));
    }
    volume.check_writable()?;
    let geometry = volume.disk.device().geometry();
    if !geometry.discards {
        return Err(FsError::Unsupported("the device does not support discard"));
    }
    if range.start >= geometry.size_bytes {
        return Err(FsError::Invalid("the trim range starts beyond the end of the device"));
    }
    let block_bytes = volume.block_size().bytes_u64();
    if range.end.saturating_sub(range.start) < block_bytes {
        return Err(FsError::Invalid("the trim range is shorter than one filesystem block"));
    }
    let blocks = range.start.div_ceil(block_bytes)..range.end / block_bytes;
    let Ok(min) = u32::try_from(min_bytes.div_ceil(block_bytes).max(1)) else { return Ok(0) };
    {
        let _permit = pass(volume).await?;
        // Commits pending frees, which the trim would otherwise skip because a crash could undo them.
        volume.reclaim().await?;
    }
    let mut trimmed = 0;
    groups::refresh(volume).await?;
    for number in 0..volume.rgrps.count() {
        let Some(location) = volume.rgrps.location(number) else { break };
        let part = location.data0.0.max(blocks.start)..location.end().0.min(blocks.end);
        if part.is_empty() {
            continue;
        }
        trimmed += trim_group(volume, number, location, &part, min, should_continue).await?;
    }
    Ok(trimmed * block_bytes)
}

/// Passes the freeze barrier, unless an unmount has begun. An unmount waits for the operations that have passed, and no
/// glock may be taken after that.
async fn pass(volume: &Volume) -> Result<ChangePermit<'_>, FsError> {
    let permit = volume.gate.pass().await?;
    check_mounted(volume)?;
    volume.check_writable()?;
    Ok(permit)
}

fn check_mounted(volume: &Volume) -> Result<(), FsError> {
    if volume.gate.is_open_for_good() { Err(FsError::Unmounting) } else { Ok(()) }
}

/// Trims the blocks `part` of one group. Returns the number of blocks discarded.
async fn trim_group(
    volume: &Volume,
    number: usize,
    location: &RgrpLocation,
    part: &Range<u64>,
    min: u32,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, FsError> {
    let index =
        |block: u64| u32::try_from(block.saturating_sub(location.data0.0)).unwrap_or(location.data).min(location.data);
    let mut rest = index(part.start)..index(part.end);
    let mut count = 0;
    let steps = InterruptibleSteps::begin();
    while rest.start < rest.end {
        // Waits without holding a lock: an ENOSPC retry may need this group, and a peer may be waiting for it.
        unless_interrupted(volume.trimming.until_no_retry()).await?;
        // The barrier is held for at most one group, because a freeze waits for it.
        let _permit = pass(volume).await?;
        let is_from_the_start = rest == (0..location.data);
        let Some(_guard) = volume.rgrps.begin_trim(number).await? else { break };
        let result = discard_batches(volume, number, location, &mut rest, min, should_continue).await;
        let marked = match result {
            Ok(discarded) if discarded > 0 && min == 1 && is_from_the_start && rest.start == rest.end => {
                mark_trimmed(volume, number).await
            }
            _ => Ok(()),
        };
        volume.rgrps.end_trim(number);
        count += result?;
        marked?;
        steps.done();
    }
    Ok(count)
}

/// Discards batches from the start of `rest`, until it is empty or an ENOSPC retry begins. The group is in memory.
async fn discard_batches(
    volume: &Volume,
    number: usize,
    location: &RgrpLocation,
    rest: &mut Range<u32>,
    min: u32,
    should_continue: ShouldContinue<'_>,
) -> Result<u64, FsError> {
    let mut count = 0;
    while rest.start < rest.end {
        if !should_continue() {
            return Err(FsError::Interrupted);
        }
        check_mounted(volume)?;
        // An allocation that finds no space waits for this batch before it fails.
        let Some(_exclusion) = volume.trimming.begin_batch().await else { break };
        let batch = volume.rgrps.take_trim_batch(number, rest.start, rest.end, min, BATCH_BLOCKS);
        if mutant!(TrimLeavesAllocatable) {
            volume.rgrps.put_back(number, &batch);
        }
        let mut discarded = Ok(());
        for (first, len) in &batch.runs {
            discarded = volume.disk.discard(location.block_at(*first), u64::from(*len)).await;
            if discarded.is_err() {
                break;
            }
            count += u64::from(*len);
        }
        if !mutant!(TrimLeavesAllocatable) {
            volume.rgrps.put_back(number, &batch);
        }
        discarded?;
        rest.start = batch.next;
    }
    Ok(count)
}

async fn mark_trimmed(volume: &Volume, number: usize) -> Result<(), FsError> {
    let mut stage = Stage::new(volume, volume.superblock.root);
    stage.mark_trimmed(number);
    match stage.commit().await {
        Ok(_) | Err(FsError::NoSpace) => Ok(()),
        Err(error) => Err(error),
    }
}
