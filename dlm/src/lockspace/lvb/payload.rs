//! Passes a payload from an exclusive holder to the requesters that its demotion unblocks.
//!
//! The master attaches it to the grants that it makes while it handles that demotion, and stores nothing. So no other
//! node can have held the resource in between, and recovery has nothing to rebuild. A payload is dropped if no request
//! can be granted at once.

use std::collections::BTreeMap;

use crate::lockspace::{Fault, Lockspace};
use crate::mode::Mode;
use crate::name::{LockId, NodeId};
use crate::table::ArenaIndex;
use crate::wire::{Message, Payload};

#[derive(Debug, Default)]
pub(crate) struct Payloads {
    /// The payload of the demotion or grant that is being handled, with its resource.
    passing: Option<(ArenaIndex, Payload)>,
    /// The payloads of this node's locks that still have the mode in which they were granted.
    pub(crate) received: BTreeMap<LockId, Payload>,
}

impl Lockspace {
    /// Calls `demote`, which converts or unlocks `lock`. If that lock is exclusive, `payload` goes with the demotion.
    pub(crate) fn demote_with<T>(
        &mut self,
        lock: LockId,
        payload: Option<Payload>,
        demote: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.payloads.passing =
            payload.and_then(|payload| Some((self.resource_held(self.me, lock, Some(Mode::Exclusive))?, payload)));
        let result = demote(self);
        self.payloads.passing = None;
        result
    }

    /// The payload that came with the grant of `lock`.
    pub fn take_payload(&mut self, lock: LockId) -> Option<Payload> {
        self.payloads.received.remove(&lock)
    }

    /// The resource of a lock, if the lock's granted mode is exactly `held`.
    fn resource_held(&self, owner: NodeId, lock: LockId, held: Option<Mode>) -> Option<ArenaIndex> {
        let lock = self.table.lock(self.table.find_lock(owner.slot, lock)?)?;
        (lock.held == held).then_some(lock.resource)
    }

    pub(crate) fn on_payload(&mut self, from: NodeId, message: Message, payload: Payload) {
        let resource = match message {
            Message::Unlock { lock, .. } | Message::Down { lock, .. } => {
                self.resource_held(from, lock, Some(Mode::Exclusive))
            }
            Message::Granted { lock, .. } => self.resource_held(self.me, lock, None),
            _ => return self.fault(from, Fault::Order("a payload")),
        };
        self.payloads.passing = resource.zip(Some(payload));
        self.message(from, message);
        self.payloads.passing = None;
    }

    fn passing(&self, resource: ArenaIndex) -> Option<Payload> {
        self.payloads.passing.as_ref().filter(|(of, _)| *of == resource).map(|(_, payload)| payload.clone())
    }

    /// Sends a demotion or a grant of `resource`, with the passing payload.
    pub(crate) fn send_with_payload(&mut self, slot: u16, resource: ArenaIndex, message: Message) {
        match self.passing(resource) {
            Some(payload) => self.send_slot(slot, &Message::WithPayload { message: Box::new(message), payload }),
            None => self.send_slot(slot, &message),
        }
    }

    /// Keeps the passing payload for `lock` of this node, which is being granted.
    pub(crate) fn receive_payload(&mut self, resource: ArenaIndex, lock: LockId) {
        if let Some(payload) = self.passing(resource) {
            self.payloads.received.insert(lock, payload);
        }
    }
}
