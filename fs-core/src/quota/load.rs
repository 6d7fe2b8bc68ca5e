//! Loads accounts from the quota file, and reloads those that another node may have changed.

use std::sync::atomic::Ordering;

use super::state::{AccountRefs, QUOTAS_WITH_TIMEOUT};
use super::{QuotaId, QuotaRecord, file};
use crate::error::FsError;
use crate::glock::service::{Mode as LockMode, Name};
use crate::types::grant_seq::GrantSeq;
use crate::volume::Volume;

/// Loads accounts, and keeps them in memory while the result exists. The caller must not hold the quota glock unless
/// all accounts are up to date.
///
/// `waits` allows waiting for a peer. It must be false while the caller holds a resource group, because the quota glock
/// comes before those in the lock order.
///
/// # Errors
/// `Unsupported` without a quota file; `Contended`; read errors.
pub(super) async fn acquire<'v>(volume: &'v Volume, ids: &[QuotaId], waits: bool) -> Result<AccountRefs<'v>, FsError> {
    let quotas = &volume.quotas;
    let mut account_refs = AccountRefs { quotas, ids: Vec::with_capacity(ids.len()) };
    for id in ids {
        let is_known = quotas.accounts.lock().acquire(*id);
        // A transaction may use the last known record of a directory quota. Otherwise one failed node that holds the
        // quota glock would stop the writers in all directory quotas.
        let tolerates_stale = is_known && !waits && id.is_directory();
        if is_known {
            account_refs.ids.push(*id);
            if is_up_to_date(volume, *id) {
                continue;
            }
            // The last wait for the glock has timed out. The background work retries it, so this caller need not.
            if tolerates_stale && quotas.is_blocked.load(Ordering::Relaxed) {
                continue;
            }
        }
        // Under the glock, the quota file and the loaded accounts cannot diverge.
        let _lock = match quotas.lock_shared(&volume.glocks, waits).await {
            Err(FsError::Contended { .. }) if tolerates_stale => {
                // The operation restarts, and waits for the glock only for a limited time.
                return Err(FsError::Contended { lock: QUOTAS_WITH_TIMEOUT });
            }
            locked => locked?,
        };
        if is_known {
            refresh(volume, *id).await?;
        } else {
            // The reference exists only once the account is loaded, so a failure must leave none to drop.
            insert(volume, *id).await?;
            account_refs.ids.push(*id);
        }
    }
    Ok(account_refs)
}

/// As [`acquire`], for a caller that holds the quota glock.
pub(super) async fn acquire_locked<'v>(volume: &'v Volume, ids: &[QuotaId]) -> Result<AccountRefs<'v>, FsError> {
    let quotas = &volume.quotas;
    let mut account_refs = AccountRefs { quotas, ids: Vec::with_capacity(ids.len()) };
    for id in ids {
        let is_known = quotas.accounts.lock().acquire(*id);
        if !is_known {
            insert(volume, *id).await?;
        }
        account_refs.ids.push(*id);
        refresh(volume, *id).await?;
    }
    Ok(account_refs)
}

/// Loads an account with one reference. The caller holds the quota glock.
async fn insert(volume: &Volume, id: QuotaId) -> Result<(), FsError> {
    let (record, since) = read(volume, id).await?;
    volume.quotas.accounts.lock().insert(id, record, since);
    Ok(())
}

/// Whether no peer can have changed the quota file since the account was read.
fn is_up_to_date(volume: &Volume, id: QuotaId) -> bool {
    let glocks = &volume.glocks;
    // A peer changes the file only under the glock, so it is enough that this node still has the same grant.
    !glocks.is_shared()
        || (glocks.has(Name::QUOTAS, LockMode::Shared)
            && volume.quotas.accounts.lock().since(id) == Some(glocks.grant_seq(Name::QUOTAS)))
}

/// Reads a record, and returns it with the grant of the quota glock, which the caller holds.
pub(super) async fn read(volume: &Volume, id: QuotaId) -> Result<(QuotaRecord, GrantSeq), FsError> {
    let since = volume.glocks.grant_seq(Name::QUOTAS);
    let ino = volume.quotas.file()?;
    let dinode = volume.dinode(ino).await?;
    Ok((file::read(&volume.blocks(ino), &dinode, id).await?, since))
}

/// Rereads a loaded account if it may be stale. The caller holds the quota glock.
///
/// # Errors
/// `Corrupt`; read errors.
pub(super) async fn refresh(volume: &Volume, id: QuotaId) -> Result<(), FsError> {
    if !is_up_to_date(volume, id) {
        let (record, since) = read(volume, id).await?;
        volume.quotas.accounts.lock().refresh(id, record, since);
    }
    Ok(())
}
