//! The requester's side of byte-range locks: locks and releases ranges for this node's owners.
//!
//! The master of a file's resource keeps its range table (`crate::ranges`). A node must hold a lock on the resource, NL
//! is enough, so that it knows the master. `ranges/master.rs` has the master's side.
//!
//! ```text
//! requester ──RangeAsk──▶ master ──RangeAnswered──▶ requester       may wait as long as a conflicting range is held
//! requester ──RangeGiven──▶ master                                  a release or downgrade; no reply
//! requester ──RangeCancel──▶ master ──RangeAnswered──▶ requester    the owner gets its reply at once
//! ```
//!
//! Invariants
//! * Every range on which an owner relies is in the master's table, or there is no master and nothing is granted.
//! * A request never reduces what an owner holds; only `RangeRelease` does. Replacing an exclusive lock by a shared one
//!   therefore takes two steps: the master admits other owners only after the requester has confirmed the downgrade.
//! * An owner's release may cross the grant of one of its pending requests. Both nodes count such releases (`round`),
//!   so the requester notices. It then tells the master what the owner still holds, and resends the request.
//! * Ranges protect nothing in a journal, so a victim's ranges are dropped as soon as it is fenced. Until then they
//!   block other owners. If they were lost with their master, the whole file is blocked.

use std::collections::{BTreeMap, BTreeSet};

use crate::invariant::required;
use crate::lockspace::{Fault, Lockspace, Misuse, Output};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{
    ByteRange, RANGES_MAX, RangeAnswer, RangeFlags, RangeLock, RangeLockRequest, RangeOwner, RangeTable,
};
use crate::table::{ArenaIndex, Master};
use crate::wire::{Message, Refusal};

/// An operation on byte-range locks. This node must hold a lock on the named resource. Unlocking its last one releases
/// all its ranges there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeInput {
    /// Locks a range for an owner, replacing that owner's locks within it. The reply is [`Output::Range`].
    Lock {
        /// The ID of the request, higher than every range ID that this node has used.
        range_id: RangeId,
        /// The resource of the file.
        name: ResourceName,
        /// The lock owner on this node.
        owner: u64,
        /// As in [`RangeLock::process`].
        process: u32,
        /// The byte range.
        range: ByteRange,
        /// `F_WRLCK`; otherwise `F_RDLCK`.
        exclusive: bool,
        /// Whether to test, try or wait.
        flags: RangeFlags,
    },
    /// Releases an owner's locks within a range when the call returns, including a grant that has not been polled yet.
    /// Closing the file releases [`ByteRange::WHOLE`].
    Unlock {
        /// The resource of the file.
        name: ResourceName,
        /// The lock owner on this node.
        owner: u64,
        /// The byte range.
        range: ByteRange,
    },
    /// Ends an owner: releases all its ranges of the file and cancels its requests.
    Release {
        /// The resource of the file.
        name: ResourceName,
        /// The lock owner on this node.
        owner: u64,
    },
    /// Cancels a request. If it has no reply yet, it gets one at once.
    Cancel {
        /// The ID of the request.
        range_id: RangeId,
    },
}

/// The ranges of one resource, as this node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeListing {
    /// The resource of the file.
    pub name: ResourceName,
    /// Whether this node is the master and lists the ranges of all nodes. Otherwise it lists only its own.
    pub mastered: bool,
    /// The granted locks, sorted by first byte.
    pub held: Vec<RangeLock>,
    /// The waiting requests, in order of arrival.
    pub waiting: Vec<RangeLock>,
}

/// This node's state for byte-range locks.
#[derive(Debug, Default)]
pub(crate) struct RangeLockState {
    pub(crate) tables: BTreeMap<ArenaIndex, RangeTable>,
    /// The requests of local owners that the master has not answered.
    pub(crate) pending: PendingRangeRequests,
    pub(crate) highest: Option<RangeId>,
    /// The Lamport clock for deadlock detection (`deadlock.rs`).
    pub(crate) clock: u64,
}

/// This node's unanswered requests.
#[derive(Debug, Default)]
pub(crate) struct PendingRangeRequests {
    /// The resource and the owner of each.
    by_id: BTreeMap<RangeId, (ArenaIndex, u64)>,
    by_owner: BTreeMap<(u64, RangeId), ArenaIndex>,
}

