//! Commits a transaction: reserves quota for it, and then applies it.
//!
//! This file and `fold.rs` call each other: a commit folds if the change file is full, and a fold commits transactions.

use super::charge::Postings;
use super::reservation::QuotaReservation;
use super::{QuotaId, directory, fold, load};
use crate::error::FsError;
use crate::stage::Stage;

impl<'v> Stage<'v> {
    /// Reserves quota and journal space, and applies the transaction. Returns its number.
    ///
    /// # Errors
    /// Before anything has changed: `QuotaExceeded`, `NoSpace` if the quota change file is full, device errors while
    /// log space is freed, `Withdrawn`.
    pub(crate) async fn commit(mut self) -> Result<u64, FsError> {
        if self.volume().quotas.directories.known_serial().is_none() && self.changes_tagged() {
            directory::serial(self.volume(), false).await?;
        }
        let postings = self.postings();
        if !postings.is_empty() {
            self.lock_awaited().await?;
        }
        let reservation = if postings.is_empty() { None } else { Some(Box::pin(self.reserve_quota(postings)).await?) };
        self.apply(reservation).await
    }

    /// Reserves the blocks and the change file slots for `postings`.
    ///
    /// # Errors
    /// `QuotaExceeded`; `Contended`; `NoSpace` if the change file is full and cannot be emptied now; read errors.
    async fn reserve_quota(&self, postings: Postings) -> Result<QuotaReservation<'v>, FsError> {
        let volume = self.volume();
        let quotas = &volume.quotas;
        let ids: Vec<QuotaId> = postings.keys().copied().collect();
        let account_refs = if self.holds_quota_glock() {
            load::acquire_locked(volume, &ids).await?
        } else {
            load::acquire(volume, &ids, false).await?
        };
        let enforce = self.is_limited() && quotas.mode().enforces();
        let mut reserved = quotas.accounts.lock().reserve(&postings, enforce)?;
        if reserved.is_none() && volume.glocks.is_shared() {
            // Fold in the background: the peer that holds the quota glock may need a glock of this transaction first.
            quotas.fold_requested.notify_one();
        } else if reserved.is_none() {
            // The change file is full. Folding frees its slots.
            Box::pin(fold::fold(volume)).await?;
            reserved = quotas.accounts.lock().reserve(&postings, enforce)?;
        }
        let slots = reserved.ok_or(FsError::NoSpace)?;
        QuotaReservation::new(volume, postings, slots, account_refs).await
    }
}
