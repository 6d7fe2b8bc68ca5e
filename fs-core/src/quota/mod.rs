//! Quotas: how many blocks each user and each group has, and how many they may have.
//!
//! ```text
//! transaction ─▶ charge: dinodes before and after ─▶ accounts: limits, promises ─▶ slots of the node's change file,
//!                                                       ▲                          in the same transaction
//!                                                       │                                 │ fold
//!                                                       └────────── quota file ◀──────────┘
//! ```
//!
//! Laws
//! * What somebody has is the sum of `di_blocks` over the inodes that belong to him; system files belong to nobody. So a
//!   transaction's changes follow from the dinodes in it, and no operation can forget to tell of a block.
//! * They are part of the transaction, as an addition to slots of the change file: a crash neither loses nor doubles them.
//! * Quota file plus all change files is the truth, in memory and on the disk. Folding moves amounts from one to the other
//!   in one transaction.
//! * A limit is checked, and what is about to be taken is promised, before anything of the transaction is applied: so the
//!   limit holds exactly, however many operations are under way, and an operation that is refused has done nothing.
//! * Memory: an account for each slot in use, and a limited number of others.
//!
//! Order of locks: [`Name::QUOTAS`] comes after all inodes, and before resource groups. Who holds it has his accounts in
//! memory already.
//!
//! Where other nodes have the volume mounted, each has a change file, and sees of the others what is in the quota file. What is left to
//! somebody is divided: long before a node alone could take it, it folds (`accounts::PENDING_SHARE`). So a limit may be exceeded by what
//! nodes take at the same moment.

mod accounts;
pub(crate) mod certificate;
mod changes;
pub(crate) mod charge;
mod commit;
pub(crate) mod directory;
pub(crate) mod file;
mod fold;
pub(crate) mod leftover;
mod load;
mod record;
pub(crate) mod reservation;
pub(crate) mod state;

#[doc(hidden)]
pub use certificate::request_recount;
pub use record::{Quota, Record};
pub use state::Quotas;

use crate::error::FsError;
use crate::glock::service::{Mode as LockMode, Name};
use crate::stage::Stage;
pub use crate::types::quota::{Kind, Mode, QuotaId};
use crate::volume::Volume;

/// What [`set`] changes: whatever is `Some`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetQuota {
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: Option<u64>,
    /// Warning limit, in blocks; zero: none.
    pub warn_blocks: Option<u64>,
    /// In use, in blocks: for whoever has counted it, while nobody changes the volume.
    pub used_blocks: Option<u64>,
}

/// What `id` may have, and has.
///
/// # Errors
/// `Unsupported` without a quota file; errors of reading.
pub async fn get(volume: &Volume, id: QuotaId) -> Result<Quota, FsError> {
    account(volume, id, true).await
}

/// As [`get`]. Without `waits`, returns `Contended` instead of waiting for another node.
pub(crate) async fn account(volume: &Volume, id: QuotaId, waits: bool) -> Result<Quota, FsError> {
    let held = load::hold(volume, &[id], waits).await?;
    let quota = volume.quotas.accounts.lock().quota(id);
    drop(held);
    quota.ok_or(FsError::Bug("held quota account is missing"))
}

/// The first user or group from `from` on that has anything, or a limit.
///
/// # Errors
/// `Unsupported` without a quota file; errors of reading.
pub async fn next(volume: &Volume, from: QuotaId) -> Result<Option<Quota>, FsError> {
    let mut from = from;
    loop {
        let recorded = {
            let _lock = volume.glocks.lock(Name::QUOTAS, LockMode::Shared).await?;
            let ino = volume.quotas.file()?;
            let dinode = volume.dinode(ino).await?;
            file::next(&volume.blocks(ino), &dinode, from, volume.disk.block_count()).await?
        };
        let pending = volume.quotas.accounts.lock().next_changed(from);
        let first = match (recorded, pending) {
            (Some(recorded), Some(pending)) => recorded.min(pending),
            (recorded, pending) => match recorded.or(pending) {
                Some(first) => first,
                None => return Ok(None),
            },
        };
        if first.is_directory() {
            from = QuotaId::group(crate::types::quota::DIRECTORY_IDS.end);
            continue;
        }
        let quota = get(volume, first).await?;
        // What is pending may be just what takes the rest away.
        if (quota.limit_blocks, quota.warn_blocks, quota.used_blocks) != (0, 0, 0) {
            return Ok(Some(quota));
        }
        let Some(id) = first.id.checked_add(1) else { return Ok(None) };
        from = QuotaId { id, ..first };
    }
}

/// Changes limits, or sets what is in use.
///
/// # Errors
/// `Unsupported` without a quota file, `OutOfRange` for more blocks than there can be, `NoSpace` for its record,
/// `ReadOnly`; errors of reading and of the journal.
pub async fn set(volume: &Volume, id: QuotaId, change: &SetQuota) -> Result<Quota, FsError> {
    volume.check_writable()?;
    if id.is_directory() {
        return Err(FsError::OutOfRange("this group ID is reserved for directory quotas"));
    }
    let signed = |blocks: Option<u64>| {
        blocks
            .map(i64::try_from)
            .transpose()
            .map_err(|_| FsError::OutOfRange("the block count exceeds the maximum volume size"))
    };
    signed(change.limit_blocks)?;
    signed(change.warn_blocks)?;
    if change.used_blocks.is_some() && !volume.quotas.mode().accounts() {
        // What is still in the change files is not known, and would be added to it later.
        return Err(FsError::Unsupported("setting quota usage on a mount with quota=off"));
    }
    let used = signed(change.used_blocks)?;
    let ino = volume.quotas.file()?;
    let held = load::hold(volume, &[id], true).await?;
    {
        let _lock = volume.glocks.lock(Name::QUOTAS, LockMode::Exclusive).await?;
        load::renew(volume, id).await?;
        let mut stage = Stage::new(volume, ino);
        let (old, pending) =
            volume.quotas.accounts.lock().record(id).ok_or(FsError::Bug("held quota account is missing"))?;
        let record = Record {
            limit_blocks: change.limit_blocks.unwrap_or(old.limit_blocks),
            warn_blocks: change.warn_blocks.unwrap_or(old.warn_blocks),
            // What is pending is added to it one day.
            value_blocks: used.map_or(old.value_blocks, |used| used.saturating_sub(pending)),
        };
        file::write(&mut stage, ino, &[(id, record)]).await?;
        stage.set_quota(id, 0, record);
        stage.commit().await?;
    }
    let quota = volume.quotas.accounts.lock().quota(id);
    drop(held);
    quota.ok_or(FsError::Bug("held quota account is missing"))
}

/// Moves everything that is pending into the quota file. Where there is no room for that it stays where it is, which is as
/// good.
///
/// # Errors
/// `ReadOnly`; device errors, `Corrupt`, `Withdrawn`.
pub async fn sync(volume: &Volume) -> Result<(), FsError> {
    volume.check_writable()?;
    fold::fold(volume).await
}
