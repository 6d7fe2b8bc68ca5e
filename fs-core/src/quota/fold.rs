//! Folds pending quota changes: moves them from this node's change file into the quota file.

use super::{QuotaId, QuotaRecord, file, load};
use crate::error::FsError;
use crate::format::dinode::flags;
use crate::glock::interrupt::InterruptibleSteps;
use crate::glock::service::{Mode as LockMode, Name};
use crate::stage::Stage;
use crate::types::InodeNo;
use crate::volume::Volume;

/// Records that one transaction changes at most.
const RECORDS_MAX: usize = 64;
/// The log blocks after which such a transaction ends. A record takes up to two, plus indirect blocks and the bitmaps
/// of allocated blocks.
const LOG_BLOCKS_MAX: usize = 96;

/// Folds all changes that are pending at the time of the call. A change stays pending if there is no space for its
/// record.
///
/// # Errors
/// Device errors, `Corrupt`, `Withdrawn`.
pub(super) async fn fold(volume: &Volume) -> Result<(), FsError> {
    let quotas = &volume.quotas;
    let _guard = quotas.folding.lock().await;
    let due = quotas.accounts.lock().changed();
    if due.is_empty() {
        return Ok(());
    }
    let ino = quotas.file()?;
    let mut left = due.as_slice();
    let steps = InterruptibleSteps::begin();
    while !left.is_empty() {
        let (done, result) = fold_with_restarts(volume, ino, left.get(..RECORDS_MAX).unwrap_or(left)).await?;
        match result {
            Ok(()) => {}
            // Retry one by one, because records in allocated blocks need no space.
            Err(FsError::NoSpace) if done > 1 => fold_each(volume, ino, left.get(..done).unwrap_or_default()).await?,
            Err(FsError::NoSpace) => {
                tracing::debug!("no space to extend the quota file; changes stay in the quota change file")
            }
            Err(error) => return Err(error),
        }
        left = left.get(done..).unwrap_or_default();
        steps.done();
    }
    Ok(())
}

async fn fold_each(volume: &Volume, ino: InodeNo, ids: &[QuotaId]) -> Result<(), FsError> {
    for id in ids {
        match fold_with_restarts(volume, ino, std::slice::from_ref(id)).await?.1 {
            Ok(()) | Err(FsError::NoSpace) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// As [`fold_some`], but restarts after `Contended`.
async fn fold_with_restarts(
    volume: &Volume,
    ino: InodeNo,
    ids: &[QuotaId],
) -> Result<(usize, Result<(), FsError>), FsError> {
    let attempt = || async move {
        match fold_some(volume, ino, ids).await {
            (_, Err(error @ FsError::Contended { .. })) => Err(error),
            ended => Ok(ended),
        }
    };
    volume.restart_if_contended(attempt).await
}

/// Folds the leading IDs of `ids` that fit in one transaction. Also returns the number of IDs that it attempted.
async fn fold_some(volume: &Volume, ino: InodeNo, ids: &[QuotaId]) -> (usize, Result<(), FsError>) {
    let mut taken = 0;
    let result = async {
        // Load the accounts first, because loading takes the quota glock.
        let _account_refs = load::acquire(volume, ids, true).await?;
        let _lock = volume.glocks.lock(Name::QUOTAS, LockMode::Exclusive).await?;
        let mut stage = Stage::new(volume, ino);
        let mut dinode = volume.dinode(ino).await?;
        dinode.flags |= flags::JDATA;
        for id in ids {
            taken += 1;
            load::refresh(volume, *id).await?;
            let known = volume.quotas.accounts.lock().record(*id);
            // Skip an account that has no pending change any more, or has been dropped.
            let Some((old, change)) = known.filter(|(_, change)| *change != 0) else { continue };
            // Usage may be negative if a peer has not yet folded the allocation of blocks that this node freed. In
            // single-node mode it can only result from a mount without accounting.
            let least = if volume.glocks.is_shared() { i64::MIN } else { 0 };
            let value_blocks = old.value_blocks.saturating_add(change).max(least);
            let record = QuotaRecord { value_blocks, ..old };
            file::write(&mut stage, &mut dinode, *id, &record, &[]).await?;
            stage.set_quota(*id, change.saturating_neg(), record);
            if stage.log_blocks() > LOG_BLOCKS_MAX {
                break;
            }
        }
        stage.write_dinode(&dinode).await?;
        stage.commit().await?;
        Ok(())
    };
    let result = result.await;
    (taken.max(1), result)
}
