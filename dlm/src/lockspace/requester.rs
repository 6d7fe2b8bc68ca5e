//! The requester role: requests, converts, cancels and unlocks this node's own locks, and handles the masters' replies.

use super::{Fault, Lockspace, Misuse, Output, Phase, RequestFlags};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Lock, Master};
use crate::value::{LockValueBlock, VALUE_BYTES_MAX};
use crate::wire::{Message, Refusal};

impl Lockspace {
    pub(super) fn request_lock(
        &mut self,
        lock: LockId,
        name: ResourceName,
        mode: Mode,
        flags: RequestFlags,
    ) -> Result<(), Misuse> {
        self.check_new_id(lock)?;
        let resource = self.table.find_or_insert(name).ok_or(Misuse::TooMany)?;
        let index = self.new_lock(resource, lock)?;
        self.record_request(index, mode, flags);
        if self.masters(resource) {
            self.process_request(index)
        } else {
            self.send_request(index)
        }
        Ok(())
    }

    /// Creates a resource with this node as its master, grants the lock at once, and registers the name.
    pub(super) fn create(&mut self, lock: LockId, name: ResourceName, mode: Mode) -> Result<(), Misuse> {
        self.check_new_id(lock)?;
        if self.leaving.contains(&self.me.slot) || self.phase == Phase::Suspended {
            return Err(Misuse::Leaving);
        }
        if self.table.find(name).is_some() {
            return Err(Misuse::Exists);
        }
        let resource = self.table.find_or_insert(name).ok_or(Misuse::TooMany)?;
        let index = self.new_lock(resource, lock)?;
        if let Some(resource) = self.table.resource_mut(resource) {
            resource.master = Master::Here;
            resource.unregistered = true;
        }
        if let Some(lock) = self.table.lock_mut(index) {
            lock.op = 1;
            lock.held = Some(mode);
        }
        self.outputs.push_back(Output::Granted { lock, mode, value: None });
        let directory_node = self.directory.node_of(bucket_of(name));
        self.unregistered.insert(name, directory_node == Some(self.me));
        match directory_node {
            Some(directory_node) if directory_node != self.me => self.send(directory_node, &Message::Register { name }),
            _ if self.backup_node(name).is_some() => self.back_up(name),
            _ if self.directory.is_complete(name) || mutant!(RegisteredTooEarly) => self.confirm_registered(name),
            _ => (),
        }
        Ok(())
    }

    /// Converts a lock. A down-conversion takes effect at once; any other conversion is a request to the master.
    pub(super) fn convert(
        &mut self,
        lock: LockId,
        mode: Mode,
        flags: RequestFlags,
        value: Option<Vec<u8>>,
    ) -> Result<(), Misuse> {
        let (index, resource, held) = self.held_lock(lock)?;
        self.payloads.received.remove(&lock);
        if !held.covers(mode) {
            if value.is_some() {
                return Err(Misuse::Value);
            }
            if flags.alternate.is_some_and(|alternate| !alternate.covers(held)) {
                return Err(Misuse::Alternate);
            }
            self.record_request(index, mode, flags);
            if self.masters(resource) {
                self.table.move_last(index);
                self.process_request(index);
            } else {
                self.send_request(index);
            }
            return Ok(());
        }
        let value = self.set_value(resource, held, value)?;
        self.save_value_if_masterless(resource, held);
        let Some(entry) = self.table.lock_mut(index) else { return Err(Misuse::NoSuchLock) };
        entry.op = entry.op.wrapping_add(1);
        entry.held = Some(mode);
        entry.notified = None;
        let op = entry.op;
        match self.table.resource(resource).map(|resource| resource.master) {
            Some(Master::Here) => self.grant_pending(resource),
            Some(Master::Member(slot)) => {
                self.send_with_payload(slot, resource, Message::Down { lock, op, mode, value })
            }
            // There is no master. The report to the next one carries the new mode.
            _ => (),
        }
        Ok(())
    }

    pub(super) fn unlock(&mut self, lock: LockId, value: Option<Vec<u8>>) -> Result<(), Misuse> {
        let (index, resource, held) = self.held_lock(lock)?;
        let value = self.set_value(resource, held, value)?;
        self.save_value_if_masterless(resource, held);
        self.payloads.received.remove(&lock);
        self.release_ranges_if_last_lock(resource, index);
        self.table.remove_lock(index);
        match self.table.resource(resource).map(|resource| resource.master) {
            Some(Master::Here) => self.grant_pending(resource),
            Some(Master::Member(slot)) => self.send_with_payload(slot, resource, Message::Unlock { lock, value }),
            _ => (),
        }
        self.free_if_unused(resource);
        Ok(())
    }

