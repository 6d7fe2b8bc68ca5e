//! The master role: keeps the queue of a resource, grants or refuses requests, and sends blocking callbacks.
//!
//! `queue.rs` has the grant rule itself.

use super::queue::{self, Stand};
use super::{Fault, Lockspace, Output};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master};
use crate::value::Value;
use crate::wire::{Message, Refusal, Wish};

impl Lockspace {
    /// Whether this node is the master of the resource.
    pub(super) fn masters(&self, resource: Index) -> bool {
        self.table.resource(resource).is_some_and(|resource| resource.master == Master::Here)
    }

    /// Handles a request that comes directly from its requester, which expects this node to be the master or the
    /// directory node. If it is neither, the request is bounced to the directory node.
    pub(super) fn on_request(&mut self, asker: NodeId, name: ResourceName, wish: Wish) {
        if let Some(resource) = self.table.find(name)
            && self.masters(resource)
        {
            return self.master_request(asker, resource, &wish);
        }
        match self.home.of(bucket_of(name)) {
            Some(home) if home == self.me => self.home_request(asker, name, wish),
            Some(home) => self.send(home, &Message::Bounce { asker, term: u32::MAX, name, wish }),
            None => (),
        }
    }

    /// Handles a request that the directory node has forwarded.
    pub(super) fn on_forward(&mut self, from: NodeId, asker: NodeId, term: u32, name: ResourceName, wish: Wish) {
        match self.table.find(name).filter(|resource| self.masters(*resource)) {
            Some(resource) => self.master_request(asker, resource, &wish),
            None => self.send(from, &Message::Bounce { asker, term, name, wish }),
        }
    }

    /// Adds a request for a new lock to a resource that this node masters.
    pub(super) fn master_request(&mut self, asker: NodeId, resource: Index, wish: &Wish) {
        if let Some(index) = self.table.find_lock(asker.slot, wish.lock) {
            return self.asked_twice(asker, index, resource, wish);
        }
        // This node's own lock is in the table from its request on. If it is missing, the request has ended.
        if asker == self.me || self.peers.get(asker).is_none() {
            return;
        }
        let Some(index) = self.table.add_lock(resource, asker.slot, wish.lock) else { return };
        self.take_wish(index, wish);
        self.wish_arrived(index);
        self.count_use(asker, resource, index, wish.mode);
    }

    fn take_wish(&mut self, index: Index, wish: &Wish) {
        if let Some(lock) = self.table.lock_mut(index) {
            lock.op = wish.op;
            lock.wanted = Some(wish.mode);
            lock.alternate = wish.alternate;
            lock.try_only = wish.try_only;
        }
    }

    /// Repeats the reply to a duplicate request. A requester resends a request in each epoch until it has a reply.
    fn asked_twice(&mut self, asker: NodeId, index: Index, resource: Index, wish: &Wish) {
        let Some(lock) = self.table.lock(index) else { return };
        if lock.resource != resource {
            return self.fault(asker, Fault::Lock("a request"));
        }
        if asker == self.me || lock.op != wish.op {
            return;
        }
        if lock.wanted.is_some() {
            if self.is_silent(resource) {
                return;
            }
            self.send(asker, &Message::Queued { lock: wish.lock, op: wish.op });
        } else {
            self.tell_granted(index);
        }
    }

    /// Whether the master withholds all replies for the resource, even `Queued`. It does so while it rebuilds the
    /// resource, awaits the backup node, or may lose the mastership. The requester may have to resend to another node,
    /// for example if the epoch is interrupted, and would not do so after a reply.
    pub(super) fn is_silent(&self, resource: Index) -> bool {
        let Some(resource) = self.table.resource(resource) else { return false };
        let rebuilding = resource.rebuilding && !mutant!(GrantedWhileRebuilding);
        let offered = resource.offered.is_some() && !mutant!(GrantedWhileOffered);
        self.is_resigning() || rebuilding || offered || self.backup.awaits(resource.name)
    }

