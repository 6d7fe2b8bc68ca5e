//! The master's side of byte-range locks: serves the range table of a resource, and recovers it after a membership
//! change.
//!
//! | Lost node | Recovery |
//! | --- | --- |
//! | the master | Each node reports its ranges (`HoldsRange`) and resends its requests. Grants wait for all reports. |
//! | an owner's node | Its requests are dropped at once, and its ranges when it is fenced. |
//! | both | No range is granted until all victims are fenced. |

use std::collections::BTreeSet;

use super::{Fault, Lockspace, Output};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{ByteRange, RANGES_MAX, RangeAnswer, RangeLock, RangeOwner, RangeWish};
use crate::table::Index;
use crate::wire::{Message, Refusal};

/// The most ranges that the master accepts from one node. A node that keeps to [`RANGES_MAX`] stays below this,
/// although each request may split a held range into three.
const SEEN_MAX: usize = 4 * RANGES_MAX;

impl Lockspace {
    /// Whether no range of this resource may be granted at present.
    fn are_ranges_gated(&self, index: Index) -> bool {
        let Some(resource) = self.table.resource(index) else { return true };
        let unsure = (resource.unrecorded || resource.unknown) && !mutant!(RangesOfDeadMasterForgotten);
        self.is_resigning()
            || resource.rebuilding
            || resource.offered.is_some()
            || self.backup.awaits(resource.name)
            || unsure && self.victims.are_unfenced()
    }

    /// Replies to each range request that can be decided, and starts deadlock probes for those that begin to wait.
    pub(super) fn settle_ranges(&mut self, index: Index) {
        if !self.ranges.tables.contains_key(&index) || !self.masters(index) || self.are_ranges_gated(index) {
            return;
        }
        let me = self.me;
        let mut granted = BTreeSet::new();
        while let Some((wish, answer)) = self.ranges.table(index).next_answer(me) {
            if wish.lock.owner.node == me {
                self.ranges.open.remove(wish.id);
                self.outputs.push_back(Output::Range { wish: wish.id, answer });
                granted.extend((answer == RangeAnswer::Granted).then_some(wish.lock.owner));
            } else {
                self.tell_range_answer(&wish, answer);
            }
        }
        self.look_for_circles(index);
        for owner in granted {
            self.look_for_circles_of(owner);
        }
    }

    fn tell_range_answer(&mut self, wish: &RangeWish, answer: RangeAnswer) {
        let (node, clock) = (wish.lock.owner.node, self.ranges.clock);
        self.send(node, &Message::RangeAnswered { wish: wish.id, answer, round: wish.round, clock });
    }

    /// Returns the resource of a range message, if this node masters it and the sender holds a lock on it. Anything
    /// else is a fault, unless `may_be_stale`: the sender may then rely on discarded reports, and will repeat the
    /// message.
    fn ranged(&mut self, from: NodeId, name: ResourceName, unsure: bool) -> Option<Index> {
        let index = self.used_by(from, name).filter(|index| self.masters(*index));
        if index.is_none() && !unsure {
            self.fault(from, Fault::Lock("a range"));
        }
        index
    }

    /// Reports a fault and returns false if `from` names another node's owner or has too many ranges.
    pub(super) fn is_sound(&mut self, from: NodeId, index: Index, owner: RangeOwner) -> bool {
        let sound = owner.node == from && self.ranges.table(index).count(from) < SEEN_MAX;
        if !sound {
            self.fault(from, Fault::Ranges);
        }
        sound
    }

    pub(super) fn on_range_ask(&mut self, from: NodeId, name: ResourceName, wish: RangeWish, clock: u64, unsure: bool) {
        let Some(index) = self.ranged(from, name, unsure) else { return };
        if !self.is_sound(from, index, wish.lock.owner) || !self.hear_clock(from, clock) {
            return;
        }
        if self.ranges.table(index).wish(from, wish.id).is_some() {
            return self.fault(from, Fault::Order("a range lock request"));
        }
        self.ranges.table(index).push_wish(wish);
        self.settle_ranges(index);
        // A migration offer must follow a grant that carries the LVB, so a range request counts as a use only if there
        // is no LVB.
        let lock = self.table.locks_of(index).find(|(_, lock)| lock.owner == from.slot && lock.held.is_some());
        if let Some((lock, Some(mode))) = lock.map(|(at, lock)| (at, lock.held))
            && self.table.resource(index).is_some_and(|resource| resource.value.is_none())
        {
            self.count_use(from, index, lock, mode);
        }
    }

