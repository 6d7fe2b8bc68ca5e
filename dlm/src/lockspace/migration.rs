//! Master migration: moves the mastership of a resource to its *sole user*, the only node that has locks on it.
//!
//! ```text
//! master ──Offer──▶ user ──Taken──▶ master                    the user accepts and is the master, or declines
//! master ──Moved──▶ directory node ──Registered──▶ user       until then, the resource does not migrate again
//! ```
//! Invariants
//! * The master offers a resource only if all its locks are the user's and are granted, the epoch is settled, no member
//!   is leaving and no victim awaits recovery. So no other requester has to be informed, and no queue is transferred:
//!   the user knows its own locks, and handles their operations as the master once it has sent `Taken`.
//! * Between `Offer` and `Taken`, the old master neither grants nor replies.
//! * An offer ends with its epoch: once the next epoch is flushed, `Taken` has arrived or never will. If the user fails
//!   with an offer open, it may have become the master and held any mode.
//! * Each migration follows [`USES_BEFORE_MOVE`] round trips that it would have saved, which bounds the number of
//!   migrations.

use super::{Lockspace, Phase};
use crate::mode::Mode;
use crate::name::{NodeId, ResourceName};
use crate::placement::bucket_of;
use crate::table::{ArenaIndex, Master, Resource};
use crate::wire::{LockRequest, Message};

/// The default number of consecutive grants to a sole user after which the master offers it the resource.
pub(super) const USES_BEFORE_MOVE: u8 = 4;

impl Lockspace {
    /// Counts a grant to a peer, and offers it the resource if it has been the sole user for long enough. Only a
    /// granted request counts, because the offer must follow a grant, which carries the LVB.
    pub(super) fn count_use(&mut self, user: NodeId, index: ArenaIndex, lock: ArenaIndex, wanted: Mode) {
        if self.table.lock_if_present(lock).is_none_or(|lock| lock.held != Some(wanted)) {
            return;
        }
        let is_sole_user = self.table.locks_of(index).all(|(_, lock)| lock.owner == user.slot);
        let idle = self.table.locks_of(index).all(|(_, lock)| lock.wanted.is_none());
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.uses = if is_sole_user { resource.uses.saturating_add(1) } else { 0 };
        let is_due = resource.uses >= self.uses_before_move && idle && resource.offered.is_none();
        let is_stable = self.phase == Phase::Settled && self.leaving.is_empty() && !self.victims.are_any();
        let is_registered = !self.unregistered.contains_key(&resource.name);
        if !is_due || !is_stable || !is_registered || self.is_blocked(index) {
            return;
        }
        let Some(resource) = self.table.resource_mut(index) else { return };
        resource.uses = 0;
        resource.offered = Some(user.slot);
        let name = resource.name;
        let locks = u32::try_from(self.table.locks_of(index).count()).unwrap_or(0);
        self.send(user, &Message::Offer { name, locks });
    }

    /// Accepts or declines the mastership of a resource. The LVB has arrived with the grant just before the offer. The
    /// master counted `locks` locks of this node; if one has been unlocked since, perhaps with a new LVB, this node
    /// declines.
    pub(super) fn on_offer(&mut self, from: NodeId, name: ResourceName, locks: u32) {
        // The backup node would not know of the resource.
        let is_unrecorded = self.backup_node(name).is_some() && !mutant!(OfferTakenWithoutBackup);
        let is_stable = self.phase == Phase::Settled && self.leaving.is_empty() && !is_unrecorded;
        let index = self.table.find(name).filter(|index| {
            let own = || self.table.locks_of(*index).map(|(_, lock)| lock);
            let is_from_master =
                |resource: &Resource| resource.master == Master::Member(from.slot) && !resource.tentative;
            let counts_match = u32::try_from(own().count()) == Ok(locks);
            let idle = own().all(|lock| lock.held.is_some() && lock.wanted.is_none());
            is_stable
                && (counts_match && idle || mutant!(TakenTooEarly))
                && self.table.resource(*index).is_some_and(is_from_master)
        });
        self.send(from, &Message::Taken { name, taken: index.is_some() });
        let Some(resource) = index.and_then(|index| self.table.resource_mut(index)) else { return };
        resource.master = Master::Here;
        resource.term = 0;
        resource.uses = 0;
        // If the old master fails before it has informed the directory node, this node must report the mastership.
        if self.directory.node_of(bucket_of(name)) == Some(self.me) {
            self.directory.remove(name, from.slot);
        } else {
            self.unregistered.insert(name, false);
        }
        // The old master has not answered this node's range requests since the offer, and never will.
        if let Some(index) = index {
            self.reset_range_requests(index);
            self.grant_pending_ranges(index);
        }
    }

