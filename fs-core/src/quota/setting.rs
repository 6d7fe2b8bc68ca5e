//! The volume's quota mode, in the reserved bytes of root's record in the quota file.
//!
//! Invariants
//! * The setting changes only while all nodes have stopped their changes, and each node reads it before it resumes
//!   them. All transactions therefore follow the same setting.
//! * A transaction charges an inode to its owners only if a count has passed that inode's block, so a count misses no
//!   change and doubles none.

use std::collections::BTreeMap;

use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::{QuotaId, QuotaKind, QuotaMode, QuotaRecord, QuotaSetting, SetQuota, file, leftover};
use crate::error::{FsError, one_line};
use crate::format::U64;
use crate::format::dinode::flags;
use crate::format::directory_quota::extension;
use crate::glock::service::{Mode, Name};
use crate::stage::Stage;
use crate::types::BlockAddr;
use crate::volume::Volume;

/// mkfs writes this record, so storing the setting needs no free block.
const HOLDER: QuotaId = QuotaId::user(0);

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawSetting {
    /// Zero if the volume has no setting.
    mode: u8,
    pad: [u8; 7],
    counted_until: U64,
}

/// The stored setting. A corrupt quota file fails only the operations that need it, unless a count is in progress,
/// whose result this node would falsify.
async fn read(volume: &Volume) -> Result<Option<QuotaSetting>, FsError> {
    let Some(ino) = volume.quotas.file else { return Ok(None) };
    let read = async {
        let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
        file::read_raw(&volume.blocks(ino), &volume.dinode(ino).await?, HOLDER).await
    };
    let may_fail = volume.quotas.setting().is_none_or(QuotaSetting::is_counted);
    let raw: RawSetting = match read.await {
        Err(error) if may_fail && (error.is_unreadable() || matches!(error, FsError::Corrupt { .. })) => {
            tracing::warn!(error = %one_line(&error), "cannot read the quota mode of the volume");
            return Ok(None);
        }
        record => extension(&record?),
    };
    let counted_until = BlockAddr(raw.counted_until.get());
    Ok(QuotaMode::from_number(raw.mode).map(|mode| QuotaSetting { mode, counted_until }))
}

/// Adopts the stored setting at a mount, which then recovers the pending changes.
pub(crate) async fn load(volume: &Volume) -> Result<(), FsError> {
    read(volume).await?.into_iter().for_each(|setting| volume.quotas.adopt(setting));
    Ok(())
}

/// Adopts the stored setting before this node resumes its changes.
pub(crate) async fn reload(volume: &Volume) -> Result<(), FsError> {
    match read(volume).await?.filter(|stored| Some(*stored) != volume.quotas.setting()) {
        Some(setting) => adopt(volume, setting).await,
        None => Ok(()),
    }
}

/// A mount without quotas has skipped the changes that a crash has left in its change file. A later mount would add
/// them to the counted usage.
async fn adopt(volume: &Volume, setting: QuotaSetting) -> Result<(), FsError> {
    let has_skipped = !volume.quotas.keeps_owners();
    volume.quotas.adopt(setting);
    if has_skipped && !volume.options.read_only {
        leftover::recover(volume, &[volume.quotas.change_file], |id| !id.is_directory()).await?;
    }
    Ok(())
}

/// Stores `setting`, and adds `usage` in the same transaction. All nodes must have stopped their changes.
pub(crate) async fn store(
    volume: &Volume,
    setting: QuotaSetting,
    usage: &BTreeMap<QuotaId, i64>,
) -> Result<(), FsError> {
    volume.check_writable()?;
    let ino = volume.quotas.file()?;
    leftover::open(volume).await?;
    let raw = RawSetting { mode: setting.mode as u8, pad: [0; 7], counted_until: setting.counted_until.0.into() };
    let write = || async {
        let _lock = volume.glocks.lock(Name::QUOTAS, Mode::Exclusive).await?;
        let mut dinode = volume.dinode(ino).await?;
        if dinode.flags & flags::SYSTEM == 0 {
            return Err(FsError::Unsupported("quotas with a quota file that is not a system file"));
        }
        dinode.flags |= flags::JDATA;
        let record = file::read(&volume.blocks(ino), &dinode, HOLDER).await?;
        let mut stage = Stage::new(volume, ino);
        stage.ignore_limits();
        file::write(&mut stage, &mut dinode, HOLDER, &record, raw.as_bytes()).await?;
        stage.write_dinode(&dinode).await?;
        usage.iter().for_each(|(id, blocks)| stage.add_quota(*id, *blocks));
        stage.commit().await.map(drop)
    };
    volume.restart_if_contended(write).await?;
    adopt(volume, setting).await
}

/// Sets the usage of all users and groups to zero. All nodes must have folded their changes and stopped.
pub(crate) async fn clear_usage(volume: &Volume) -> Result<(), FsError> {
    let cleared = SetQuota { used_blocks: Some(0), ..SetQuota::default() };
    for kind in [QuotaKind::User, QuotaKind::Group] {
        let mut from = Some(QuotaId { kind, id: 0 });
        while let Some((id, record)) = next_record(volume, from).await? {
            if record.value_blocks != 0 && !id.is_directory() {
                volume.restart_if_contended(|| super::set(volume, id, &cleared)).await?;
            }
            from = id.id.checked_add(1).map(|id| QuotaId { kind, id });
        }
    }
    Ok(())
}

async fn next_record(volume: &Volume, from: Option<QuotaId>) -> Result<Option<(QuotaId, QuotaRecord)>, FsError> {
    let Some(from) = from else { return Ok(None) };
    let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
    let ino = volume.quotas.file()?;
    let (blocks, dinode) = (volume.blocks(ino), volume.dinode(ino).await?);
    let Some(id) = file::next(&blocks, &dinode, from, volume.disk.block_count()).await? else { return Ok(None) };
    Ok(Some((id, file::read(&blocks, &dinode, id).await?)))
}
