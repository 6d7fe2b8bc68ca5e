//! Passes a payload from an exclusive holder to the requesters that its demotion unblocks.
//!
//! The master attaches it to the grants that it makes while it handles that demotion, and stores nothing. So no other
//! node can have held the resource in between, and recovery has nothing to rebuild. A payload is dropped if no request
//! can be granted at once, or if the master or the requester has not announced support.

use std::collections::BTreeMap;

use crate::lockspace::recovery::footprint::EXTENSIONS;
use crate::lockspace::{Fault, Input, Lockspace, Misuse};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::table::ArenaIndex;
use crate::wire::{Extension, Message, Payload};

/// A node announces support by confirming the registration of this name, which earlier releases ignore.
pub(crate) const PAYLOADS: ResourceName = ResourceName { number: 2, ..EXTENSIONS };

#[derive(Debug, Default)]
pub(crate) struct Payloads {
    pub(crate) is_enabled: bool,
    /// The payload of the demotion or grant that is being handled, with its resource.
    passing: Option<(ArenaIndex, Payload)>,
    /// The payloads of this node's locks that still have the mode in which they were granted.
    pub(crate) received: BTreeMap<LockId, Payload>,
}

impl Lockspace {
    /// Announces support for payloads. Call it before the first epoch.
    #[must_use]
    pub const fn with_payloads(mut self) -> Self {
        self.payloads.is_enabled = true;
        self
    }

    /// Whether every member has announced support for payloads.
    #[must_use]
    pub fn all_take_payloads(&self) -> bool {
        self.payloads.is_enabled && self.is_settled() && self.peers.iter().all(|peer| peer.takes_payloads)
    }

    /// As [`Self::handle`]. If `input` demotes an exclusive lock, `payload` goes with it.
    ///
    /// # Errors
    /// As [`Self::handle`].
    pub fn handle_with_payload(&mut self, input: Input, payload: Option<Payload>) -> Result<(), Misuse> {
        if let (Input::Unlock { lock, .. } | Input::Convert { lock, .. }, Some(payload)) = (&input, payload) {
            self.payloads.passing = self.resource_held(self.me, *lock, Some(Mode::Exclusive)).zip(Some(payload));
        }
        let result = self.handle(input);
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
        self.base_message(from, message);
        self.payloads.passing = None;
    }

    fn passing(&self, resource: ArenaIndex) -> Option<Payload> {
        self.payloads.passing.as_ref().filter(|(of, _)| *of == resource).map(|(_, payload)| payload.clone())
    }

    /// Sends a demotion or a grant of `resource`, with the passing payload if the receiver supports payloads.
    pub(crate) fn send_with_payload(&mut self, slot: u16, resource: ArenaIndex, message: Message) {
        let is_supported = |_: &Payload| self.peers.iter().any(|peer| peer.id.slot == slot && peer.takes_payloads);
        match self.passing(resource).filter(is_supported) {
            Some(payload) => self.send_slot(slot, &Extension::WithPayload { message, payload }),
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