    /// Handles the reply to an offer. All messages that the user sent to this node as the master have arrived before
    /// it.
    pub(super) fn on_taken(&mut self, from: NodeId, name: ResourceName, taken: bool) {
        let Some(index) = self.table.find(name) else { return };
        let Some(resource) = self.table.resource_mut(index).filter(|known| known.offered == Some(from.slot)) else {
            return;
        };
        resource.offered = None;
        if !taken {
            return self.resume_granting(index);
        }
        resource.master = Master::Unknown;
        resource.value = None;
        self.drop_backup(name);
        match self.directory.assigned_node(name) {
            Some(directory_node) if directory_node == self.me => self.on_moved(self.me, name, from),
            Some(directory_node) if directory_node != from && !mutant!(MoveNotReported) => {
                self.send(directory_node, &Message::Moved { name, new: from })
            }
            _ => (),
        }
        self.keep_own_ranges(index);
        let me = self.me.slot;
        let others: Vec<ArenaIndex> =
            self.table.locks_of(index).filter(|(_, lock)| lock.owner != me).map(|(lock, _)| lock).collect();
        // Requests that arrived since the offer go back to the directory node, which learns of the new master first.
        let mut requests: Vec<(NodeId, LockRequest)> = Vec::new();
        for lock in others {
            let request = self.request_of(lock).map(|(_, request)| request);
            let owner = self.table.remove_lock(lock).and_then(|lock| self.peers.in_slot(lock.owner));
            requests.extend(owner.zip(request));
        }
        for (requester, request) in requests {
            self.bounce_request(requester, name, request);
        }
        for lock in self.own_requests(index) {
            self.send_request(lock);
        }
        self.free_if_unused(index);
    }

    fn bounce_request(&mut self, requester: NodeId, name: ResourceName, request: LockRequest) {
        match self.directory.assigned_node(name) {
            Some(directory_node) if directory_node == self.me => self.directory_request(requester, name, request),
            Some(directory_node) => {
                self.send(directory_node, &Message::Bounce { requester, term: u32::MAX, name, request })
            }
            None => (),
        }
    }

    /// Serves the requests that waited while this master withheld its replies.
    pub(super) fn resume_granting(&mut self, index: ArenaIndex) {
        if !self.masters(index) {
            return;
        }
        let waiting: Vec<ArenaIndex> =
            self.table.locks_of(index).filter(|(_, lock)| lock.wanted.is_some()).map(|(lock, _)| lock).collect();
        for lock in waiting {
            self.process_request(lock);
        }
        self.grant_pending(index);
        self.free_if_unused(index);
    }

    /// Records a migration at the directory node, as reported by the old master.
    pub(super) fn on_moved(&mut self, old: NodeId, name: ResourceName, new: NodeId) {
        if new == self.me || self.peers.get(new).is_none() {
            // A new master that has failed since gets no record, so its locks are unknown: the name joins the
            // footprint.
            self.directory.remove(name, old.slot);
            if let Some(footprint) = self.footprint.as_mut().filter(|_| !mutant!(LateMoveOmitted)) {
                footprint.insert(name);
            }
        } else if self.directory.record_migration(name, old.slot, new.slot) {
            self.send(new, &Message::Registered { name });
        }
    }

    /// Blocks the resources that were offered to a lost node, which may have accepted and then held any mode.
    pub(super) fn block_resources_offered_to(&mut self, lost: &[NodeId]) {
        for index in self.table.resource_indexes() {
            let Some(resource) = self.table.resource_mut_if_present(index) else { continue };
            let Some(user) = lost.iter().find(|node| resource.offered == Some(node.slot)) else { continue };
            resource.has_retained_locks |= self.victims.retain_lock(index, *user, Mode::Exclusive);
            resource.awaits_fencing = self.victims.any_unfenced();
            resource.ceiling = Mode::Exclusive;
            resource.awaits_scan = self.victims.any_unscanned();
            if let Some(value) = &mut resource.value {
                value.valid = false;
            }
            self.victims.blocked.push(index);
        }
    }

    /// Withdraws an offer that is still open when the epoch is flushed, and so was not accepted. Returns whether there
    /// was one.
    pub(super) fn withdraw_offer(&mut self, index: ArenaIndex) -> bool {
        self.table.resource_mut_if_present(index).is_some_and(|resource| resource.offered.take().is_some())
    }
}
