//! Commits a transaction: reserves quota for it, and then applies it.
//!
//! This file and `fold.rs` call each other: a commit folds if the change file is full, and a fold commits transactions.

use super::charge::Postings;
use super::reservation::Charge;
use super::{QuotaId, directory, fold, load};
use crate::error::FsError;
use crate::stage::Stage;

impl<'v> Stage<'v> {
    /// Reserves journal space and applies everything. Returns the number of the transaction.
    ///
    /// # Errors
    /// Before anything has changed: `QuotaExceeded`, `NoSpace` where no more quotas can be kept account of, device errors
    /// while room is made, `Withdrawn`.
    pub async fn commit(mut self) -> Result<u64, FsError> {
        if self.volume().quotas.directories.known_serial().is_none() && self.changes_tagged() {
            directory::serial(self.volume(), false).await?;
        }
        let postings = self.postings();
        let charge = if postings.is_empty() { None } else { Some(Box::pin(self.promise_quota(postings)).await?) };
        self.apply(charge).await
    }

    /// Promises what `postings` ask for.
    ///
    /// # Errors
    /// `QuotaExceeded`; `Contended`; `NoSpace` when the change file is full, and cannot be emptied; errors of reading.
    async fn promise_quota(&self, postings: Postings) -> Result<Charge<'v>, FsError> {
        let volume = self.volume();
        let quotas = &volume.quotas;
        let ids: Vec<QuotaId> = postings.keys().copied().collect();
        let held = load::hold(volume, &ids, false).await?;
        let enforce = self.is_limited() && quotas.mode.enforces();
        let mut promised = quotas.accounts.lock().promise(&postings, enforce)?;
        if promised.is_none() && volume.glocks.is_shared() {
            // Another node may need what this transaction has locked, before it gives the quota file back.
            quotas.due.notify_one();
        } else if promised.is_none() {
            // The change file is full of what could be in the quota file.
            Box::pin(fold::fold(volume)).await?;
            promised = quotas.accounts.lock().promise(&postings, enforce)?;
        }
        let slots = promised.ok_or(FsError::NoSpace)?;
        Charge::new(volume, postings, slots, held).await
    }
}
