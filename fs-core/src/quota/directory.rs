//! The accounts of directory quotas, which use the records of a reserved range of group IDs.
//!
//! An account's usage is the sum of `di_blocks` over the inodes with its [`Tag`], whether or not its quota still
//! exists. Every mount keeps these accounts, whatever its quota mode.

use std::sync::atomic::Ordering;

use zerocopy::IntoBytes;

use super::{QuotaId, QuotaRecord, file, leftover, load};
use crate::disk::blocks::{Blocks, Edit};
use crate::error::FsError;
use crate::format::dinode::flags;
use crate::format::directory_quota::{
    DirectoryQuotaEntry, DirectoryQuotaHeader, HEADER_ID, IDS, Tag, VERSION, extension,
};
use crate::format::meta::BlockKind;
use crate::format::system_files::RawQuota;
use crate::glock::service::{Mode, Name};
use crate::stage::Stage;
use crate::types::InodeNo;
use crate::volume::Volume;

const HEADER: QuotaId = QuotaId::group(HEADER_ID);

/// The caller holds [`Name::QUOTAS`].
async fn read_locked(volume: &Volume, id: QuotaId) -> Result<RawQuota, FsError> {
    let ino = volume.quotas.file()?;
    file::read_raw(&volume.blocks(ino), &volume.dinode(ino).await?, id).await
}

/// Without `waits`, returns `Contended` instead of waiting for another node.
pub(crate) async fn header(volume: &Volume, waits: bool) -> Result<Option<DirectoryQuotaHeader>, FsError> {
    if volume.quotas.file.is_none() {
        return Ok(None);
    }
    let _lock = volume.quotas.lock_shared(&volume.glocks, waits).await?;
    match DirectoryQuotaHeader::of(&read_locked(volume, HEADER).await?) {
        Some(header) if header.version.get() != VERSION => Err(FsError::NotMountable(format!(
            "unsupported directory quota format version {}; upgrade lunfs",
            header.version
        ))),
        header => Ok(header),
    }
}

/// The serial number of valid tags. Once it has returned one, the node can charge directories.
pub(crate) async fn serial(volume: &Volume, waits: bool) -> Result<Option<u32>, FsError> {
    let directories = &volume.quotas.directories;
    if directories.known_serial().is_none()
        && let Some(header) = Box::pin(header(volume, waits)).await?
    {
        Box::pin(leftover::open(volume)).await?;
        directories.serial.store(header.serial(), Ordering::Release);
    }
    Ok(directories.known_serial())
}

/// Whether the volume has ever had a directory quota. A corrupt quota file fails only the operations that need it.
pub(crate) async fn is_used(volume: &Volume) -> Result<bool, FsError> {
    match serial(volume, true).await {
        Err(error) if error.is_unreadable() || matches!(error, FsError::Corrupt { .. }) => Ok(false),
        serial => Ok(serial?.is_some()),
    }
}

/// Writes the header with a new serial number, which voids all existing tags. `count` is the number of quotas.
pub(crate) async fn new_serial(volume: &Volume, count: u32) -> Result<(), FsError> {
    let directories = &volume.quotas.directories;
    // Using the time avoids the serial number of tags that remain from a lost quota file.
    let now = u32::try_from(volume.env.now().sec).unwrap_or(0);
    let serial = directories.known_serial().unwrap_or(0).wrapping_add(1).max(now).max(1);
    let header =
        DirectoryQuotaHeader { version: VERSION.into(), serial: serial.into(), count: count.into(), last_id: 0.into() };
    leftover::open(volume).await?;
    let _lock = volume.glocks.lock(Name::QUOTAS, Mode::Exclusive).await?;
    write(volume, header, None).await?;
    directories.serial.store(serial, Ordering::Release);
    Ok(())
}

/// The valid tag of `ino`, which is locked. The caller holds no resource group.
pub(crate) async fn tag_of(volume: &Volume, ino: InodeNo) -> Result<Tag, FsError> {
    let tag = Tag::of(&volume.blocks(ino).meta(ino.addr(), BlockKind::DINODE).await?);
    let is_valid = tag != Tag::default() && serial(volume, true).await? == Some(tag.serial.get());
    Ok(if is_valid { tag } else { Tag::default() })
}

/// Moves the blocks of `ino`, which is locked exclusively, to the account of `tag`.
pub(crate) async fn stage_tag(stage: &mut Stage<'_>, ino: InodeNo, tag: Tag) -> Result<(), FsError> {
    stage.set_owner(ino);
    tag.write_to_dinode(stage.edit(ino.addr(), BlockKind::DINODE).await?);
    Ok(())
}