    /// Cancels a pending request. A remote master is sent `Cancel` only after it has replied `Queued`.
    pub(super) fn cancel(&mut self, lock: LockId) -> Result<(), Misuse> {
        self.check_membership()?;
        // The request may have completed already, with an output that the caller has not polled yet.
        let Some(index) = self.table.find_lock(self.me.slot, lock) else { return Ok(()) };
        let Some(entry) = self.table.lock(index).filter(|lock| lock.wanted.is_some()) else { return Ok(()) };
        let resource = entry.resource;
        let queued = entry.queued;
        let is_cancelled = entry.cancelled;
        let op = entry.op;
        // While this node is becoming the master, a grant from the previous master may still be in flight.
        if self.masters(resource) && !self.withholds_replies(resource) {
            self.refuse(index, Refusal::Cancelled);
            self.grant_pending(resource);
            self.free_if_unused(resource);
        } else if !is_cancelled {
            if let Some(entry) = self.table.lock_mut(index) {
                entry.cancelled = true;
            }
            if queued {
                self.send_to_master(resource, &Message::Cancel { lock, op });
            }
        }
        Ok(())
    }

    pub(super) fn check_membership(&self) -> Result<(), Misuse> {
        match self.phase {
            Phase::Outside | Phase::Evicted => Err(Misuse::Outside),
            _ => Ok(()),
        }
    }

    fn check_new_id(&self, lock: LockId) -> Result<(), Misuse> {
        self.check_membership()?;
        if self.lock_highest.is_some_and(|highest| lock <= highest) { Err(Misuse::IdNotFresh) } else { Ok(()) }
    }

    fn new_lock(&mut self, resource: ArenaIndex, lock: LockId) -> Result<ArenaIndex, Misuse> {
        let index = self.table.add_lock(resource, self.me.slot, lock).ok_or(Misuse::TooMany)?;
        self.lock_highest = Some(lock);
        Ok(index)
    }

    /// Returns the index, resource and mode of a lock of this node that is granted and has no request pending.
    fn held_lock(&self, lock: LockId) -> Result<(ArenaIndex, ArenaIndex, Mode), Misuse> {
        self.check_membership()?;
        let index = self.table.find_lock(self.me.slot, lock).ok_or(Misuse::NoSuchLock)?;
        let lock = self.table.lock(index).ok_or(Misuse::NoSuchLock)?;
        match (lock.held, lock.wanted) {
            (Some(held), None) => Ok((index, lock.resource, held)),
            _ => Err(Misuse::Waits),
        }
    }

    /// Records a new request in a lock, under the lock's next sequence number.
    fn record_request(&mut self, lock: ArenaIndex, mode: Mode, flags: RequestFlags) {
        if let Some(lock) = self.table.lock_mut(lock) {
            lock.op = lock.op.wrapping_add(1);
            lock.wanted = Some(mode);
            lock.alternate = flags.alternate;
            lock.try_only = flags.try_only;
            lock.queued = false;
            lock.cancelled = false;
        }
    }

    /// Sets the local copy of the LVB for a holder of mode `held`. Returns the new LVB, to be sent to the master.
    fn set_value(
        &mut self,
        resource: ArenaIndex,
        held: Mode,
        value: Option<Vec<u8>>,
    ) -> Result<Option<LockValueBlock>, Misuse> {
        let Some(bytes) = value else { return Ok(None) };
        if bytes.len() > VALUE_BYTES_MAX || !held.sets_value() {
            return Err(Misuse::Value);
        }
        let Some(resource) = self.table.resource_mut(resource) else { return Err(Misuse::NoSuchLock) };
        let sequence = resource.value.as_ref().map_or(0, |value| value.sequence).saturating_add(1);
        let value = LockValueBlock { sequence, valid: true, bytes: bytes.into() };
        resource.value = Some(Box::new(value.clone()));
        Ok(Some(value))
    }

    /// Sends the pending request of a lock to the master or, if that is not known, to the directory node. Idempotent.
    pub(super) fn send_request(&mut self, lock: ArenaIndex) {
        let Some((name, request)) = self.request_of(lock) else { return };
        let Some(entry) = self.table.lock(lock) else { return };
        let resource = entry.resource;
        let converts = entry.held.is_some();
        let Some(master) = self.table.resource(resource).map(|resource| resource.master) else { return };
        match master {
            Master::Here => self.process_request(lock),
            Master::Member(slot) if converts => self.send_slot(slot, &Message::Convert { request }),
            Master::Member(slot) => self.send_slot(slot, &Message::Request { name, request }),
            // The conversion is sent after the lock has been reported to the next master.
            Master::Lost | Master::Unknown if converts => (),
            Master::Lost | Master::Unknown => match self.directory.node_of(bucket_of(name)) {
                Some(directory_node) if directory_node == self.me => self.directory_request(self.me, name, request),
                Some(directory_node) => self.send(directory_node, &Message::Request { name, request }),
                None => (),
            },
        }
    }

    pub(super) fn send_to_master(&mut self, resource: ArenaIndex, message: &Message) {
        if let Some(Master::Member(slot)) = self.table.resource(resource).map(|resource| resource.master) {
            self.send_slot(slot, message);
        }
    }

