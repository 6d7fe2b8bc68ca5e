//! A resource moves to the node that uses it alone, while it is used.
//!
//! ```text
//! master ──Offer──▶ user ──Taken──▶ master        the user is the master from here on, or does not want to be
//!                   master ──Moved──▶ home ──Registered──▶ user     before that it does not move on
//! ```
//! Laws
//! * Only where nobody else has a lock, nobody waits, everybody knows of the epoch, and nobody dead is left to be recovered. So
//!   nobody else has to be told, and what the user does not say in `Taken` it says as the master.
//! * Between `Offer` and `Taken` the old master grants and answers nothing.
//! * An offer ends with its epoch: once the next one is flushed, `Taken` has come, or will not. If the user has died with an offer,
//!   it may have been the master, and have held anything.
//! * Each move follows [`USES_BEFORE_MOVE`] round trips that it would have saved, so moves are never many.

use super::{Lockspace, Phase};
use crate::mode::Mode;
use crate::name::{NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{Index, Master, Resource};
use crate::wire::{Message, Wish};

/// So often in a row a resource has to be granted to one node alone before it is offered to it, unless somebody wants
/// another number.
pub(super) const USES_BEFORE_MOVE: u8 = 4;

impl Lockspace {
    /// A node has asked for something that we master. What is refused does not count: the offer has to follow a grant, which
    /// tells the value.
    pub(super) fn count_use(&mut self, user: NodeId, index: Index, lock: Index, wanted: Mode) {
        if self.table.lock(lock).is_none_or(|lock| lock.held != Some(wanted)) {
            return;
        }
        let alone = self.table.locks_of(index).all(|(_, lock)| lock.owner == user.slot);
        let idle = self.table.locks_of(index).all(|(_, lock)| lock.wanted.is_none());
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.uses = if alone { resource.uses.saturating_add(1) } else { 0 };
        let often = resource.uses >= self.uses_before_move && idle && resource.offered.is_none();
        let calm = self.phase == Phase::Settled && self.leaving.is_empty() && !self.victims.are_any();
        let known = !self.unregistered.contains_key(&resource.name);
        if !often || !calm || !known || self.is_gated(index) {
            return;
        }
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.uses = 0;
        resource.offered = Some(user.slot);
        let name = resource.name;
        let locks = u32::try_from(self.table.locks_of(index).count()).unwrap_or(0);
        self.send(user, &Message::Offer { name, locks });
    }

    /// We are the only ones who use a resource: shall we be its master? Its value has come with the last grant, just before;
    /// unless the master has not yet heard that we have given up one of our `locks`, and perhaps set another value.
    pub(super) fn on_offer(&mut self, from: NodeId, name: ResourceName, locks: u32) {
        // The backup node would not know of the resource.
        let is_unrecorded = self.backup_node(name).is_some() && !mutant!(OfferTakenWithoutBackup);
        let calm = self.phase == Phase::Settled && self.leaving.is_empty() && !is_unrecorded;
        let index = self.table.find(name).filter(|index| {
            let own = || self.table.locks_of(*index).map(|(_, lock)| lock);
            let theirs = |resource: &Resource| resource.master == Master::Member(from.slot) && !resource.tentative;
            let knows_all = u32::try_from(own().count()) == Ok(locks);
            let idle = own().all(|lock| lock.held.is_some() && lock.wanted.is_none());
            calm && (knows_all && idle || mutant!(TakenTooEarly)) && self.table.resource(*index).is_some_and(theirs)
        });
        self.send(from, &Message::Taken { name, taken: index.is_some() });
        let Some(resource) = index.and_then(|index| self.table.resource_mut(index)) else { return };
        resource.master = Master::Here;
        resource.term = 0;
        resource.uses = 0;
        // If the old master dies before it has told the home, we have to.
        if self.home.of(bucket_of(name)) == Some(self.me) {
            self.home.forget(name, from.slot);
        } else {
            self.unregistered.insert(name, false);
        }
        // The old master has not answered them since it has offered the resource, and will not.
        if let Some(index) = index {
            self.renew_range_wishes(index);
            self.settle_ranges(index);
        }
    }

    /// The answer to an offer. Everything that its user has told us as the master is in.
    pub(super) fn on_taken(&mut self, from: NodeId, name: ResourceName, taken: bool) {
        let Some(index) = self.table.find(name) else { return };
        let Some(resource) = self.table.resource_mut(index).filter(|known| known.offered == Some(from.slot)) else {
            return;
        };
        resource.offered = None;
        if !taken {
            return self.resume(index);
        }
        resource.master = Master::Unknown;
        resource.value = None;
        self.drop_backup(name);
        match self.home.of(bucket_of(name)) {
            Some(home) if home == self.me => self.on_moved(self.me, name, from),
            Some(home) if home != from && !mutant!(MoveNotTold) => self.send(home, &Message::Moved { name, new: from }),
            _ => (),
        }
        self.keep_own_ranges(index);
        let me = self.me.slot;
        let others: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != me).map(|(lock, _)| lock).collect();
        // Whoever has asked us meanwhile is sent on by the home, which knows the new master by now.
        let mut asked: Vec<(NodeId, Wish)> = Vec::new();
        for lock in others {
            let wish = self.wish_of(lock).map(|(_, wish)| wish);
            let owner = self.table.remove_lock(lock).and_then(|lock| self.peers.in_slot(lock.owner));
            asked.extend(owner.zip(wish));
        }
        for (asker, wish) in asked {
            self.send_back(asker, name, wish);
        }
        for lock in self.own_wishes(index) {
            self.send_wish(lock);
        }
        self.forget_if_unused(index);
    }

    fn send_back(&mut self, asker: NodeId, name: ResourceName, wish: Wish) {
        match self.home.of(bucket_of(name)) {
            Some(home) if home == self.me => self.home_request(asker, name, wish),
            Some(home) => self.send(home, &Message::Bounce { asker, term: u32::MAX, name, wish }),
            None => (),
        }
    }

    /// We stay the master: what had to wait is served.
    pub(super) fn resume(&mut self, index: Index) {
        if !self.masters(index) {
            return;
        }
        let waiting: Vec<Index> =
            self.table.locks_of(index).filter(|(_, lock)| lock.wanted.is_some()).map(|(lock, _)| lock).collect();
        for lock in waiting {
            self.wish_arrived(lock);
        }
        self.settle(index);
        self.forget_if_unused(index);
    }

    /// The old master tells the home.
    pub(super) fn on_moved(&mut self, old: NodeId, name: ResourceName, new: NodeId) {
        if new == self.me || self.peers.get(new).is_none() {
            // Who has died since has no record; then nobody knows what it held.
            self.home.forget(name, old.slot);
            if let Some(footprint) = self.footprint.as_mut().filter(|_| !mutant!(LateMoveOmitted)) {
                footprint.insert(name);
            }
        } else if self.home.moved(name, old.slot, new.slot) {
            self.send(new, &Message::Registered { name });
        }
    }

    /// A new epoch: whoever is lost with an offer may have taken it.
    pub(super) fn offers_of_lost(&mut self, lost: &[NodeId]) {
        for index in self.table.resource_indexes() {
            let Some(resource) = self.table.resource_mut(index) else { continue };
            let Some(user) = lost.iter().find(|node| resource.offered == Some(node.slot)) else { continue };
            resource.haunted |= self.has_extensions && self.victims.haunt(index, *user, Mode::Exclusive);
            (resource.unrecorded, resource.ceiling) = (self.victims.are_unfenced(), Mode::Exclusive);
            resource.unknown = self.victims.are_unscanned();
            if let Some(value) = &mut resource.value {
                value.valid = false;
            }
            self.victims.gated.push(index);
        }
    }

    /// The epoch is flushed: an offer that is still open has not been taken. Returns whether there was one.
    pub(super) fn withdraw_offer(&mut self, index: Index) -> bool {
        self.table.resource_mut(index).is_some_and(|resource| resource.offered.take().is_some())
    }
}
