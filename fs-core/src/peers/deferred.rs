//! Demotes from [deferred mode](crate::ops::deferred), which flushes this node's writes, and writes the time of the
//! last one to the dinode.

use futures_util::future::{join, join_all};

use crate::error::{FsError, unless_unreadable};
use crate::format::dinode::Dinode;
use crate::format::meta::BlockKind;
use crate::glock::PendingTimestamp;
use crate::glock::service::{Mode, Name};
use crate::types::InodeNo;
use crate::volume::{Volume, touch};

/// Makes the writes in deferred mode durable, before a peer may read or overwrite them.
pub(super) async fn flush_writes(volume: &Volume) -> Result<(), FsError> {
    volume.journal.flush_data().await?;
    volume.journal.written.notify_one();
    Ok(())
}

/// Flushes the writes to `ino`, and writes their timestamps in place. The caller is the exclusive local holder of
/// [`Name::deferred`].
pub(super) async fn write_back(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    let Some(pending) = volume.glocks.pending_timestamps.lock().get(&ino).copied() else { return Ok(()) };
    let write_in_turn = async {
        let times_lock = volume.glocks.lock(Name::times(ino), Mode::Exclusive).await?;
        let _guard = volume.glocks.writing_times.read().await;
        write_times(volume, ino, pending).await?;
        times_lock.demote(Mode::Unlocked);
        Ok(())
    };
    let (flushed, written) = join(flush_writes(volume), write_in_turn).await;
    flushed.and(written)?;
    let _guard = volume.glocks.writing_times.read().await;
    volume.glocks.pending_timestamps.lock().remove(&ino);
    Ok(())
}

/// Writes all pending timestamps without [`Name::times`], which a node cannot get while it is cut off from its peers.
///
/// The node still holds deferred mode, so a peer can change nothing in these dinodes but the timestamps. Those share
/// the first sector with the checksum, so either of two concurrent writes leaves a valid dinode.
pub(crate) async fn write_times_without_peers(volume: &Volume) -> Result<(), FsError> {
    let _guard = volume.glocks.writing_times.write().await;
    let files = volume.glocks.pending_timestamps.lock().clone();
    // The present time is no earlier than that of a peer's write which this one may replace.
    let write = |(ino, pending)| write_times(volume, ino, PendingTimestamp { written: volume.env.now(), ..pending });
    join_all(files.into_iter().map(write)).await.into_iter().collect()
}

async fn write_times(volume: &Volume, ino: InodeNo, pending: PendingTimestamp) -> Result<(), FsError> {
    let PendingTimestamp { written, seen_ctime } = pending;
    if let Some(image) = unless_unreadable(volume.disk.read_meta(ino.addr(), BlockKind::DINODE).await)? {
        let mut dinode = Dinode::parse(ino, &image, volume.block_size())?;
        // Skip this if a peer has recorded a later write.
        if dinode.ctime == seen_ctime || dinode.ctime < written {
            touch(&mut dinode, written);
            volume.journal.write_times_in_place(&image, &dinode).await?;
        }
    }
    Ok(())
}

/// Leaves deferred mode for all files that this node has written. A file that peers no longer use does not return to
/// it.
pub(crate) async fn demote_all(volume: &Volume) -> Result<(), FsError> {
    let inodes = Vec::from_iter(volume.glocks.pending_timestamps.lock().keys().copied());
    for ino in inodes {
        let lock = volume.glocks.lock_locally(Name::deferred(ino)).await?;
        write_back(volume, ino).await?;
        lock.demote(Mode::Unlocked);
    }
    Ok(())
}