    pub(super) fn on_range_given(
        &mut self,
        from: NodeId,
        name: ResourceName,
        owner: u64,
        (range, shared): (ByteRange, bool),
        unsure: bool,
    ) {
        let Some(index) = self.ranged(from, name, unsure) else { return };
        let owner = RangeOwner { node: from, owner };
        if self.is_sound(from, index, owner) {
            let table = self.ranges.table(index);
            table.reduce(owner, range, shared);
            table.count_give(owner, range);
            if !mutant!(RangeWaitersForgotten) {
                self.settle_ranges(index);
            }
        }
    }

    pub(super) fn on_range_cancel(&mut self, from: NodeId, name: ResourceName, wish: RangeId, unsure: bool) {
        let Some(index) = self.ranged(from, name, unsure) else { return };
        // Otherwise the reply is in flight.
        if let Some(wish) = self.ranges.table(index).take_wish(from, wish) {
            self.tell_range_answer(&wish, RangeAnswer::Refused(Refusal::Cancelled));
            self.settle_ranges(index);
        }
    }

    /// Drops the ranges and requests of all other nodes and resets this node's requests, when this node is not or has
    /// stopped being the master.
    pub(super) fn keep_own_ranges(&mut self, index: Index) {
        let me = self.me;
        if let Some(table) = self.ranges.tables.get_mut(&index) {
            table.forget(|node| node != me, |node| node != me);
        }
        self.renew_range_wishes(index);
    }

    /// Resets this node's range requests for a new master, when no further reply from the previous one can arrive.
    pub(super) fn renew_range_wishes(&mut self, index: Index) {
        let (me, open) = (self.me, &mut self.ranges.open);
        let Some(table) = self.ranges.tables.get_mut(&index) else { return };
        let own: Vec<_> = table.wishes().filter(|wish| wish.lock.owner.node == me).map(|wish| wish.id).collect();
        for id in own {
            if let Some(wish) = table.wish(me, id).filter(|wish| !wish.ended) {
                wish.asked = wish.round;
                table.probe_again(me, id);
            } else {
                table.take_wish(me, id);
                open.remove(id);
            }
        }
    }

    /// Reports the ranges of this node's owners to the directory node, which replaces the lost master.
    pub(super) fn report_ranges(&mut self, index: Index, home: NodeId) {
        self.keep_own_ranges(index);
        if home == self.me || mutant!(RangesNotReported) {
            return;
        }
        let Some(name) = self.table.resource(index).map(|resource| resource.name) else { return };
        let held = self.ranges.tables.get(&index).map(|table| table.held().to_vec());
        for lock in held.into_iter().flatten() {
            self.send(home, &Message::HoldsRange { name, lock });
        }
    }

    /// Resends this node's range requests to the next master, after the reports.
    pub(super) fn ask_for_ranges_again(&mut self, index: Index) {
        let wishes = self.ranges.tables.get(&index).map(|table| table.wishes().cloned().collect::<Vec<_>>());
        for wish in wishes.into_iter().flatten().filter(|_| !mutant!(RangeNotAskedAgain)) {
            self.send_range_wish(index, &wish);
        }
    }

    pub(super) fn on_holds_range(&mut self, from: NodeId, name: ResourceName, lock: RangeLock) {
        let rebuilt = |index: &Index| self.table.resource(*index).is_some_and(|resource| resource.rebuilding);
        let Some(index) = self.used_by(from, name).filter(rebuilt) else {
            return self.fault(from, Fault::Lock("a report"));
        };
        if self.is_sound(from, index, lock.owner) {
            self.ranges.table(index).put(&lock);
        }
    }

    /// Drops the range requests of lost nodes, and their held ranges unless they are unfenced victims.
    pub(super) fn bury_ranges(&mut self) {
        let (me, peers, victims) = (self.me, &self.peers, &self.victims);
        let is_lost = |node: NodeId| node != me && peers.get(node).is_none();
        let is_dead = |node: NodeId| is_lost(node) && (!victims.is_unfenced(node) || mutant!(RangesOfDeadForgotten));
        let tables = self.ranges.tables.iter_mut();
        let concerned: Vec<Index> =
            tables.filter_map(|(index, table)| table.forget(is_dead, is_lost).then_some(*index)).collect();
        for index in concerned {
            self.settle_ranges(index);
            self.forget_if_unused(index);
        }
    }
}