impl PendingRangeRequests {
    fn insert(&mut self, id: RangeId, index: ArenaIndex, owner: u64) {
        self.by_id.insert(id, (index, owner));
        self.by_owner.insert((owner, id), index);
    }

    fn get(&self, id: RangeId) -> Option<ArenaIndex> {
        self.by_id.get(&id).map(|(index, _)| *index)
    }

    pub(crate) fn remove(&mut self, id: RangeId) {
        if let Some((_, owner)) = self.by_id.remove(&id) {
            self.by_owner.remove(&(owner, id));
        }
    }

    pub(crate) fn of(&self, owner: u64) -> impl Iterator<Item = (ArenaIndex, RangeId)> {
        self.by_owner
            .range((owner, RangeId(0))..)
            .take_while(move |(key, _)| key.0 == owner)
            .map(|((_, id), index)| (*index, *id))
    }
}

impl RangeLockState {
    pub(crate) fn count(&self) -> usize {
        self.tables.values().map(RangeTable::len).sum()
    }

    pub(crate) fn table(&mut self, index: ArenaIndex) -> &mut RangeTable {
        self.tables.entry(index).or_default()
    }

    /// Drops the table of a resource, with the cancelled requests of this node that still await a reply. Another
    /// resource can get the same index before that reply arrives.
    pub(crate) fn remove_table(&mut self, index: ArenaIndex, me: NodeId) {
        let Some(table) = self.tables.remove(&index) else { return };
        for request in table.requests().filter(|request| request.lock.owner.node == me) {
            self.pending.remove(request.id);
        }
    }
}

impl Lockspace {
    /// Lists the holders and waiters of byte ranges that this node knows of, by resource.
    pub fn ranges(&self) -> impl Iterator<Item = RangeListing> {
        self.ranges.tables.iter().filter(|(_, table)| table.len() > 0).filter_map(|(index, table)| {
            let requests = table.requests().filter(|request| !request.ended);
            Some(RangeListing {
                name: self.table.resource(*index)?.name,
                mastered: self.masters(*index),
                held: table.held().to_vec(),
                waiting: requests.map(|request| request.lock).collect(),
            })
        })
    }

    pub(crate) fn range(&mut self, input: RangeInput) -> Result<(), Misuse> {
        self.check_membership()?;
        let node = self.me;
        match input {
            RangeInput::Lock { range_id: request, name, owner, process, range, exclusive, flags } => {
                let lock = RangeLock { range, owner: RangeOwner { node, owner }, exclusive, process };
                self.request_range(name, RangeLockRequest::new(request, lock, flags))?;
            }
            RangeInput::Unlock { name, owner, range } => {
                let index = self.find_locked_by(node, name).ok_or(Misuse::NoSuchLock)?;
                let owner = RangeOwner { node, owner };
                let splits = |held: RangeLock| held.range.first() < range.first() && range.last() < held.range.last();
                let table = self.ranges.tables.get(&index);
                if table
                    .is_some_and(|table| table.count(node) >= RANGES_MAX && table.held().of(owner, range).any(splits))
                {
                    return Err(Misuse::TooMany);
                }
                self.release_range(index, owner, range, false);
            }
            RangeInput::Release { name, owner } => {
                let index = self.find_locked_by(node, name).ok_or(Misuse::NoSuchLock)?;
                let owner = RangeOwner { node, owner };
                self.cancel_range_requests(index, owner);
                self.release_range(index, owner, ByteRange::WHOLE, false);
            }
            RangeInput::Cancel { range_id: request } => {
                let index = self.ranges.pending.get(request);
                self.refuse_range_request(request, Refusal::Cancelled);
                if let Some(index) = index {
                    self.grant_pending_ranges(index);
                }
            }
        }
        Ok(())
    }

    /// Finds a resource on which `node` holds a lock, according to this node's table.
    pub(crate) fn find_locked_by(&self, node: NodeId, name: ResourceName) -> Option<ArenaIndex> {
        let index = self.table.find(name)?;
        self.table.locks_of(index).any(|(_, lock)| lock.owner == node.slot && lock.held.is_some()).then_some(index)
    }