    /// Grants, refuses or queues a request that has been added to a resource that this node masters.
    pub(super) fn wish_arrived(&mut self, index: Index) {
        let Some(lock) = self.table.lock(index) else { return };
        if self.is_silent(lock.resource) {
            return;
        }
        // The request was cancelled while no master could reply.
        if lock.cancelled {
            return self.refuse(index, Refusal::Cancelled);
        }
        let Some(lock) = self.table.lock_mut(index) else { return };
        let (resource, converts, try_only) = (lock.resource, lock.held.is_some(), lock.try_only);
        let Some(wanted) = lock.wanted else { return };
        // The owner relies on the held mode until the reply arrives, so an alternate mode must cover it.
        let alternate = lock.alternate.filter(|mode| lock.held.is_none_or(|held| mode.covers(held)));
        let overtakes = !converts && alternate == Some(wanted);
        lock.queued = true;
        let (at, stands) = self.stands(resource, index);
        // NL permits no access, so it need not wait for a victim's recovery.
        if !self.is_gated_for(resource, wanted) || wanted == Mode::Null {
            // A successor's anchor (`reclaim.rs`) must pass the requests that wait for its predecessor.
            let is_expedited = wanted == Mode::Null && self.has_extensions && self.victims.are_unfenced();
            if is_expedited && !mutant!(AnchorQueued)
                || overtakes && queue::fits(&stands, at, wanted)
                || queue::can_have(&stands, at, wanted)
            {
                self.grant(index, wanted);
                // A conversion, such as PR to CW, can also end a conflict on which other requests wait.
                return if converts { self.settle(resource) } else { self.tell_blockers(resource) };
            }
            if let Some(alternate) =
                alternate.filter(|mode| queue::can_have(&stands, at, *mode) && !self.is_gated_for(resource, *mode))
            {
                self.grant(index, alternate);
                return if converts { self.settle(resource) } else { self.tell_blockers(resource) };
            }
        }
        if try_only {
            return self.refuse(index, Refusal::WouldWait);
        }
        if converts && queue::is_deadlocked(&stands, at) && !mutant!(CirclesOverlooked) {
            return self.refuse(index, Refusal::Deadlock);
        }
        self.tell_queued(index);
        self.tell_blockers(resource);
    }

    /// Grants every waiting request that can be granted, and sends blocking callbacks for the rest.
    pub(super) fn settle(&mut self, resource: Index) {
        if !self.masters(resource) {
            return;
        }
        if !self.is_gated_for(resource, Mode::Null) {
            loop {
                let (_, stands) = self.stands(resource, Index::MAX);
                let Some((index, wanted)) = queue::next(&stands).and_then(|at| {
                    let (index, lock) = self.table.locks_of(resource).nth(at)?;
                    Some((index, lock.wanted.filter(|wanted| !self.is_gated_for(resource, *wanted))?))
                }) else {
                    break;
                };
                self.grant(index, wanted);
                if mutant!(OnlyOneGranted) {
                    break;
                }
            }
        }
        if !mutant!(BlockersNotTold) {
            self.tell_blockers(resource);
        }
        self.settle_ranges(resource);
    }

    /// Returns the position of lock `index` in the resource's queue, and the held and requested mode of each lock.
    fn stands(&self, resource: Index, index: Index) -> (usize, Vec<Stand>) {
        let mut place = 0;
        let stands = self.table.locks_of(resource).enumerate().map(|(at, (other, lock))| {
            if other == index {
                place = at;
            }
            Stand { held: lock.held, wanted: lock.wanted }
        });
        let stands = stands.collect();
        (place, stands)
    }

    fn grant(&mut self, index: Index, mode: Mode) {
        if let Some(lock) = self.table.lock_mut(index) {
            lock.held = Some(mode);
            lock.wanted = None;
            lock.told = None;
            lock.queued = false;
            lock.cancelled = false;
            self.tell_granted(index);
        }
    }

