//! Decides which members survive a network partition. Each disk heartbeat lists the peers from which its node receives
//! datagrams, so all members find the same surviving [group](crate::matrix). A member outside it is *cut off*.
//!
//! If that lasts, the member *steps aside*: it writes its changes and reports that it has drained, so it needs no
//! fencing. The group evicts a member that has not done so shortly afterwards.

use std::collections::BTreeMap;

use crate::area::heartbeat::{State, TieBreakFlags};
use crate::engine::Engine;
use crate::id::{NodeId, SlotNo, SlotSet, Span, Tick};
use crate::matrix;

/// What this node must do because of a partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Nothing.
    #[default]
    Connected,
    /// It may be evicted, so it should keep no uncommitted change in memory.
    CutOff,
    /// It should leave.
    StepAside,
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    /// Since when each member has been cut off at every read.
    outside: BTreeMap<NodeId, Tick>,
    /// The last time in this partition at which the switch seemed to be down.
    switch_down_at: Option<Tick>,
    /// This node counts as cut off until then, because peers read at other moments and may miss a short recovery of the
    /// network.
    cautious_until: Tick,
    is_logged: bool,
    isolation: Isolation,
}

impl Engine {
    /// What a partition requires of this node, as of the last renewal of the lease.
    #[must_use]
    pub const fn isolation(&self) -> Isolation {
        self.partition.isolation
    }

    /// Updates the partition state and returns the members to evict. `alive`: the peers whose disk heartbeats arrive.
    pub(crate) fn evaluate_partition(&mut self, me: NodeId, mut alive: SlotSet, now: Tick) -> Vec<NodeId> {
        alive.insert(me.slot);
        let since =
            |node: NodeId| self.partition.outside.get(&node).copied().filter(|at| *at >= self.view.observed_since);
        let group = if self.blocks_linked_node(alive, now) { SlotSet::default() } else { self.group(me, alive, now) };
        let outside = alive.without(group).iter().filter_map(|slot| self.epoch.member(slot));
        self.partition.outside = outside.map(|node| (node, since(node).unwrap_or(now))).collect();
        self.detect_switch_failure(me, alive, group, now);

        let own = self.partition.outside.get(&me).copied();
        self.set_isolation(own, now);
        let is_overdue = |node: &NodeId, since| now >= self.eviction_at(since, self.tie_break_of(node.slot, me));
        let overdue = self.partition.outside.iter().filter(|(node, since)| own.is_none() && is_overdue(node, **since));
        overdue.map(|(node, _)| *node).collect()
    }

    /// Notes whether the partition looks like a failure of the network switch: no node has a link, or no two nodes
    /// reach each other although more than two have one.
    fn detect_switch_failure(&mut self, me: NodeId, alive: SlotSet, group: SlotSet, now: Tick) {
        let linked: SlotSet = alive.iter().filter(|slot| !self.tie_break_of(*slot, me).lacks_link).collect();
        // A switch may forward only long after its ports have come up.
        let is_starting = self.partition.switch_down_at.is_some() && linked == alive;
        if group == alive || group.is_empty() {
            self.partition.switch_down_at = None;
        } else if linked.is_empty() || group.len() == 1 && (linked.len() > 2 || is_starting) {
            self.partition.switch_down_at = Some(now);
        }
    }

    /// Whether this host has no network link.
    #[must_use]
    pub const fn lacks_link(&self) -> bool {
        self.tie_break.lacks_link
    }

    /// Whether this node, the only member, has no link and so keeps out a node that has one.
    fn blocks_linked_node(&self, alive: SlotSet, now: Tick) -> bool {
        let linked = self.view.join_requests().filter(|(_, view)| view.has_link());
        let mut joining = linked.filter_map(|(_, view)| view.live(&self.view, self.times().disk_silent()));
        self.lacks_link()
            && alive.len() == 1
            && joining
                .any(|it| !it.descriptor.is_single_node && it.nonce != self.nonce && !self.is_reachable(it.nonce, now))
    }