    fn request_range(&mut self, name: ResourceName, request: RangeLockRequest) -> Result<(), Misuse> {
        let index = self.find_locked_by(self.me, name).ok_or(Misuse::NoSuchLock)?;
        if self.ranges.highest.is_some_and(|highest| request.id <= highest) {
            return Err(Misuse::IdNotFresh);
        }
        let table = self.ranges.tables.entry(index).or_default();
        if !table.admits(self.me, request.flags) {
            return Err(Misuse::TooMany);
        }
        self.ranges.highest = Some(request.id);
        self.submit_range(index, request);
        Ok(())
    }

    /// Grants a request locally if its owner already holds the range, and otherwise passes it to the master.
    pub(crate) fn submit_range(&mut self, index: ArenaIndex, request: RangeLockRequest) {
        let table = self.ranges.table(index);
        if request.flags != RangeFlags::Test && table.held().covers(&request.lock) {
            self.outputs.push_back(Output::Range { range_id: request.id, answer: RangeAnswer::Granted });
            if !request.lock.exclusive {
                self.release_range(index, request.lock.owner, request.lock.range, true);
            }
            return;
        }
        table.push_request(request.clone());
        self.ranges.pending.insert(request.id, index, request.lock.owner.owner);
        if self.masters(index) {
            self.grant_pending_ranges(index);
        } else {
            self.send_range_request(index, &request);
        }
    }