    fn tell_granted(&mut self, index: Index) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        // The owner may have missed an earlier blocking callback, so allow another.
        lock.told = None;
        let (id, op, owner, resource) = (lock.id, lock.op, lock.owner, lock.resource);
        let Some(mode) = lock.held else { return };
        let value = self.table.resource(resource).and_then(|resource| resource.value.as_deref().cloned());
        if owner == self.me.slot {
            self.receive_payload(resource, id);
            self.outputs.push_back(Output::Granted { lock: id, mode, value });
        } else {
            self.send_with_payload(owner, resource, Message::Granted { lock: id, op, mode, value });
        }
    }

    fn tell_queued(&mut self, index: Index) {
        let Some(lock) = self.table.lock(index) else { return };
        if lock.owner != self.me.slot {
            let (owner, message) = (lock.owner, Message::Queued { lock: lock.id, op: lock.op });
            self.send_slot(owner, &message);
        }
    }

    /// Refuses a request. A new lock is removed, and a converting lock keeps its mode.
    pub(super) fn refuse(&mut self, index: Index, reason: Refusal) {
        let Some(lock) = self.table.lock_mut(index) else { return };
        if lock.owner == self.me.slot {
            return self.withdraw_wish(index, reason);
        }
        lock.wanted = None;
        lock.told = None;
        let (id, op, owner, resource, held) = (lock.id, lock.op, lock.owner, lock.resource, lock.held);
        if held.is_none() {
            self.table.remove_lock(index);
        }
        self.send_slot(owner, &Message::Refused { lock: id, op, reason });
        self.forget_if_unused(resource);
    }

    /// Sends a blocking callback to each holder that conflicts with a waiting request, unless an earlier one covers
    /// that mode.
    fn tell_blockers(&mut self, resource: Index) {
        let (_, stands) = self.stands(resource, Index::MAX);
        let has_waiters = stands.iter().any(|stand| stand.wanted.is_some());
        let blocked = if has_waiters { queue::blocked_by_each(&stands) } else { Vec::new() };
        let blocked_by = |at: usize| blocked.get(at).copied().flatten();
        // A lock that blocks no request at present needs a new callback for the next conflict.
        let free = self.table.locks_of(resource).enumerate();
        let free = free.filter(|(at, (_, lock))| lock.told.is_some() && blocked_by(*at).is_none());
        let free: Vec<Index> = free.map(|(_, (index, _))| index).collect();
        for index in free {
            if let Some(lock) = self.table.lock_mut(index) {
                lock.told = None;
            }
        }
        if !has_waiters {
            return;
        }
        let told: Vec<(Index, Mode)> = self
            .table
            .locks_of(resource)
            .enumerate()
            .filter_map(|(at, (index, lock))| {
                let wanted = blocked_by(at)?;
                let knows = lock.told.is_some_and(|told| told.covers(wanted));
                (!knows).then_some((index, wanted))
            })
            .collect();
        for (index, wanted) in told {
            let Some(lock) = self.table.lock_mut(index) else { continue };
            lock.told = Some(lock.told.map_or(wanted, |told| told.join(wanted)));
            let (id, owner) = (lock.id, lock.owner);
            if owner == self.me.slot {
                self.outputs.push_back(Output::Blocking { lock: id, wanted });
            } else {
                self.send_slot(owner, &Message::Blocking { lock: id, mode: wanted });
            }
        }
    }

    pub(super) fn on_convert(&mut self, from: NodeId, wish: &Wish, unsure: bool) {
        let Some(index) = self.lock_mastered(from, wish.lock) else {
            return self.fault_unless(unsure, from, "a conversion");
        };
        let Some(lock) = self.table.lock(index) else { return };
        // The sequence number of a frequently converted lock wraps around.
        let is_next = wish.op.wrapping_sub(lock.op).cast_signed() > 0;
        if lock.held.is_none() || lock.wanted.is_some() || !is_next {
            return self.fault_unless(unsure, from, "a conversion");
        }
        let resource = lock.resource;
        self.take_wish(index, wish);
        self.table.move_last(index);
        self.wish_arrived(index);
        self.count_use(from, resource, index, wish.mode);
    }

    pub(super) fn on_down(
        &mut self,
        from: NodeId,
        lock: LockId,
        op: u32,
        mode: Mode,
        value: Option<Value>,
        unsure: bool,
    ) {
        let Some(index) = self.lock_mastered(from, lock) else {
            return self.fault_unless(unsure, from, "a down-conversion");
        };
        let Some(lock) = self.table.lock_mut(index) else { return };
        let Some(held) = lock.held.filter(|held| held.covers(mode)) else {
            return self.fault_unless(unsure, from, "a down-conversion");
        };
        lock.op = op;
        lock.held = Some(mode);
        lock.told = None;
        let resource = lock.resource;
        self.store_value(resource, held, value);
        self.settle(resource);
    }

    pub(super) fn on_unlock(&mut self, from: NodeId, lock: LockId, value: Option<Value>) {
        // The lock may be gone already: a requester also sends `Unlock` for a reply to a duplicate request.
        let Some(index) = self.lock_mastered(from, lock) else { return };
        let Some(lock) = self.table.remove_lock(index) else { return };
        if let Some(held) = lock.held {
            self.store_value(lock.resource, held, value);
        }
        self.settle(lock.resource);
        self.forget_if_unused(lock.resource);
    }

    pub(super) fn on_cancel(&mut self, from: NodeId, lock: LockId, op: u32) {
        let Some(index) = self.lock_mastered(from, lock) else { return };
        let Some(lock) = self.table.lock(index) else { return };
        // Otherwise the reply is in flight.
        if lock.op == op && lock.wanted.is_some() && !self.is_resigning() {
            let resource = lock.resource;
            self.refuse(index, Refusal::Cancelled);
            self.settle(resource);
        }
    }

    /// Reports a message about an unknown lock as a fault, unless `may_be_stale`. The sender may then refer to a report
    /// that was not committed, and will repeat both the report and its request.
    fn fault_unless(&mut self, unsure: bool, from: NodeId, what: &'static str) {
        if !unsure {
            self.fault(from, Fault::Lock(what));
        }
    }

    fn lock_mastered(&self, owner: NodeId, lock: LockId) -> Option<Index> {
        let index = self.table.find_lock(owner.slot, lock)?;
        self.masters(self.table.lock(index)?.resource).then_some(index)
    }

    fn store_value(&mut self, resource: Index, held: Mode, value: Option<Value>) {
        let Some(value) = value.filter(|_| held.sets_value()) else { return };
        if let Some(resource) = self.table.resource_mut(resource)
            && !mutant!(ValueNotStored)
        {
            resource.value = Some(Box::new(value));
        }
    }

    /// Frees a resource that has no locks. Its master also removes the directory record.
    pub(super) fn forget_if_unused(&mut self, index: Index) {
        if self.guards_victim(index) {
            return;
        }
        let Some(resource) = self.table.remove_if_unused(index) else { return };
        if resource.master == Master::Here {
            self.drop_backup(resource.name);
        }
        self.victims.forget_ghosts(index);
        self.ranges.tables.remove(&index);
        self.unregistered.remove(&resource.name);
        // Peers may still report locks on the resource, so the rebuild needs its LVB.
        if let Some(value) = resource.value.filter(|value| resource.rebuilding && resource.value_sure && value.valid) {
            self.values.hear(resource.name, *value);
        }
        let home = self.home.of(bucket_of(resource.name));
        if resource.master == Master::Here
            && let Some(home) = home.filter(|home| *home != self.me)
        {
            self.send(home, &Message::Unregister { name: resource.name, term: resource.term });
        }
    }

    /// Makes this node the master of a resource, and processes its own pending requests.
    pub(super) fn become_master(&mut self, index: Index, term: u32) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.master = Master::Here;
        resource.term = term;
        resource.tentative = false;
        if !resource.rebuilding {
            // No node holds a lock on the resource, so a cached LVB is stale.
            resource.value = None;
        }
        let name = resource.name;
        self.back_up(name);
        let waiting: Vec<Index> = self.own_wishes(index);
        for lock in waiting {
            self.wish_arrived(lock);
        }
    }

    pub(super) fn own_wishes(&self, resource: Index) -> Vec<Index> {
        let mine = |(_, lock): &(Index, &crate::table::Lock)| lock.owner == self.me.slot && lock.wanted.is_some();
        self.table.locks_of(resource).filter(mine).map(|(index, _)| index).collect()
    }
}