    /// Returns the lock whose pending request a reply answers, and updates the resource's master from the sender.
    ///
    /// If the lock is unknown, it was unlocked meanwhile or requested twice, and the sender is sent an `Unlock` for it.
    /// `refused`: the reply is a refusal, so the sender has kept nothing of the request.
    fn match_reply(&mut self, from: NodeId, lock: LockId, op: u32, refused: bool) -> Option<ArenaIndex> {
        let Some(index) = self.table.find_lock(self.me.slot, lock) else {
            if !mutant!(UnknownGrantKept) {
                self.send(from, &Message::Unlock { lock, value: None });
            }
            return None;
        };
        let entry = self.table.lock(index)?;
        // A duplicate reply: the request has completed already.
        if entry.wanted.is_none() || entry.op != op {
            return None;
        }
        // The known master stays while this node holds a lock there; a former master's refusal may still arrive.
        // Another request that is only queued there is weaker evidence, since it may have been cancelled and the
        // resource freed. A grant or `Queued` from a newer master overrides that evidence, but a refusal does not.
        let pins_master = |lock: &Lock| lock.held.is_some() || refused && lock.queued;
        let master_is_pinned = entry.held.is_some()
            || self.table.locks_of(entry.resource).any(|(other, lock)| other != index && pins_master(lock));
        let late = self.peers.get(from).is_none_or(|peer| peer.epoch != self.epoch);
        let sender_resigned = late && self.leaving.contains(&from.slot);
        let resource = self.table.resource_mut(entry.resource)?;
        match resource.master {
            // A peer's report has already made this node start to rebuild the resource.
            Master::Here if sender_resigned && resource.rebuilding => (),
            Master::Here => {
                self.fault(from, Fault::Place("a reply"));
                return None;
            }
            Master::Member(_) if master_is_pinned => (),
            // The sender is leaving, but sent this reply before it entered the epoch that says so.
            _ if sender_resigned => resource.master = Master::Lost,
            _ => resource.master = Master::Member(from.slot),
        }
        Some(index)
    }

    pub(super) fn on_granted(
        &mut self,
        from: NodeId,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<LockValueBlock>,
    ) {
        let Some(index) = self.match_reply(from, lock, op, false) else { return };
        let Some(entry) = self.table.lock_mut(index) else { return };
        entry.held = Some(mode);
        entry.wanted = None;
        entry.queued = false;
        entry.cancelled = false;
        let resource = entry.resource;
        // Through another lock, this node may have set a newer LVB since the grant was sent.
        let holds_another = self.table.locks_of(resource).any(|(other, lock)| other != index && lock.held.is_some());
        if let Some(resource) = self.table.resource_mut(resource) {
            let sequence = |value: Option<&LockValueBlock>| value.map_or(0, |value| value.sequence);
            if !holds_another || sequence(value.as_ref()) >= sequence(resource.value.as_deref()) {
                resource.value = value.clone().map(Box::new);
            }
        }
        self.receive_payload(resource, lock);
        self.outputs.push_back(Output::Granted { lock, mode, value });
    }

    pub(super) fn on_queued(&mut self, from: NodeId, lock: LockId, op: u32) {
        let Some(index) = self.match_reply(from, lock, op, false) else { return };
        let Some(entry) = self.table.lock_mut(index) else { return };
        entry.queued = true;
        if entry.cancelled {
            self.send(from, &Message::Cancel { lock, op });
        }
    }

    pub(super) fn on_refused(&mut self, from: NodeId, lock: LockId, op: u32, reason: Refusal) {
        let Some(index) = self.table.find_lock(self.me.slot, lock) else { return };
        if self.match_reply(from, lock, op, true).is_some() {
            self.refuse_own_request(index, reason);
        }
    }

    /// Ends a request of this node that was refused, by a remote master or locally. A new lock is removed.
    pub(super) fn refuse_own_request(&mut self, index: ArenaIndex, reason: Refusal) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        lock.wanted = None;
        lock.queued = false;
        lock.cancelled = false;
        let id = lock.id;
        let held = lock.held;
        let resource = lock.resource;
        if held.is_none() {
            self.table.remove_lock(index);
            self.free_if_unused(resource);
        }
        self.outputs.push_back(Output::Refused { lock: id, reason, held });
    }

    pub(super) fn on_blocking(&mut self, lock: LockId, wanted: Mode) {
        let held = self.table.find_lock(self.me.slot, lock).and_then(|index| self.table.lock(index)?.held);
        if held.is_some_and(|held| !held.compatible(wanted)) {
            self.outputs.push_back(Output::Blocking { lock, wanted });
        }
    }

    /// Completes the registration of a resource that this node has created or that has migrated here: the directory
    /// node has recorded it.
    pub(super) fn confirm_registered(&mut self, name: ResourceName) {
        if self.unregistered.remove(&name).is_none() {
            return;
        }
        if let Some(index) = self.table.find(name)
            && let Some(resource) = self.table.resource_mut(index)
            && std::mem::take(&mut resource.unregistered)
        {
            self.outputs.push_back(Output::Registered { name });
        }
    }
}
