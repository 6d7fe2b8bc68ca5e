//! Sets and clears the [in-use mark](crate::format::superblock::set_in_use), which keeps GFS2's tools off a volume that
//! is mounted or needs recovery.
//!
//! Invariants
//! * A node holds [`Name::IN_USE`] shared from before it reads the mark until it has closed its journal. An unmount
//!   clears the mark only under the exclusive glock, so a node that mounts meanwhile waits and sets it again.
//! * A node unlocks that glock before it tries to get it exclusively. Of several nodes that unmount at once, the last
//!   therefore succeeds.
//! * The mark stays while a log record has a summary instead of its header. A node writes summaries only while it holds
//!   [`Name::SUPERBLOCK`], and the journals show those of failed nodes.
//! * A superblock that is not valid is never written.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, IoBuf};
use futures_util::future::try_join_all;

use super::journals::find_journals;
use super::system::read_superblock;
use crate::disk::Disk;
use crate::error::FsError;
use crate::format::superblock::{self, Superblock};
use crate::glock::service::{Mode, Name};
use crate::journal::{head, settle};
use crate::volume::Volume;

/// Reads the superblock of a mounted volume. `None` if another program has erased it, or has changed more than the
/// label.
pub(crate) async fn read(volume: &Volume) -> Result<Option<Superblock>, FsError> {
    match read_superblock(&**volume.disk.device()).await {
        Ok(found) => Ok(Some(found).filter(|found| found.is_same_volume(&volume.superblock))),
        Err(FsError::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Keeps the unmounts of peers from clearing the mark, and sets it to `is_in_use` if that is given.
pub(crate) async fn hold(volume: &Volume, is_in_use: Option<bool>) -> Result<(), FsError> {
    drop(volume.glocks.lock(Name::IN_USE, Mode::Shared).await?);
    if let Some(is_in_use) = is_in_use {
        set(volume, is_in_use).await?;
    }
    if volume.glocks.is_shared() && !volume.journal.allows_summaries() {
        let _superblock = volume.glocks.lock(Name::SUPERBLOCK, Mode::Shared).await?;
        if read(volume).await?.is_some_and(|found| found.is_in_use) {
            volume.journal.allow_summaries();
        }
    }
    Ok(())
}

async fn set(volume: &Volume, is_in_use: bool) -> Result<(), FsError> {
    if read(volume).await?.is_none_or(|found| found.is_in_use == is_in_use) {
        return Ok(());
    }
    let _superblock = volume.glocks.lock(Name::SUPERBLOCK, Mode::Exclusive).await?;
    if !is_in_use {
        volume.journal.forbid_summaries().await?;
        if has_unsettled_record(volume).await? {
            return Err(FsError::Unanswered);
        }
    }
    let addr = Superblock::addr(volume.block_size());
    let mut block = volume.disk.read(addr, 1).await?;
    if Superblock::parse(&block).is_ok_and(|found| found.is_same_volume(&volume.superblock)) {
        superblock::set_in_use(&mut block, is_in_use);
        volume.disk.write(addr, block, Durability::Durable).await?;
    }
    Ok(())
}

/// Whether a failed node has left a summary without a header.
async fn has_unsettled_record(volume: &Volume) -> Result<bool, FsError> {
    let device = &**volume.disk.device();
    for journal in find_journals(&volume.disk, &volume.superblock).await?.maps {
        if settle::summary_after(device, &journal, &head::find(device, &journal).await?).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Clears the mark if no other node has the volume mounted. This node has closed its journal.
pub(crate) async fn release(volume: &Volume) -> Result<(), FsError> {
    volume.glocks.lock_locally(Name::IN_USE).await?.demote(Mode::Unlocked);
    let Some(_last) = volume.glocks.lock_at_once(Name::IN_USE, Mode::Exclusive).await? else { return Ok(()) };
    if read(volume).await?.is_some_and(|found| found.is_in_use) {
        clear_if_clean(volume.disk.device()).await?;
    }
    Ok(())
}

/// Clears the mark unless a journal needs recovery. The caller keeps other nodes from mounting.
///
/// # Errors
/// `Corrupt`, `Device`. The mark may then stay.
pub async fn clear_if_clean(device: &Arc<dyn BlockDevice>) -> Result<(), FsError> {
    let found = read_superblock(&**device).await?;
    if !found.is_in_use {
        return Ok(());
    }
    let journals = find_journals(&Disk::new(Arc::clone(device), found.block_size), &found).await?;
    let searches: Vec<_> = journals.maps.iter().map(|journal| head::find(&**device, journal)).collect();
    if try_join_all(searches).await?.iter().any(|head| !head.header.is_clean()) {
        return Ok(());
    }
    let mut block = device.read(superblock::OFFSET_BYTES, IoBuf::zeroed(found.block_size.bytes())).await?;
    if Superblock::parse(&block)?.is_same_volume(&found) {
        superblock::set_in_use(&mut block, false);
        device.write(superblock::OFFSET_BYTES, block, Durability::Durable).await?;
    }
    Ok(())
}
