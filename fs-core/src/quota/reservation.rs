//! The quota reservation of one transaction: booked when the transaction is applied, and otherwise cancelled.

use super::charge::Postings;
use super::state::AccountRefs;
use super::{QuotaId, Quotas};
use crate::error::FsError;
use crate::format::meta::BlockKind;
use crate::journal::change::SlotChange;
use crate::volume::Volume;

/// A transaction's reservation in the accounts. Dropping it without [`QuotaReservation::mark_applied`] cancels it.
#[must_use]
pub(crate) struct QuotaReservation<'v> {
    quotas: &'v Quotas,
    postings: Postings,
    slots: Vec<SlotChange>,
    /// The reservation has not been applied yet.
    is_pending: bool,
    /// Peers may allocate concurrently, so large changes must be folded early.
    is_shared: bool,
    _account_refs: AccountRefs<'v>,
}

impl<'v> QuotaReservation<'v> {
    /// Takes ownership of the reservation that the accounts have made for `postings`, and pins the blocks of its
    /// `slots`.
    ///
    /// # Errors
    /// Read errors.
    pub(super) async fn new(
        volume: &'v Volume,
        postings: Postings,
        slots: Vec<(QuotaId, u32)>,
        account_refs: AccountRefs<'v>,
    ) -> Result<Self, FsError> {
        let quotas = &volume.quotas;
        let is_shared = volume.glocks.is_shared();
        let slot_changes = Vec::with_capacity(slots.len());
        let mut reservation =
            Self { quotas, postings, slots: slot_changes, is_pending: true, is_shared, _account_refs: account_refs };
        for (id, slot) in slots {
            let location = quotas.changes.get().and_then(|changes| changes.locate(slot));
            let location = location.ok_or(FsError::Bug("slot beyond the end of the quota change file"))?;
            if !quotas.accounts.lock().is_pinned(location.block) {
                volume.cache.meta_pinned(location.block, BlockKind::QUOTA_CHANGE).await?;
                if !quotas.accounts.lock().mark_pinned(location.block) {
                    // Another operation has pinned it meanwhile, and one pin is enough.
                    volume.cache.unpin(location.block);
                }
            }
            let change = reservation.postings.get(&id).map_or(0, |posting| posting.change);
            let file = quotas.change_file;
            reservation.slots.push(SlotChange { file, addr: location.block, offset: location.offset, id, change });
        }
        Ok(reservation)
    }

    /// The transaction's updates of the change file.
    pub(crate) fn slots(&self) -> Vec<SlotChange> {
        self.slots.clone()
    }

    /// Turns the reservation into pending changes, when the transaction is applied.
    pub(crate) fn mark_applied(mut self) {
        self.is_pending = false;
        let (warned, needs_fold) = {
            let mut accounts = self.quotas.accounts.lock();
            (accounts.apply(&self.postings), self.is_shared && accounts.needs_fold(&self.postings))
        };
        if needs_fold {
            self.quotas.fold_requested.notify_one();
        }
        for quota in &warned {
            self.quotas.warn(quota);
        }
    }
}

impl Drop for QuotaReservation<'_> {
    fn drop(&mut self) {
        if self.is_pending {
            self.quotas.accounts.lock().cancel(&self.postings);
        }
    }
}
