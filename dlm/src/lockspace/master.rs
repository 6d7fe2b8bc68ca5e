//! Who keeps a resource's queue: what askers ask of it, and what it tells them.

use super::queue::{self, Stand};
use super::{Fault, Lockspace, Output};
use crate::mode::Mode;
use crate::name::{LockId, NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master};
use crate::value::Value;
use crate::wire::{Message, Refusal, Wish};

impl Lockspace {
    /// We are its master.
    pub(super) fn masters(&self, resource: Index) -> bool {
        self.table.resource(resource).is_some_and(|resource| resource.master == Master::Here)
    }

    /// A request straight from its asker, who believes that we are the master.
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

    /// A request that the home has passed on.
    pub(super) fn on_forward(&mut self, from: NodeId, asker: NodeId, term: u32, name: ResourceName, wish: Wish) {
        match self.table.find(name).filter(|resource| self.masters(*resource)) {
            Some(resource) => self.master_request(asker, resource, &wish),
            None => self.send(from, &Message::Bounce { asker, term, name, wish }),
        }
    }

    /// A request for what we master.
    pub(super) fn master_request(&mut self, asker: NodeId, resource: Index, wish: &Wish) {
        if let Some(index) = self.table.find_lock(asker.slot, wish.lock) {
            return self.asked_twice(asker, index, resource, wish);
        }
        // Ours stands in the table since it was asked for; if not, it has been given up.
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

    /// Askers ask again in every epoch in which they have no answer.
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

    /// While a resource is rebuilt, or we may not be its master any more, there is no answer, not even that a wish is queued: its
    /// asker has to ask another node, if only because the epoch is cut short.
    pub(super) fn is_silent(&self, resource: Index) -> bool {
        let Some(resource) = self.table.resource(resource) else { return false };
        let rebuilding = resource.rebuilding && !mutant!(GrantedWhileRebuilding);
        let offered = resource.offered.is_some() && !mutant!(GrantedWhileOffered);
        self.is_resigning() || rebuilding || offered || self.backup.awaits(resource.name)
    }

    /// A wish is in the list of what we master: now it is granted, refused or queued.
    pub(super) fn wish_arrived(&mut self, index: Index) {
        let Some(lock) = self.table.lock(index) else { return };
        if self.is_silent(lock.resource) {
            return;
        }
        // Taken back while there was no master who could say so.
        if lock.cancelled {
            return self.refuse(index, Refusal::Cancelled);
        }
        let Some(lock) = self.table.lock_mut(index) else { return };
        let (resource, converts, try_only) = (lock.resource, lock.held.is_some(), lock.try_only);
        let Some(wanted) = lock.wanted else { return };
        // Until it hears of it, the owner believes in what it holds.
        let alternate = lock.alternate.filter(|mode| lock.held.is_none_or(|held| mode.covers(held)));
        let overtakes = !converts && alternate == Some(wanted);
        lock.queued = true;
        let (at, stands) = self.stands(resource, index);
        // NL allows nothing, so nobody has to be recovered for it.
        if !self.is_gated_for(resource, wanted) || wanted == Mode::Null {
            // A successor's anchor must pass the requests that wait for its predecessor.
            let is_expedited = wanted == Mode::Null && self.has_extensions && self.victims.are_unfenced();
            if is_expedited && !mutant!(AnchorQueued)
                || overtakes && queue::fits(&stands, at, wanted)
                || queue::can_have(&stands, at, wanted)
            {
                self.grant(index, wanted);
                // What a conversion gives up may be what others wait for.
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

    /// Grants what can be granted, and tells those who are in the way of the rest.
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

    /// What each lock holds and wants, and which place has `index`.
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
        // It may have missed what it was told before.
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

    /// A wish is not granted. A new lock is gone with it.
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

    /// Tells each holder that somebody waits for a mode that it is in the way of, once.
    fn tell_blockers(&mut self, resource: Index) {
        let (_, stands) = self.stands(resource, Index::MAX);
        let has_waiters = stands.iter().any(|stand| stand.wanted.is_some());
        let blocked = if has_waiters { queue::blocked_by_each(&stands) } else { Vec::new() };
        let blocked_by = |at: usize| blocked.get(at).copied().flatten();
        // Who was in the way of somebody that has given up has to hear of the next one.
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
        // A lock that is converted all the time begins again with 0 some day.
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
        // Gone already: we were told to forget what was asked for twice.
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
        // Otherwise the answer is on its way.
        if lock.op == op && lock.wanted.is_some() && !self.is_resigning() {
            let resource = lock.resource;
            self.refuse(index, Refusal::Cancelled);
            self.settle(resource);
        }
    }

    /// `unsure`: the sender may mean a report that has not become complete, and will be made anew with its wish.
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

    /// Forgets a resource on which nobody has a lock.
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
        // Others may still report locks on it.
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

    /// We are the master now: what we want ourselves is in the queue.
    pub(super) fn become_master(&mut self, index: Index, term: u32) {
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.master = Master::Here;
        resource.term = term;
        resource.tentative = false;
        if !resource.rebuilding {
            // Nobody holds it: what we may still know is from before.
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
