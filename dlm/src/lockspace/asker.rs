//! The requester role: requests, converts, cancels and unlocks this node's own locks, and handles the masters' replies.

use super::{Fault, Lockspace, Manner, Misuse, Output, Phase};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Lock, Master};
use crate::value::{VALUE_BYTES_MAX, Value};
use crate::wire::{Message, Refusal};

impl Lockspace {
    pub(super) fn ask(&mut self, lock: LockId, name: ResourceName, mode: Mode, manner: Manner) -> Result<(), Misuse> {
        self.check_fresh(lock)?;
        let resource = self.table.find_or_make(name).ok_or(Misuse::TooMany)?;
        let index = self.new_lock(resource, lock)?;
        self.want(index, mode, manner);
        if self.masters(resource) {
            self.wish_arrived(index)
        } else {
            self.send_wish(index)
        }
        Ok(())
    }

    /// Creates a resource with this node as its master, grants the lock at once, and registers the name.
    pub(super) fn create(&mut self, lock: LockId, name: ResourceName, mode: Mode) -> Result<(), Misuse> {
        self.check_fresh(lock)?;
        if self.leaving.contains(&self.me.slot) || self.phase == Phase::Suspended {
            return Err(Misuse::Leaving);
        }
        if self.table.find(name).is_some() {
            return Err(Misuse::Exists);
        }
        let resource = self.table.find_or_make(name).ok_or(Misuse::TooMany)?;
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
        let home = self.home.of(bucket_of(name));
        self.unregistered.insert(name, home == Some(self.me));
        match home {
            Some(home) if home != self.me => self.send(home, &Message::Register { name }),
            _ if self.backup_node(name).is_some() => self.back_up(name),
            _ if self.home.is_complete(name) || mutant!(RegisteredTooEarly) => self.confirm_registered(name),
            _ => (),
        }
        Ok(())
    }