    fn tie_break_of(&self, slot: SlotNo, me: NodeId) -> TieBreakFlags {
        if slot == me.slot { self.tie_break } else { self.view.tie_break(slot) }
    }

    /// The surviving group. In a tie, members that stay mounted and have a link are preferred.
    fn group(&self, me: NodeId, alive: SlotSet, now: Tick) -> SlotSet {
        let heartbeat = |slot: SlotNo| self.epoch.member(slot).and_then(|node| self.view.heartbeat_of(node));
        // The heartbeats may not mention a new member yet.
        let is_new = |(node, since): &(&NodeId, &Tick)| now.since(**since) < self.times().lease && **node != me;
        let new: SlotSet = self.member_since.iter().filter(is_new).map(|(node, _)| node.slot).collect();
        let senders_of = |slot: SlotNo| match heartbeat(slot) {
            _ if slot == me.slot => SlotSet(self.recent_senders(now).0 | new.0),
            Some(heartbeat) if !new.contains(slot) => SlotSet(heartbeat.reachable.0 | new.0),
            _ => alive,
        };
        let stays = |slot: &SlotNo| {
            !self.tie_break_of(*slot, me).is_unmounting
                && !self.epoch.leaving.contains(*slot)
                && heartbeat(*slot).is_some_and(|heartbeat| heartbeat.state == State::Member)
        };
        let staying: SlotSet = alive.iter().filter(stays).collect();
        let linked: SlotSet = staying.iter().filter(|slot| !self.tie_break_of(*slot, me).lacks_link).collect();
        let preferred = if linked.is_empty() { staying } else { linked };
        matrix::survivors_in_order(&self.in_machine_order(alive, me), preferred, senders_of)
    }

    /// Orders members by the identities of their machines, so that all volumes of those machines agree.
    pub(crate) fn in_machine_order(&self, members: SlotSet, me: NodeId) -> Vec<SlotNo> {
        let mut slots: Vec<SlotNo> = members.iter().collect();
        let descriptor = |slot: SlotNo| match self.epoch.member(slot)? {
            node if node == me => Some(&self.config.descriptor),
            node => self.view.descriptor_of(node),
        };
        slots.sort_by_key(|slot| descriptor(*slot).map(|descriptor| descriptor.host.machine));
        slots
    }

    /// When to evict a member that has been cut off from `since` on. While the network switch is down, eviction waits
    /// up to the disk stall limit, because it would restore no service. An unmounting member is evicted without that
    /// wait, which lets its unmount finish.
    fn eviction_at(&self, since: Tick, tie_break: TieBreakFlags) -> Tick {
        let stated = if mutant!(PartitionIgnoresDeadAfter) { Span(0) } else { self.dead_after().span() };
        let limit = stated.max(self.times().single_evidence());
        let latest = since.after(limit.max(self.dead_after().disk_stall()));
        let switch_down_at = self.partition.switch_down_at.filter(|_| !tie_break.is_unmounting);
        since.max(switch_down_at.unwrap_or(since)).after(limit).min(latest)
    }

    fn set_isolation(&mut self, cut_off_at: Option<Tick>, now: Tick) {
        let times = self.times();
        let lead = if self.tie_break.lacks_link { times.lease } else { times.gap() };
        if cut_off_at.is_some() {
            self.partition.cautious_until = now.after(times.lease);
        }
        self.partition.isolation = match cut_off_at {
            Some(since)
                if now.after(lead) >= self.eviction_at(since, self.tie_break) && !self.tie_break.is_unmounting =>
            {
                Isolation::StepAside
            }
            _ if now < self.partition.cautious_until => Isolation::CutOff,
            _ => Isolation::Connected,
        };
        // For less than a lease, the failure of a peer looks the same.
        let is_lasting = cut_off_at.is_some_and(|since| now.since(since) >= times.lease);
        match (std::mem::replace(&mut self.partition.is_logged, is_lasting), is_lasting) {
            (false, true) => self.record_own("node_cut_off", "is cut off from its peers by a network failure"),
            (true, false) => self.record_own("node_reconnected", "is no longer cut off from its peers"),
            _ => {}
        }
    }
}
