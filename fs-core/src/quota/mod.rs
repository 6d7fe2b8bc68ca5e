//! Accounts for the blocks of each user and group, and enforces their limits.
//!
//! ```text
//! transaction ─▶ charge: dinodes before and after ─▶ accounts: limits, reservations ─▶ slots of the node's change
//!                                                       ▲                              file, in the same transaction
//!                                                       │                                 │ fold
//!                                                       └────────── quota file ◀──────────┘
//! ```
//!
//! To *fold* is to move pending changes from a node's change file into the quota file (GFS2's quota sync).
//!
//! Invariants
//! * The usage of an ID is the sum of `di_blocks` over the inodes that it owns; system files are not charged. A
//!   transaction's changes therefore follow from its dinodes, and no operation can forget to charge a block.
//! * The changes are part of the transaction, as additions to slots of the change file, so a crash neither loses nor
//!   doubles them.
//! * The true usage is the quota file plus all change files, in memory and on the disk. Folding moves an amount from
//!   one to the other in one transaction.
//! * Limits are checked and blocks are reserved before any part of a transaction is applied. A limit therefore holds
//!   exactly for the concurrent operations of one node, and a refused operation has no effect.
//! * Memory holds an account for each slot in use, and a limited number of others.
//!
//! Lock order: [`Name::QUOTAS`] comes after all inodes and before resource groups. An operation loads its accounts
//! before it takes that glock.
//!
//! On a shared mount each node has its own change file, and sees its peers' changes only once they are folded. A node
//! folds long before it alone could use up an account's remaining quota (`accounts::PENDING_SHARE`). A limit can still
//! be exceeded by the allocations that several nodes make at the same time.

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
pub(crate) mod setting;
pub(crate) mod state;

pub use certificate::request_recount;
pub use record::Quota;
pub(crate) use record::QuotaRecord;
pub(crate) use state::Quotas;

use crate::error::FsError;
use crate::format::dinode::flags;
use crate::glock::service::{Mode as LockMode, Name};
use crate::stage::Stage;
pub use crate::types::quota::{QuotaId, QuotaKind, QuotaMode, QuotaSetting};
use crate::volume::Volume;

/// The values that [`set`] changes: each field that is `Some`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetQuota {
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: Option<u64>,
    /// Warning limit, in blocks; zero: none.
    pub warn_blocks: Option<u64>,
    /// The usage in blocks. Set it only after a recount during which the volume did not change.
    pub used_blocks: Option<u64>,
}

/// The limits and usage of `id`. Without `waits`, returns `Contended` instead of waiting for another node.
///
/// # Errors
/// `Unsupported` without a quota file; read errors.
pub async fn account(volume: &Volume, id: QuotaId, waits: bool) -> Result<Quota, FsError> {
    let account_refs = load::acquire(volume, &[id], waits).await?;
    let quota = volume.quotas.accounts.lock().quota(id);
    drop(account_refs);
    quota.ok_or(FsError::Bug("held quota account is missing"))
}

/// The quota of the first user or group from `from` on that has usage or a limit.
///
/// # Errors
/// `Unsupported` without a quota file; read errors.
pub(crate) async fn next(volume: &Volume, mut from: QuotaId) -> Result<Option<Quota>, FsError> {
    loop {
        let recorded = {
            let _lock = volume.glocks.lock(Name::QUOTAS, LockMode::Shared).await?;
            let ino = volume.quotas.file()?;
            let dinode = volume.dinode(ino).await?;
            file::next(&volume.blocks(ino), &dinode, from, volume.disk.block_count()).await?
        };
        let pending = volume.quotas.accounts.lock().next_changed(from);
        let Some(first) = recorded.into_iter().chain(pending).min() else { return Ok(None) };
        if first.is_directory() {
            from = QuotaId::group(crate::types::quota::DIRECTORY_IDS.end);
            continue;
        }
        let quota = account(volume, first, true).await?;
        // The pending change may cancel the recorded usage.
        if (quota.limit_blocks, quota.warn_blocks, quota.used_blocks) != (0, 0, 0) {
            return Ok(Some(quota));
        }
        let Some(id) = first.id.checked_add(1) else { return Ok(None) };
        from = QuotaId { id, ..first };
    }
}