    /// Sends a range request to the master. Without a master nothing is sent; the next one gets the request after the
    /// reports.
    pub(crate) fn send_range_request(&mut self, index: ArenaIndex, request: &RangeLockRequest) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let lock = request.lock;
        let flags = request.flags;
        let round = request.round;
        let clock = self.ranges.clock;
        self.send_to_master(index, &Message::RangeRequest { name, range_id: request.id, lock, flags, round, clock });
    }

    /// Releases a local owner's locks within `range`, or only downgrades them if `shared`.
    fn release_range(&mut self, index: ArenaIndex, owner: RangeOwner, range: ByteRange, shared: bool) {
        let changed = self.ranges.tables.get_mut(&index).is_some_and(|table| table.reduce(owner, range, shared));
        if self.masters(index) {
            self.grant_pending_ranges(index);
        } else if changed {
            self.send_range_release(index, owner, range, shared);
        }
    }

    fn send_range_release(&mut self, index: ArenaIndex, owner: RangeOwner, range: ByteRange, shared: bool) {
        self.ranges.table(index).count_release(owner, range);
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        self.send_to_master(index, &Message::RangeRelease { name, owner: owner.owner, range, shared });
    }

    pub(crate) fn on_range_answered(&mut self, from: NodeId, id: RangeId, answer: RangeAnswer, round: u64) {
        // If the request is not pending, this node has unlocked the resource meanwhile.
        let Some(index) = self.ranges.pending.get(id) else { return };
        let Some(resource) = self.table.resource(index) else { return };
        // A leaving master may have sent the reply before it entered the epoch that replaces it.
        let is_master = match resource.master {
            // It also confirms cancellations in that epoch, when this node may have turned to the next master.
            Master::Member(slot) if slot != from.slot && self.leaving.contains(&from.slot) => return,
            Master::Member(slot) => slot == from.slot,
            Master::Here if resource.rebuilding => true,
            // The resource has migrated here, with the request. This node had cancelled the request at the old master
            // in order to resend it.
            Master::Here => return,
            Master::Lost => true,
            Master::Unknown => false,
        };
        let me = self.me;
        let Some(table) = self.ranges.tables.get_mut(&index).filter(|_| is_master) else {
            return self.fault(from, Fault::Place("a reply"));
        };
        // If the request has been resent in a later round, the reply is stale.
        let Some(request) = table.request_mut(me, id).filter(|request| request.sent_round <= round).cloned() else {
            return;
        };
        let lock = request.lock;
        let granted = answer == RangeAnswer::Granted;
        if granted && !request.ended && request.round != round && !mutant!(CrossedRangeAccepted) {
            return self.retry_crossed_request(index, &request);
        }
        table.take_request(me, id);
        self.ranges.pending.remove(id);
        if request.ended {
            if granted {
                self.send_remaining_ranges(index, &lock);
            }
            return;
        }
        self.outputs.push_back(Output::Range { range_id: id, answer });
        if granted {
            let table = self.ranges.table(index);
            let downgrades = !lock.exclusive && !table.held().exclusive_within(lock.owner, lock.range).is_empty();
            table.put(&lock);
            if downgrades {
                self.send_range_release(index, lock.owner, lock.range, true);
            }
            self.restart_probes_of(lock.owner);
        }
    }

    /// Sends releases for the parts of `lock` that its owner does not hold exclusively, because the master may have
    /// granted it.
    fn send_remaining_ranges(&mut self, index: ArenaIndex, lock: &RangeLock) {
        for (part, shared) in self.ranges.table(index).held().less_than_exclusive(lock.owner, lock.range) {
            self.send_range_release(index, lock.owner, part, shared);
        }
    }

    /// Handles a grant that crossed a release by the same owner: tells the master what the owner still holds, and
    /// resends the request. Those releases could cross the grants of the owner's other requests, so these are cancelled
    /// first and resent too.
    fn retry_crossed_request(&mut self, index: ArenaIndex, granted: &RangeLockRequest) {
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let me = self.me;
        let table = self.ranges.table(index);
        let pending = table.requests_of(granted.lock.owner).filter(|request| !request.ended);
        let pending: Vec<(RangeId, RangeLock)> = pending.map(|request| (request.id, request.lock)).collect();
        for (request, _) in pending.iter().copied().filter(|(request, _)| *request != granted.id) {
            self.send_to_master(index, &Message::RangeCancel { name, range_id: request });
        }
        for (_, lock) in &pending {
            self.send_remaining_ranges(index, lock);
        }
        for (id, _) in pending {
            let Some(request) = required(self.ranges.table(index).request_mut(me, id), "a range request") else {
                continue;
            };
            request.round = request.round.saturating_add(1);
            request.sent_round = request.round;
            let request = request.clone();
            self.send_range_request(index, &request);
        }
    }

    /// Refuses a local owner's request at once. A later reply from the master is not passed on.
    pub(crate) fn refuse_range_request(&mut self, id: RangeId, reason: Refusal) {
        let Some(index) = self.ranges.pending.get(id) else { return };
        let me = self.me;
        let is_master = self.masters(index);
        let Some(resource) = self.table.resource(index) else { return };
        let name = resource.name;
        let is_sent = matches!(resource.master, Master::Member(_));
        let table = self.ranges.table(index);
        if !table.end_request(me, id) {
            return;
        }
        if is_master || !is_sent {
            table.take_request(me, id);
            self.ranges.pending.remove(id);
        } else {
            self.send_to_master(index, &Message::RangeCancel { name, range_id: id });
        }
        self.outputs.push_back(Output::Range { range_id: id, answer: RangeAnswer::Refused(reason) });
    }

    fn cancel_range_requests(&mut self, index: ArenaIndex, owner: RangeOwner) {
        let requests = self.ranges.tables.get(&index).into_iter().flat_map(|table| table.requests_of(owner));
        for id in requests.map(|request| request.id).collect::<Vec<_>>() {
            self.refuse_range_request(id, Refusal::Cancelled);
        }
    }

    /// Releases this node's ranges on a resource if `lock`, which is being unlocked, is its last lock there.
    pub(crate) fn release_ranges_if_last_lock(&mut self, index: ArenaIndex, lock: ArenaIndex) {
        let me = self.me;
        let holds = |(other, entry): (ArenaIndex, &crate::table::Lock)| {
            other != lock && entry.owner == me.slot && entry.held.is_some()
        };
        if self.table.locks_of(index).any(holds) || !self.ranges.tables.contains_key(&index) {
            return;
        }

        let table = self.ranges.table(index);
        let owners =
            table.held().iter().map(|lock| lock.owner).chain(table.requests().map(|request| request.lock.owner));
        let owners: BTreeSet<RangeOwner> = owners.filter(|owner| owner.node == me).collect();
        for owner in &owners {
            self.cancel_range_requests(index, *owner);
        }
        if self.masters(index) {
            for owner in owners {
                self.release_range(index, owner, ByteRange::WHOLE, false);
            }
            return;
        }
        // This also releases ranges whose grants are still in flight.
        for owner in owners {
            self.send_range_release(index, owner, ByteRange::WHOLE, false);
        }
        self.ranges.remove_table(index, me);
    }
}