    /// Converts a lock. A down-conversion takes effect at once; any other conversion is a request to the master.
    pub(super) fn convert(
        &mut self,
        lock: LockId,
        mode: Mode,
        manner: Manner,
        value: Option<Vec<u8>>,
    ) -> Result<(), Misuse> {
        let (index, resource, held) = self.held_lock(lock)?;
        self.payloads.received.remove(&lock);
        if !held.covers(mode) {
            if value.is_some() {
                return Err(Misuse::Value);
            }
            if manner.alternate.is_some_and(|alternate| !alternate.covers(held)) {
                return Err(Misuse::Alternate);
            }
            self.want(index, mode, manner);
            if self.masters(resource) {
                self.table.move_last(index);
                self.wish_arrived(index);
            } else {
                self.send_wish(index);
            }
            return Ok(());
        }
        let value = self.set_value(resource, held, value)?;
        self.keep_if_lost(resource, held);
        let Some(found) = self.table.lock_mut(index) else { return Err(Misuse::NoSuchLock) };
        found.op = found.op.wrapping_add(1);
        found.held = Some(mode);
        found.told = None;
        let op = found.op;
        match self.table.resource(resource).map(|resource| resource.master) {
            Some(Master::Here) => self.settle(resource),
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
        self.keep_if_lost(resource, held);
        self.payloads.received.remove(&lock);
        self.end_ranges(resource, index);
        self.table.remove_lock(index);
        match self.table.resource(resource).map(|resource| resource.master) {
            Some(Master::Here) => self.settle(resource),
            Some(Master::Member(slot)) => self.send_with_payload(slot, resource, Message::Unlock { lock, value }),
            _ => (),
        }
        self.forget_if_unused(resource);
        Ok(())
    }

    /// Cancels a pending request. A remote master is sent `Cancel` only after it has replied `Queued`.
    pub(super) fn cancel(&mut self, lock: LockId) -> Result<(), Misuse> {
        self.check_inside()?;
        // The request may have completed already, with an output that the caller has not polled yet.
        let Some(index) = self.table.find_lock(self.me.slot, lock) else { return Ok(()) };
        let Some(found) = self.table.lock(index).filter(|lock| lock.wanted.is_some()) else { return Ok(()) };
        let (resource, queued, already, op) = (found.resource, found.queued, found.cancelled, found.op);
        // While this node is becoming the master, a grant from the previous master may still be in flight.
        if self.masters(resource) && !self.is_silent(resource) {
            self.refuse(index, Refusal::Cancelled);
            self.settle(resource);
            self.forget_if_unused(resource);
        } else if !already {
            if let Some(found) = self.table.lock_mut(index) {
                found.cancelled = true;
            }
            if queued {
                self.tell_master(resource, &Message::Cancel { lock, op });
            }
        }
        Ok(())
    }

    pub(super) fn check_inside(&self) -> Result<(), Misuse> {
        match self.phase {
            Phase::Outside | Phase::Evicted => Err(Misuse::Outside),
            _ => Ok(()),
        }
    }

    fn check_fresh(&self, lock: LockId) -> Result<(), Misuse> {
        self.check_inside()?;
        if self.lock_highest.is_some_and(|highest| lock <= highest) { Err(Misuse::IdNotFresh) } else { Ok(()) }
    }

    fn new_lock(&mut self, resource: Index, lock: LockId) -> Result<Index, Misuse> {
        let index = self.table.add_lock(resource, self.me.slot, lock).ok_or(Misuse::TooMany)?;
        self.lock_highest = Some(lock);
        Ok(index)
    }

    /// Returns the index, resource and mode of a lock of this node that is granted and has no request pending.
    fn held_lock(&self, lock: LockId) -> Result<(Index, Index, Mode), Misuse> {
        self.check_inside()?;
        let index = self.table.find_lock(self.me.slot, lock).ok_or(Misuse::NoSuchLock)?;
        let lock = self.table.lock(index).ok_or(Misuse::NoSuchLock)?;
        match (lock.held, lock.wanted) {
            (Some(held), None) => Ok((index, lock.resource, held)),
            _ => Err(Misuse::Waits),
        }
    }

    /// Records a new request in a lock, under the lock's next sequence number.
    fn want(&mut self, lock: Index, mode: Mode, manner: Manner) {
        if let Some(lock) = self.table.lock_mut(lock) {
            lock.op = lock.op.wrapping_add(1);
            lock.wanted = Some(mode);
            lock.alternate = manner.alternate;
            lock.try_only = manner.try_only;
            lock.queued = false;
            lock.cancelled = false;
        }
    }

    /// Sets the local copy of the LVB for a holder of mode `held`. Returns the new LVB, to be sent to the master.
    fn set_value(&mut self, resource: Index, held: Mode, value: Option<Vec<u8>>) -> Result<Option<Value>, Misuse> {
        let Some(bytes) = value else { return Ok(None) };
        if bytes.len() > VALUE_BYTES_MAX || !held.sets_value() {
            return Err(Misuse::Value);
        }
        let Some(resource) = self.table.resource_mut(resource) else { return Err(Misuse::NoSuchLock) };
        let sequence = resource.value.as_ref().map_or(0, |value| value.sequence).saturating_add(1);
        let value = Value { sequence, valid: true, bytes: bytes.into() };
        resource.value = Some(Box::new(value.clone()));
        Ok(Some(value))
    }

    /// Sends the pending request of a lock to the master or, if that is not known, to the directory node. Idempotent.
    pub(super) fn send_wish(&mut self, lock: Index) {
        let Some((name, wish)) = self.wish_of(lock) else { return };
        let Some(found) = self.table.lock(lock) else { return };
        let (resource, converts) = (found.resource, found.held.is_some());
        let Some(master) = self.table.resource(resource).map(|resource| resource.master) else { return };
        match master {
            Master::Here => self.wish_arrived(lock),
            Master::Member(slot) if converts => self.send_slot(slot, &Message::Convert { wish }),
            Master::Member(slot) => self.send_slot(slot, &Message::Request { name, wish }),
            // The conversion is sent after the lock has been reported to the next master.
            Master::Lost | Master::Unknown if converts => (),
            Master::Lost | Master::Unknown => match self.home.of(bucket_of(name)) {
                Some(home) if home == self.me => self.home_request(self.me, name, wish),
                Some(home) => self.send(home, &Message::Request { name, wish }),
                None => (),
            },
        }
    }

    pub(super) fn tell_master(&mut self, resource: Index, message: &Message) {
        if let Some(Master::Member(slot)) = self.table.resource(resource).map(|resource| resource.master) {
            self.send_slot(slot, message);
        }
    }

    /// Returns the lock whose pending request a reply answers, and updates the resource's master from the sender.
    ///
    /// If the lock is unknown, it was unlocked meanwhile or requested twice, and the sender is sent an `Unlock` for it.
    /// `refused`: the reply is a refusal, so the sender has kept nothing of the request.
    fn answered(&mut self, from: NodeId, lock: LockId, op: u32, refused: bool) -> Option<Index> {
        let Some(index) = self.table.find_lock(self.me.slot, lock) else {
            if !mutant!(UnknownGrantKept) {
                self.send(from, &Message::Unlock { lock, value: None });
            }
            return None;
        };
        let found = self.table.lock(index)?;
        // A duplicate reply: the request has completed already.
        if found.wanted.is_none() || found.op != op {
            return None;
        }
        // A master that has granted this node a lock stays the master, though a former master's refusal may still
        // arrive. A queued request is weaker evidence, since it may have been cancelled there: a grant or `Queued` from
        // a newer master overrides it, but a refusal does not.
        let has = |lock: &Lock| lock.held.is_some() || refused && lock.queued;
        let kept = found.held.is_some()
            || self.table.locks_of(found.resource).any(|(other, lock)| other != index && has(lock));
        let late = self.peers.get(from).is_none_or(|peer| peer.epoch != self.epoch);
        let resigned = late && self.leaving.contains(&from.slot);
        let resource = self.table.resource_mut(found.resource)?;
        match resource.master {
            // A peer's report has already made this node start to rebuild the resource.
            Master::Here if resigned && resource.rebuilding => (),
            Master::Here => {
                self.fault(from, Fault::Place("a reply"));
                return None;
            }
            Master::Member(_) if kept => (),
            // The sender is leaving, but sent this reply before it entered the epoch that says so.
            _ if resigned => resource.master = Master::Lost,
            _ => resource.master = Master::Member(from.slot),
        }
        Some(index)
    }

    pub(super) fn on_granted(&mut self, from: NodeId, lock: LockId, op: u32, mode: Mode, value: Option<Value>) {
        let Some(index) = self.answered(from, lock, op, false) else { return };
        let Some(found) = self.table.lock_mut(index) else { return };
        found.held = Some(mode);
        found.wanted = None;
        found.queued = false;
        found.cancelled = false;
        let resource = found.resource;
        // Through another lock, this node may have set a newer LVB since the grant was sent.
        let holds = self.table.locks_of(resource).any(|(other, lock)| other != index && lock.held.is_some());
        if let Some(resource) = self.table.resource_mut(resource) {
            let sequence = |value: Option<&Value>| value.map_or(0, |value| value.sequence);
            if !holds || sequence(value.as_ref()) >= sequence(resource.value.as_deref()) {
                resource.value = value.clone().map(Box::new);
            }
        }
        self.receive_payload(resource, lock);
        self.outputs.push_back(Output::Granted { lock, mode, value });
    }

    pub(super) fn on_queued(&mut self, from: NodeId, lock: LockId, op: u32) {
        let Some(index) = self.answered(from, lock, op, false) else { return };
        let Some(found) = self.table.lock_mut(index) else { return };
        found.queued = true;
        if found.cancelled {
            self.send(from, &Message::Cancel { lock, op });
        }
    }

    pub(super) fn on_refused(&mut self, from: NodeId, lock: LockId, op: u32, reason: Refusal) {
        let Some(index) = self.table.find_lock(self.me.slot, lock) else { return };
        if self.answered(from, lock, op, true).is_some() {
            self.withdraw_wish(index, reason);
        }
    }

    /// Ends a request of this node that was refused, by a remote master or locally. A new lock is removed.
    pub(super) fn withdraw_wish(&mut self, index: Index, reason: Refusal) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        lock.wanted = None;
        lock.queued = false;
        lock.cancelled = false;
        let (id, held, resource) = (lock.id, lock.held, lock.resource);
        if held.is_none() {
            self.table.remove_lock(index);
            self.forget_if_unused(resource);
        }
        self.outputs.push_back(Output::Refused { lock: id, reason, held });
    }

    pub(super) fn on_blocking(&mut self, lock: LockId, wanted: Mode) {
        let held = self.table.find_lock(self.me.slot, lock).and_then(|index| self.table.lock(index)?.held);
        if held.is_some_and(|held| !held.compatible(wanted)) {
            self.outputs.push_back(Output::Blocking { lock, wanted });
        }
    }

    pub(super) fn on_registered(&mut self, name: ResourceName) {
        self.confirm_registered(name);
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
