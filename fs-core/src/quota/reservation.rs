//! The quota reservation of one transaction: booked when the transaction is applied, and otherwise cancelled.

use super::charge::Postings;
use super::state::Held;
use super::{QuotaId, Quotas};
use crate::error::FsError;
use crate::format::meta::BlockKind;
use crate::journal::change::SlotChange;
use crate::volume::Volume;

/// A transaction's reservation in the accounts. Dropping it without [`QuotaReservation::mark_applied`] cancels it.
#[must_use]
pub(crate) struct Charge<'v> {
    quotas: &'v Quotas,
    postings: Postings,
    slots: Vec<SlotChange>,
    /// The reservation has not been applied yet.
    open: bool,
    /// Peers may allocate concurrently, so large changes must be folded early.
    is_shared: bool,
    _held: Held<'v>,
}

impl<'v> Charge<'v> {
    /// Takes ownership of the reservation that the accounts have made for `postings`, and pins the blocks of its
    /// `slots`.
    ///
    /// # Errors
    /// Read errors.
    pub(super) async fn new(
        volume: &'v Volume,
        postings: Postings,
        slots: Vec<(QuotaId, u32)>,
        held: Held<'v>,
    ) -> Result<Self, FsError> {
        let quotas = &volume.quotas;
        let (is_shared, room) = (volume.glocks.is_shared(), Vec::with_capacity(slots.len()));
        let mut charge = Self { quotas, postings, slots: room, open: true, is_shared, _held: held };
        for (id, slot) in slots {
            let place = quotas.changes.get().and_then(|changes| changes.place(slot));
            let place = place.ok_or(FsError::Bug("slot beyond the end of the quota change file"))?;
            if !quotas.accounts.lock().is_pinned(place.block) {
                volume.cache.meta_pinned(place.block, BlockKind::QUOTA_CHANGE).await?;
                if !quotas.accounts.lock().pinned(place.block) {
                    // Another operation has pinned it meanwhile, and one pin is enough.
                    volume.cache.unpin(place.block);
                }
            }
            let change = charge.postings.get(&id).map_or(0, |posting| posting.change);
            let file = quotas.change_file;
            charge.slots.push(SlotChange { file, addr: place.block, offset: place.offset, id, change });
        }
        Ok(charge)
    }

    /// The transaction's updates of the change file.
    pub(crate) fn slots(&self) -> Vec<SlotChange> {
        self.slots.clone()
    }

    /// Turns the reservation into pending changes, when the transaction is applied.
    pub(crate) fn applied(mut self) {
        self.open = false;
        let (warned, is_due) = {
            let mut accounts = self.quotas.accounts.lock();
            (accounts.applied(&self.postings), self.is_shared && accounts.is_due(&self.postings))
        };
        if is_due {
            self.quotas.due.notify_one();
        }
        warned.iter().for_each(|quota| self.quotas.warn(quota));
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        if self.open {
            self.quotas.accounts.lock().withdraw(&self.postings);
        }
    }
}
