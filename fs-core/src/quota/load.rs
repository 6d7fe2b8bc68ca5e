//! Loads accounts from the quota file, and reloads those that another node may have changed.

use std::sync::atomic::Ordering;

use super::state::{BRIEFLY, Held};
use super::{QuotaId, Record, file};
use crate::age::Age;
use crate::error::FsError;
use crate::glock::service::{Mode as LockMode, Name};
use crate::volume::Volume;

/// Loads accounts, and keeps them in memory while the result exists. The caller must not hold the quota glock unless
/// all accounts are up to date.
///
/// `waits` allows waiting for a peer. It must be false while the caller holds a resource group.
///
/// # Errors
/// `Unsupported` without a quota file; `Contended`; read errors.
pub(super) async fn hold<'v>(volume: &'v Volume, ids: &[QuotaId], waits: bool) -> Result<Held<'v>, FsError> {
    let quotas = &volume.quotas;
    let mut held = Held { quotas, ids: Vec::with_capacity(ids.len()) };
    for id in ids {
        let is_known = quotas.accounts.lock().take(*id);
        let may_be_old = is_known && !waits && id.is_directory();
        if is_known {
            held.ids.push(*id);
            if is_up_to_date(volume, *id) || (may_be_old && quotas.is_blocked.load(Ordering::Relaxed)) {
                continue;
            }
        }
        // Under the glock, the quota file and the loaded accounts cannot diverge.
        let _lock = match quotas.lock_shared(&volume.glocks, waits).await {
            Err(FsError::Contended { .. }) if may_be_old => return Err(FsError::Contended { lock: BRIEFLY }),
            locked => locked?,
        };
        if is_known {
            renew(volume, *id).await?;
        } else {
            let (record, since) = read(volume, *id).await?;
            quotas.accounts.lock().insert(*id, record, since);
            held.ids.push(*id);
        }
    }
    Ok(held)
}

/// Whether no peer can have changed the quota file since the account was read.
fn is_up_to_date(volume: &Volume, id: QuotaId) -> bool {
    let glocks = &volume.glocks;
    !glocks.is_shared()
        || (glocks.has(Name::QUOTAS, LockMode::Shared)
            && volume.quotas.accounts.lock().since(id) == Some(glocks.since(Name::QUOTAS)))
}

/// Reads a record, and returns it with the grant of the quota glock, which the caller holds.
pub(super) async fn read(volume: &Volume, id: QuotaId) -> Result<(Record, Age), FsError> {
    let (since, ino) = (volume.glocks.since(Name::QUOTAS), volume.quotas.file()?);
    let dinode = volume.dinode(ino).await?;
    Ok((file::read(&volume.blocks(ino), &dinode, id).await?, since))
}

/// Rereads a loaded account if it may be stale. The caller holds the quota glock.
///
/// # Errors
/// `Corrupt`; read errors.
pub(super) async fn renew(volume: &Volume, id: QuotaId) -> Result<(), FsError> {
    if !is_up_to_date(volume, id) {
        let (record, since) = read(volume, id).await?;
        volume.quotas.accounts.lock().renew(id, record, since);
    }
    Ok(())
}
