//! The master's side of byte-range locks: serves the range table of a resource, and recovers it after a membership
//! change.
//!
//! | Lost node | Recovery |
//! | --- | --- |
//! | the master | Each node reports its ranges (`HoldsRange`) and resends its requests. Grants wait for all reports. |
//! | an owner's node | Its requests are dropped at once, and its ranges when it is fenced. |
//! | both | No range is granted until all victims are fenced. |

use std::collections::BTreeSet;

use crate::lockspace::{Fault, Lockspace, Output};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RANGES_MAX, RangeAnswer, RangeLock, RangeLockRequest, RangeOwner};
use crate::table::ArenaIndex;
use crate::wire::{Message, Refusal};

/// The most ranges that the master accepts from one node. A node that keeps to [`RANGES_MAX`] stays below this,
/// although each request may split a held range into three.
const PEER_RANGES_MAX: usize = 4 * RANGES_MAX;

impl Lockspace {
    /// Whether no range of this resource may be granted at present.
    fn are_ranges_blocked(&self, index: ArenaIndex) -> bool {
        let Some(resource) = self.table.resource(index) else { return true };
        let victim_may_hold =
            (resource.awaits_fencing || resource.awaits_scan) && !mutant!(RangesOfDeadMasterForgotten);
        self.is_resigning()
            || resource.rebuilding
            || resource.offered.is_some()
            || self.backup.awaits(resource.name)
            || victim_may_hold && self.victims.any_unfenced()
    }

    /// Replies to each range request that can be decided, and starts deadlock probes for those that begin to wait.
    pub(crate) fn grant_pending_ranges(&mut self, index: ArenaIndex) {
        if !self.ranges.tables.contains_key(&index) || !self.masters(index) || self.are_ranges_blocked(index) {
            return;
        }
        let me = self.me;
        let mut granted = BTreeSet::new();
        while let Some((request, answer)) = self.ranges.table(index).next_answer(me) {
            if request.lock.owner.node == me {
                self.ranges.pending.remove(request.id);
                self.outputs.push_back(Output::Range { range_id: request.id, answer });
                granted.extend((answer == RangeAnswer::Granted).then_some(request.lock.owner));
            } else {
                self.send_range_reply(&request, answer);
            }
        }
        self.start_probes(index);
        for owner in granted {
            self.restart_probes_of(owner);
        }
    }

    fn send_range_reply(&mut self, request: &RangeLockRequest, answer: RangeAnswer) {
        let node = request.lock.owner.node;
        let clock = self.ranges.clock;
        self.send(node, &Message::RangeAnswered { range_id: request.id, answer, round: request.round, clock });
    }

    /// Returns the resource of a range message, if this node masters it and the sender holds a lock on it. Anything
    /// else is a fault, unless `may_be_stale`: the sender may then rely on discarded reports, and will repeat the
    /// message.
    fn find_range_resource(&mut self, from: NodeId, name: ResourceName, may_be_stale: bool) -> Option<ArenaIndex> {
        let index = self.find_locked_by(from, name).filter(|index| self.masters(*index));
        if index.is_none() && !may_be_stale {
            self.fault(from, Fault::Lock("a range"));
        }
        index
    }

    /// Reports a fault and returns false if `from` names another node's owner or has too many ranges.
    pub(crate) fn check_range_owner(&mut self, from: NodeId, index: ArenaIndex, owner: RangeOwner) -> bool {
        let is_valid = owner.node == from && self.ranges.table(index).count(from) < PEER_RANGES_MAX;
        if !is_valid {
            self.fault(from, Fault::Ranges);
        }
        is_valid
    }

    pub(crate) fn on_range_request(
        &mut self,
        from: NodeId,
        name: ResourceName,
        request: RangeLockRequest,
        clock: u64,
        may_be_stale: bool,
    ) {
        let Some(index) = self.find_range_resource(from, name, may_be_stale) else { return };
        if !self.check_range_owner(from, index, request.lock.owner) || !self.observe_clock(from, clock) {
            return;
        }
        if self.ranges.table(index).request_mut(from, request.id).is_some() {
            return self.fault(from, Fault::Order("a range lock request"));
        }
        self.ranges.table(index).push_request(request);
        self.grant_pending_ranges(index);
        // A migration offer must follow a grant that carries the LVB, so a range request counts as a use only if there
        // is no LVB.
        let lock = self.table.locks_of(index).find(|(_, lock)| lock.owner == from.slot && lock.held.is_some());
        if let Some((lock, Some(mode))) = lock.map(|(at, lock)| (at, lock.held))
            && self.table.resource(index).is_some_and(|resource| resource.value.is_none())
        {
            self.count_use(from, index, lock, mode);
        }
    }