/// The quotas that have a limit and are accounted on this mount, among the first `records_max` records of the quota
/// file. Their usage lacks the changes that peers have not written there yet.
pub(crate) async fn recorded_limits(volume: &Volume, records_max: usize) -> Result<Vec<Quota>, FsError> {
    /// The glock is released after this many records, so that a peer's update need not wait for the whole scan.
    const BATCH: usize = 256;
    let first = match (volume.quotas.mode().accounts(), directory::is_used(volume).await?) {
        (true, _) => QuotaId::user(0),
        (false, true) => QuotaId::group(crate::types::quota::DIRECTORY_IDS.start),
        (false, false) => return Ok(Vec::new()),
    };
    let mut index = file::index_of(first);
    let mut found = Vec::new();
    for _ in 0..records_max.div_ceil(BATCH) {
        let _lock = volume.quotas.lock_shared(&volume.glocks, true).await?;
        let ino = volume.quotas.file()?;
        let blocks = volume.blocks(ino);
        let dinode = volume.dinode(ino).await?;
        let mut scan = file::Scan::new(&blocks, &dinode, index, volume.disk.block_count());
        for _ in 0..BATCH {
            let Some((id, QuotaRecord { limit_blocks, warn_blocks, value_blocks })) = scan.next().await? else {
                return Ok(found);
            };
            index = file::index_of(id) + 1;
            if limit_blocks > 0 && (id.is_directory() || volume.quotas.mode().accounts()) {
                let pending = volume.quotas.accounts.lock().record(id).map_or(0, |(_, change)| change);
                let used_blocks = value_blocks.saturating_add(pending).try_into().unwrap_or(0);
                found.push(Quota { id, limit_blocks, warn_blocks, used_blocks });
            }
        }
    }
    Ok(found)
}

/// Changes the limits or the usage of `id`.
///
/// # Errors
/// `Unsupported` without a quota file, `OutOfRange` for an impossible block count, `NoSpace` for its record,
/// `ReadOnly`; read and journal errors.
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
    if change.used_blocks.is_some() && !volume.quotas.keeps_owners() {
        // This mount has not read the change files, whose changes would be added to the new usage later.
        return Err(FsError::Unsupported("setting quota usage on a mount with quota=off"));
    }
    let used = signed(change.used_blocks)?;
    let ino = volume.quotas.file()?;
    let account_refs = load::acquire(volume, &[id], true).await?;
    {
        let _lock = volume.glocks.lock(Name::QUOTAS, LockMode::Exclusive).await?;
        load::refresh(volume, id).await?;
        let mut stage = Stage::new(volume, ino);
        let (old, pending) =
            volume.quotas.accounts.lock().record(id).ok_or(FsError::Bug("held quota account is missing"))?;
        let record = QuotaRecord {
            limit_blocks: change.limit_blocks.unwrap_or(old.limit_blocks),
            warn_blocks: change.warn_blocks.unwrap_or(old.warn_blocks),
            // A later fold adds the pending change.
            value_blocks: used.map_or(old.value_blocks, |used| used.saturating_sub(pending)),
        };
        let mut dinode = volume.dinode(ino).await?;
        dinode.flags |= flags::JDATA;
        file::write(&mut stage, &mut dinode, id, &record, &[]).await?;
        stage.write_dinode(&dinode).await?;
        stage.set_quota(id, 0, record);
        stage.commit().await?;
    }
    let quota = volume.quotas.accounts.lock().quota(id);
    drop(account_refs);
    quota.ok_or(FsError::Bug("held quota account is missing"))
}

/// Folds all pending changes into the quota file. A change for whose record there is no space stays pending, which
/// loses nothing.
///
/// # Errors
/// `ReadOnly`; device errors, `Corrupt`, `Withdrawn`.
pub(crate) async fn sync(volume: &Volume) -> Result<(), FsError> {
    volume.check_writable()?;
    fold::fold(volume).await
}
