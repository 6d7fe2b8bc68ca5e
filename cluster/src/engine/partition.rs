//! Network partitions. Heartbeats state which peers each member hears, so all members find the same
//! [group](crate::matrix) that is to stay. A member outside it is *cut off*.
//!
//! If that lasts, the member steps aside: it writes its changes and reports that it has drained, so it needs no
//! fencing. The group evicts a member that has not done so shortly afterwards.

use std::collections::BTreeMap;

use super::Engine;
use crate::area::beat::{Condition, State};
use crate::id::{NodeId, SlotNo, SlotSet, Span, Tick};
use crate::matrix;

/// What a partition demands of this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// Nothing.
    #[default]
    Connected,
    /// It may be evicted, so it should keep no change in memory.
    CutOff,
    /// It should leave.
    StepAside,
}

#[derive(Debug, Default)]
pub(super) struct Partition {
    /// Since when each member has been cut off at every read.
    outside: BTreeMap<NodeId, Tick>,
    /// At some time during this partition no member had a link, as when their switch restarts.
    is_switch_down: bool,
    /// Peers read at other moments, and may miss a short recovery of the network.
    cautious_until: Tick,
    is_logged: bool,
    isolation: Isolation,
}

impl Engine {
    /// As of the last renewal of the lease.
    #[must_use]
    #[doc(hidden)]
    pub const fn isolation(&self) -> Isolation {
        self.partition.isolation
    }

    /// Returns the members that are to be evicted. `alive`: the peers whose disk heartbeats arrive.
    pub(super) fn judge_partition(&mut self, me: NodeId, mut alive: SlotSet, now: Tick) -> Vec<NodeId> {
        alive.insert(me.slot);
        let since = |node: NodeId| self.partition.outside.get(&node).copied().filter(|at| *at >= self.view.anew_at);
        let outside = alive.without(self.group(me, alive, now)).iter().filter_map(|slot| self.epoch.member(slot));
        self.partition.outside = outside.map(|node| (node, since(node).unwrap_or(now))).collect();
        self.partition.is_switch_down |= alive.iter().all(|slot| self.condition_of(slot, me).lacks_link);
        self.partition.is_switch_down &= !self.partition.outside.is_empty();

        let limit = self.partition_limit();
        let own = self.partition.outside.get(&me).map(|since| now.since(*since));
        self.set_isolation(own, limit, now);
        let overdue = self.partition.outside.iter().filter(|(_, since)| own.is_none() && now.since(**since) >= limit);
        overdue.map(|(node, _)| *node).collect()
    }

    fn condition_of(&self, slot: SlotNo, me: NodeId) -> Condition {
        if slot == me.slot { self.condition } else { self.view.condition(slot) }
    }

    fn group(&self, me: NodeId, alive: SlotSet, now: Tick) -> SlotSet {
        let beat = |slot: SlotNo| self.epoch.member(slot).and_then(|node| self.view.beat_of(node));
        // The heartbeats may not mention a new member yet.
        let is_new = |(node, since): &(&NodeId, &Tick)| now.since(**since) < self.times().lease && **node != me;
        let new: SlotSet = self.member_since.iter().filter(is_new).map(|(node, _)| node.slot).collect();
        let hears = |slot: SlotNo| match beat(slot) {
            _ if slot == me.slot => SlotSet(self.hears(now).0 | new.0),
            Some(beat) if !new.contains(slot) => SlotSet(beat.hears.0 | new.0),
            _ => alive,
        };
        let is_fit = |slot: &SlotNo| {
            self.condition_of(*slot, me) == Condition::default()
                && !self.epoch.leaving.contains(*slot)
                && beat(*slot).is_some_and(|beat| beat.state == State::Member)
        };
        matrix::survivors_preferring(alive, alive.iter().filter(is_fit).collect(), hears)
    }

    /// While no member has a link, an eviction would bring no service back.
    fn partition_limit(&self) -> Span {
        let stated = match self.dead_after() {
            _ if mutant!(PartitionIgnoresDeadAfter) => Span(0),
            dead_after if self.partition.is_switch_down => dead_after.disk_stall(),
            dead_after => dead_after.span(),
        };
        stated.max(self.times().single_evidence())
    }

    fn set_isolation(&mut self, cut_off_for: Option<Span>, limit: Span, now: Tick) {
        let times = self.times();
        let lead = if self.condition.lacks_link { times.lease } else { times.gap() };
        if cut_off_for.is_some() {
            self.partition.cautious_until = now.after(times.lease);
        }
        self.partition.isolation = match cut_off_for {
            Some(time) if time.plus(lead) >= limit && !self.condition.is_unmounting => Isolation::StepAside,
            _ if now < self.partition.cautious_until => Isolation::CutOff,
            _ => Isolation::Connected,
        };
        // For less than a lease, the failure of a peer looks the same.
        let is_lasting = cut_off_for.is_some_and(|time| time >= times.lease);
        match (std::mem::replace(&mut self.partition.is_logged, is_lasting), is_lasting) {
            (false, true) => self.record_own("node_cut_off", "is cut off from its peers by a network failure"),
            (true, false) => self.record_own("node_reconnected", "is no longer cut off from its peers"),
            _ => {}
        }
    }
}
