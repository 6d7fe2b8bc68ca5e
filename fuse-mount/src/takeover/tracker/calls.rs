//! Records in the ledger each change that a request has shipped to a peer.
//!
//! A node that is cut off ends its daemon without the peer's reply. The next daemon repeats the request, and the record
//! lets the filesystem find out first whether the change has taken effect.

use std::collections::BTreeMap;
use std::sync::Arc;

use fs_core::glock::calls::{CallRecord, CallWords};
use fuse::native::abi::requests::{InHeader, WriteIn};
use fuse::native::intercept::ChangeWatch;

use super::{IntakeMode, Tracker};
use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable, RequestSlot, state};

/// A record has the ID of its request, the call, and the data of a WRITE.
const CALL: usize = 1;
const DATA: usize = CALL + size_of::<CallWords>() / 8;
const WRITE_HEADER_BYTES: usize = size_of::<InHeader>() + size_of::<WriteIn>();

/// The records, by the IDs of their requests.
#[derive(Debug, Default)]
pub(super) struct Calls {
    own: BTreeMap<u64, LedgerRecord>,
    inherited: BTreeMap<u64, LedgerRecord>,
}

impl Calls {
    /// Keeps the records whose requests still wait, and gives each long WRITE its data back.
    pub(super) fn load(ledger: &Ledger) -> Self {
        let (mut calls, requests) = (Self::default(), ledger.requests());
        for record in ledger.records(LedgerTable::Calls) {
            let is_owner = |slot: &&RequestSlot| slot.unique() == record.get(0) && slot.has(state::SHIPPED);
            let Some(slot) = requests.iter().find(is_owner) else {
                ledger.free(LedgerTable::Calls, record);
                continue;
            };
            let whole = || [&slot.stored_bytes()[..WRITE_HEADER_BYTES], &record.bytes(DATA)].concat();
            // Without its data the request fails as malformed.
            ledger.defer(*slot, whole).ok();
            calls.inherited.insert(slot.unique(), record);
        }
        calls
    }

    pub(super) fn remove(&mut self, ledger: &Ledger, unique: u64) {
        ledger.free_all(LedgerTable::Calls, self.own.remove(&unique).or_else(|| self.inherited.remove(&unique)));
    }
}

/// Keeps the slot of a running request current, so that it shows whether the next daemon can repeat the request.
pub(super) struct RequestWatch {
    pub(super) tracker: Arc<Tracker>,
    pub(super) slot: RequestSlot,
}

impl ChangeWatch for RequestWatch {
    fn on_change(&self) {
        self.slot.mark(state::UNAPPLIED, false);
    }
}

impl CallRecord for RequestWatch {
    fn store(&self, call: CallWords, data: &[u8]) -> bool {
        let (ledger, intake) = (&self.tracker.ledger, self.tracker.intake.read());
        let mut calls = self.tracker.calls.lock();
        // A new change could replace the receipt of an inherited one.
        if *intake == IntakeMode::Closed || !calls.inherited.is_empty() {
            return false;
        }
        let record = ledger.allocate(LedgerTable::Calls);
        record.set_bytes(DATA, if self.slot.is_complete() { &[] } else { data });
        call.into_iter().enumerate().for_each(|(index, word)| record.set(CALL + index, word));
        record.set(0, self.slot.unique());
        self.slot.mark(state::SHIPPED, true);
        calls.own.insert(self.slot.unique(), record);
        true
    }

    fn clear(&self) {
        let intake = self.tracker.intake.read();
        if *intake != IntakeMode::Closed {
            self.slot.mark(state::SHIPPED, false);
            self.tracker.calls.lock().remove(&self.tracker.ledger, self.slot.unique());
        }
    }

    fn inherited(&self) -> Option<CallWords> {
        let find = || self.tracker.calls.lock().inherited.get(&self.slot.unique()).copied();
        let record = self.slot.has(state::SHIPPED).then(find)??;
        Some(std::array::from_fn(|index| record.get(CALL + index)))
    }
}
