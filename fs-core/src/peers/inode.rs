//! Writes back an inode's blocks for the demotion of its glock, and builds the payload for the next holder.
//!
//! A dinode needs no checksum between two writers that would each clear it first (`journal/in_place.rs`). The nodes
//! that hold its glock afterwards restore the checksum, unless one changes the dinode or passes it to the next writer.

use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::{Mode, Name};
use crate::glock::{GlockGuard, payload};
use crate::journal::in_place::Checksum;
use crate::types::InodeNo;
use crate::volume::Volume;

/// Makes the inode's blocks durable in place, and returns the payload for the next holder if the glock
/// `is_requested`.
pub(super) async fn write_back(
    volume: &Volume,
    ino: InodeNo,
    lock: &GlockGuard<'_>,
    keep: Mode,
    is_requested: bool,
) -> Result<Option<Vec<u8>>, FsError> {
    let journal = &volume.journal;
    let blocks = volume.blocks(ino);
    let missing_checksum = lock.take_missing_checksum(ino);
    let lacks_checksum = missing_checksum.is_some();
    // The block of an unlinked inode may be free, and become another file's at any time.
    let is_linked = || {
        let dinode = blocks.get(ino.addr()).and_then(|image| Dinode::parse(ino, &image, volume.block_size()).ok());
        dinode.is_some_and(|dinode| dinode.nlink > 0 && dinode.flags & flags::SYSTEM == 0)
    };
    // The demotion of another glock may have emptied the log. A reference then shows that the block is still a dinode.
    let was_changed = || volume.glocks.is_held_for_changes(lock.name()) && volume.refs.is_referenced(ino);
    let has_payload = is_requested
        && volume.glocks.service.carries_payloads()
        && is_linked()
        && (lacks_checksum || journal.has_dinode(ino) || was_changed());
    let mut data = missing_checksum.or_else(|| journal.dirty_blocks(ino, payload::DATA_BLOCKS_MAX)).unwrap_or_default();
    if has_payload && data.is_empty() {
        data.extend(journal.changed_leaves(ino).into_iter().take(payload::DATA_BLOCKS_MAX));
    }
    let expects_writer =
        volume.glocks.travels_with_payloads(lock.name()) && (keep == Mode::Unlocked || lock.follows_writer());
    let checksum = if has_payload && expects_writer { Checksum::Omit } else { Checksum::Restore };
    journal.prepare_inode_demotion(ino, checksum).await?;
    if lacks_checksum
        && checksum == Checksum::Restore
        && let Some(_permit) = volume.gate.try_pass().filter(|_| !volume.is_read_only())
    {
        journal.restore_checksum(ino).await?;
    }
    if !has_payload {
        return Ok(None);
    }
    let sent: Vec<_> = [ino.addr()].into_iter().chain(data).map_while(|addr| Some((addr, blocks.get(addr)?))).collect();
    if keep == Mode::Shared {
        lock.note_sent(ino, &sent);
    }
    Ok(payload::encode(&sent))
}

/// Does the writes for a demotion before the peer's request arrives, if the node has recently got the glock from a
/// peer and has needed it exclusively. The node keeps the glock, so a wrong guess costs only those writes.
pub(crate) async fn write_back_early(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    let (glocks, name) = (&volume.glocks, Name::inode(ino));
    if !glocks.is_held_for_changes(name) || !glocks.travels_with_payloads(name) {
        return Ok(());
    }
    let lock = glocks.lock_locally(name).await?;
    if lock.granted() == Mode::Exclusive {
        tracing::debug!(lock = %name, reason = "a peer has the file lock", "writing back early");
        lock.begin_demotion();
        volume.journal.sync_if_shared_memory(ino).await?;
        write_back(volume, ino, &lock, Mode::Shared, true).await?;
    }
    Ok(())
}

/// Restores the dinode checksums that earlier holders have left to this node. It may wait for peers.
pub(crate) async fn restore_checksums(volume: &Volume) -> Result<(), FsError> {
    for ino in volume.glocks.missing_checksums() {
        if volume.disk.checksums() && volume.glocks.has(Name::inode(ino), Mode::Shared) {
            let lock = volume.glocks.lock(Name::inode(ino), Mode::Exclusive).await?;
            if lock.take_missing_checksum(ino).is_some() {
                volume.journal.restore_checksum(ino).await?;
            }
        }
    }
    Ok(())
}
