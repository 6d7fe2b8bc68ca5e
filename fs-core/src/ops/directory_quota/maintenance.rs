//! Restores directory quotas after a crash, or after another implementation has written to the volume.

use std::sync::atomic::Ordering;

use super::{FORMAT, UNLIMITED, current_tag, finish, open_top, retry, tag_top, update, walk_lock};
use crate::error::FsError;
use crate::format::directory_quota::{DirectoryQuotaEntry, Tag};
use crate::glock::service::Mode;
use crate::quota::{QuotaRecord, certificate, directory};
use crate::types::InodeNo;
use crate::volume::Volume;

/// Voids all tags and counts; [`finish_walks`] then counts each tree. No other node has the volume mounted, and all
/// quota change files have been added to the quota file.
pub(crate) async fn begin_recount(volume: &Volume) -> Result<(), FsError> {
    let entries = directory::entries(volume, 0, usize::MAX).await?;
    let count = u32::try_from(entries.iter().filter(|(_, entry)| entry.top != 0).count()).unwrap_or(u32::MAX);
    retry(volume, || directory::new_serial(volume, count)).await?;
    let serial = directory::serial(volume, true).await?.unwrap_or(0);
    for (id, entry) in entries {
        let top = open_top(volume, &entry).await?;
        let reset = |record: &mut QuotaRecord, entry: &mut DirectoryQuotaEntry| {
            let remains = top.is_some() && record.limit_blocks != UNLIMITED;
            *entry =
                if remains { DirectoryQuotaEntry { is_settled: 0, ..*entry } } else { DirectoryQuotaEntry::default() };
            record.value_blocks = 0;
        };
        update(volume, id, &reset).await?;
        if let Some(top) = InodeNo::new(directory::entry(volume, id).await?.top.get()) {
            tag_top(volume, top, Tag { serial: serial.into(), id: id.into(), flags: Tag::TOP.into() }).await?;
        }
    }
    // The next node to mount reads the emptied change files from the disk.
    volume.journal.empty().await?;
    tracing::info!(count, "recounting the directory quotas; see 'lunfs quota PATH report'");
    certificate::certify(&**volume.disk.device()).await
}

/// Completes every count and removal that has begun.
pub(crate) async fn finish_walks(volume: &Volume) -> Result<(), FsError> {
    if !directory::is_used(volume).await? {
        return Ok(());
    }
    let mut result = Ok(());
    for (id, entry) in directory::entries(volume, 0, usize::MAX).await? {
        match finish_walk(volume, id, &entry).await {
            // A bad sector in one tree must not leave the others uncounted.
            Err(error) if error.is_unreadable() => result = Err(error),
            done => done?,
        }
    }
    result
}

async fn finish_walk(volume: &Volume, id: u32, entry: &DirectoryQuotaEntry) -> Result<(), FsError> {
    let Some(top) = InodeNo::new(entry.top.get()).filter(|_| entry.is_settled == 0) else { return Ok(()) };
    let _walk = volume.glocks.lock(walk_lock(top), Mode::Exclusive).await?;
    let held = open_top(volume, entry).await?;
    let tag = if held.is_some() { current_tag(volume, top).await? } else { Tag::default() };
    if tag.is_top() && tag.id == id {
        return finish(volume, top).await.map(drop);
    }
    let _permit = volume.gate.pass().await?;
    volume.check_writable()?;
    retry(volume, || directory::end(volume, id, top)).await
}

/// Sets the format version of the cluster area, so that older releases are refused exactly while a directory quota
/// exists.
pub(crate) async fn correct_format(volume: &Volume) -> Result<(), FsError> {
    let is_due = &volume.quotas.directories.is_format_due;
    if !is_due.load(Ordering::Acquire) {
        return Ok(());
    }
    let _format = volume.glocks.lock(FORMAT, Mode::Exclusive).await?;
    is_due.store(false, Ordering::Release);
    let corrected = async {
        let exist = directory::header(volume, true).await?.is_some_and(|header| header.count != 0);
        if !exist {
            volume.journal.sync().await?;
        }
        volume.glocks.service.require_directory_quotas(exist).await
    };
    corrected.await.inspect_err(|_| is_due.store(true, Ordering::Release))
}