    pub(crate) fn on_range_release(
        &mut self,
        from: NodeId,
        name: ResourceName,
        owner: u64,
        (range, shared): (ByteRange, bool),
        may_be_stale: bool,
    ) {
        let Some(index) = self.find_range_resource(from, name, may_be_stale) else { return };
        let owner = RangeOwner { node: from, owner };
        if self.check_range_owner(from, index, owner) {
            let table = self.ranges.table(index);
            table.reduce(owner, range, shared);
            table.count_release(owner, range);
            if !mutant!(RangeWaitersForgotten) {
                self.grant_pending_ranges(index);
            }
        }
    }

    pub(crate) fn on_range_cancel(&mut self, from: NodeId, name: ResourceName, request: RangeId, may_be_stale: bool) {
        let Some(index) = self.find_range_resource(from, name, may_be_stale) else { return };
        // If the request is gone, its reply is in flight.
        if let Some(request) = self.ranges.table(index).take_request(from, request) {
            self.send_range_reply(&request, RangeAnswer::Refused(Refusal::Cancelled));
            self.grant_pending_ranges(index);
        }
    }

    /// Drops the ranges and requests of all other nodes and resets this node's requests, when this node is not or has
    /// stopped being the master.
    pub(crate) fn keep_own_ranges(&mut self, index: ArenaIndex) {
        let me = self.me;
        if let Some(table) = self.ranges.tables.get_mut(&index) {
            table.purge(|node| node != me, |node| node != me);
        }
        self.reset_range_requests(index);
    }

    /// Resets this node's range requests for a new master, when no further reply from the previous one can arrive.
    pub(crate) fn reset_range_requests(&mut self, index: ArenaIndex) {
        let me = self.me;
        let pending = &mut self.ranges.pending;
        let Some(table) = self.ranges.tables.get_mut(&index) else { return };
        let own: Vec<_> =
            table.requests().filter(|request| request.lock.owner.node == me).map(|request| request.id).collect();
        for id in own {
            if let Some(request) = table.request_mut(me, id).filter(|request| !request.ended) {
                request.sent_round = request.round;
                table.probe_again(me, id);
            } else {
                table.take_request(me, id);
                pending.remove(id);
            }
        }
    }

    /// Reports the ranges of this node's owners to the directory node, which replaces the lost master.
    pub(crate) fn report_ranges(&mut self, index: ArenaIndex, directory_node: NodeId) {
        self.keep_own_ranges(index);
        if directory_node == self.me || mutant!(RangesNotReported) {
            return;
        }
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let held = self.ranges.tables.get(&index).map(|table| table.held().to_vec());
        for lock in held.into_iter().flatten() {
            self.send(directory_node, &Message::HoldsRange { name, lock });
        }
    }

    /// Resends this node's range requests to the next master, after the reports.
    pub(crate) fn resend_range_requests(&mut self, index: ArenaIndex) {
        let requests = self.ranges.tables.get(&index).map(|table| table.requests().cloned().collect::<Vec<_>>());
        for request in requests.into_iter().flatten().filter(|_| !mutant!(RangeNotAskedAgain)) {
            self.send_range_request(index, &request);
        }
    }

    pub(crate) fn on_holds_range(&mut self, from: NodeId, name: ResourceName, lock: RangeLock) {
        let rebuilt = |index: &ArenaIndex| self.table.resource(*index).is_some_and(|resource| resource.rebuilding);
        let Some(index) = self.find_locked_by(from, name).filter(rebuilt) else {
            return self.fault(from, Fault::Lock("a report"));
        };
        if self.check_range_owner(from, index, lock.owner) {
            self.ranges.table(index).put(&lock);
        }
    }

    /// Drops the range requests of lost nodes, and their held ranges unless they are unfenced victims.
    pub(crate) fn purge_ranges_of_lost_nodes(&mut self) {
        let me = self.me;
        let peers = &self.peers;
        let victims = &self.victims;
        let is_lost = |node: NodeId| node != me && peers.get(node).is_none();
        let is_gone = |node: NodeId| is_lost(node) && (!victims.is_unfenced(node) || mutant!(RangesOfDeadForgotten));
        let tables = self.ranges.tables.iter_mut();
        let affected: Vec<ArenaIndex> =
            tables.filter_map(|(index, table)| table.purge(is_gone, is_lost).then_some(*index)).collect();
        for index in affected {
            self.grant_pending_ranges(index);
            self.free_if_unused(index);
        }
    }
}