pub(crate) async fn entry(volume: &Volume, id: u32) -> Result<DirectoryQuotaEntry, FsError> {
    let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
    Ok(extension(&read_locked(volume, QuotaId::group(id)).await?))
}

/// Up to `count_max` accounts from `from` on that have a limit or usage in the quota file.
pub(crate) async fn entries(
    volume: &Volume,
    from: u32,
    count_max: usize,
) -> Result<Vec<(u32, DirectoryQuotaEntry)>, FsError> {
    let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
    let ino = volume.quotas.file()?;
    let blocks = volume.blocks(ino);
    let dinode = volume.dinode(ino).await?;
    let mut found = Vec::new();
    let first = file::index_of(QuotaId::group(from.max(IDS.start)));
    let mut scan = file::Scan::new(&blocks, &dinode, first, volume.disk.block_count());
    while found.len() < count_max
        && let Some((id, _)) = scan.next().await?.filter(|(id, _)| id.id < IDS.end)
    {
        if id.is_directory() {
            found.push((id.id, extension(&file::read_raw(&blocks, &dinode, id).await?)));
        }
    }
    Ok(found)
}

/// An ID without a quota and without usage. IDs are used in turn, since open files can outlive their quota.
pub(crate) async fn unused_id(volume: &Volume, header: &DirectoryQuotaHeader) -> Result<u32, FsError> {
    let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
    let next = header.last_id.get().saturating_add(1).clamp(IDS.start, IDS.end);
    for id in (next..IDS.end).chain(IDS.start..next) {
        if QuotaRecord::from(&read_locked(volume, QuotaId::group(id)).await?) == QuotaRecord::default() {
            return Ok(id);
        }
    }
    Err(FsError::OutOfRange("the volume has the maximum of 65,535 directory quotas"))
}

/// Changes an account in one transaction. `change` sees the usage with this node's pending changes.
pub(crate) async fn update(
    volume: &Volume,
    id: u32,
    change: &(dyn Fn(&mut QuotaRecord, &mut DirectoryQuotaEntry) + Sync),
) -> Result<(), FsError> {
    let id = QuotaId::group(id);
    let _account_refs = load::acquire(volume, &[id], true).await?;
    let _lock = volume.glocks.lock(Name::QUOTAS, Mode::Exclusive).await?;
    load::refresh(volume, id).await?;
    let known = volume.quotas.accounts.lock().record(id);
    let (mut record, pending) = known.ok_or(FsError::Bug("held quota account is missing"))?;
    let mut header: DirectoryQuotaHeader = extension(&read_locked(volume, HEADER).await?);
    let mut entry: DirectoryQuotaEntry = extension(&read_locked(volume, id).await?);
    let existed = entry.top != 0;
    record.value_blocks = record.value_blocks.saturating_add(pending);
    change(&mut record, &mut entry);
    if entry.top == 0 {
        record = QuotaRecord { value_blocks: record.value_blocks, ..QuotaRecord::default() };
        header.count = header.count.get().saturating_sub(existed.into()).into();
    } else if !existed {
        header.count = header.count.get().saturating_add(1).into();
        header.last_id = id.id.into();
    }
    write(volume, header, Some((id, record, pending, entry))).await?;
    if header.count == 0 {
        volume.quotas.directories.request_maintenance();
    }
    Ok(())
}

/// Writes the header, and optionally an account. The caller holds [`Name::QUOTAS`] exclusively. The number in `account`
/// is the pending change that its record includes.
async fn write(
    volume: &Volume,
    header: DirectoryQuotaHeader,
    account: Option<(QuotaId, QuotaRecord, i64, DirectoryQuotaEntry)>,
) -> Result<(), FsError> {
    let ino = volume.quotas.file()?;
    let mut stage = Stage::new(volume, ino);
    let mut dinode = volume.dinode(ino).await?;
    dinode.flags |= flags::JDATA;
    file::write(&mut stage, &mut dinode, HEADER, &QuotaRecord::default(), header.as_bytes()).await?;
    if let Some((id, record, pending, entry)) = account {
        file::write(&mut stage, &mut dinode, id, &record, entry.as_bytes()).await?;
        stage.set_quota(id, pending.saturating_neg(), record);
    }
    stage.write_dinode(&dinode).await?;
    stage.commit().await.map(drop)
}

/// Ends the directory quota `id`, if `top` is its top directory.
pub(crate) async fn end(volume: &Volume, id: u32, top: InodeNo) -> Result<(), FsError> {
    let change = |_: &mut QuotaRecord, entry: &mut DirectoryQuotaEntry| {
        if entry.top == top.get() {
            *entry = DirectoryQuotaEntry::default();
        }
    };
    update(volume, id, &change).await
}
