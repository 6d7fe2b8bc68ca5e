//! Detects deadlocks among byte-range locks (`EDEADLK`): wait-for cycles of processes, across any number of files and
//! masters.
//!
//! ```text
//! request's master ──ProbeHolders──▶ nodes of conflicting holders ──ProbeWish──▶ masters of their requests ──▶ …
//! ```
//! A probe starts when a request has to wait, and follows the wait-for edges. If it returns to the request that started
//! it, that request is refused.
//!
//! Invariants
//! * Each waiting request has a timestamp from a Lamport clock. A probe passes only through requests that are older
//!   than the one that started it. So only the newest request of a cycle finds the cycle, and only one is refused.
//! * *Every cycle is found.* A request that is made after a probe has passed its node, or after its owner was granted a
//!   range that other requests wait for, is newer than those. Its own probe therefore finds the cycle.
//! * *A reported cycle is real.* A node forwards a probe only if one of its processes holds a conflicting range and
//!   waits at the same moment, and a waiting process releases nothing. The exception is a cycle that broke while the
//!   probe was in flight: a process in it was interrupted, died or was refused because of another cycle, or another of
//!   its threads released the range.
//! * Locks of open file descriptions are part of no cycle, because any process that shares the description can release
//!   them.

use std::collections::BTreeSet;

use super::{Fault, Lockspace};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{RangeLock, RangeOwner, RangeWish};
use crate::table::{Index, Master};
use crate::wire::{Message, Probe, Refusal};

/// The most probes that a request remembers. A forgotten probe may circulate again, which only costs messages.
const PROBES_MAX: usize = 64;
/// A process with more pending requests than this is treated as running. Each grant would start a probe from all of
/// them.
const REQUESTS_MAX: usize = 64;
/// A bound that no clock reaches by counting. A node that receives a value just below it stays below it.
const CLOCK_MAX: u64 = 1 << 62;

/// The position of a probe in the wait-for graph.
enum Step {
    /// At the master of a waiting request. The next step goes to the holders that conflict with it.
    Wish(Index, NodeId, RangeId),
    /// At a node whose processes hold ranges that conflict with this lock. The next step goes to the requests on which
    /// those processes wait.
    Holders(Index, RangeLock),
}

impl Lockspace {
    /// Advances the Lamport clock to a peer's value. Reports a fault and returns false if that value is impossible.
    pub(super) fn hear_clock(&mut self, from: NodeId, clock: u64) -> bool {
        if clock >= CLOCK_MAX {
            self.fault(from, Fault::Order("a clock update"));
        } else if !mutant!(ProbeClockIgnored) {
            self.ranges.clock = self.ranges.clock.max(clock);
        }
        clock < CLOCK_MAX
    }

    /// Gives a timestamp to each request of the resource that has just begun to wait, and starts a probe from it.
    pub(super) fn look_for_circles(&mut self, index: Index) {
        loop {
            let now = (self.ranges.clock + 1).min(CLOCK_MAX - 1);
            let Some(wish) = self.ranges.table(index).next_unprobed() else { return };
            wish.since = Some(now);
            let (node, id, waits) = (wish.lock.owner.node, wish.id, wish.blocks_a_process());
            self.ranges.clock = now;
            if waits {
                self.follow(Probe { since: now, node, wish: id }, Step::Wish(index, node, id));
            }
        }
    }

    /// Restarts the probes of a local owner that was granted a range while other threads of it wait. Requests for that
    /// range depend on those threads from here on, which may close a cycle.
    pub(super) fn look_for_circles_of(&mut self, owner: RangeOwner) {
        let waiting = if mutant!(NewHoldersOverlooked) { Vec::new() } else { self.waits_of(owner) };
        for (index, wish) in waiting {
            if !self.ranges.table(index).probe_again(owner.node, wish) {
                continue;
            }
            if self.masters(index) {
                self.settle_ranges(index);
            } else if let Some(name) = self.table.resource(index).map(|resource| resource.name) {
                self.tell_master(index, &Message::ProbeAnew { name, wish, clock: self.ranges.clock });
            }
        }
    }

    /// The requests that block a process of this node.
    fn waits_of(&self, owner: RangeOwner) -> Vec<(Index, RangeId)> {
        if self.ranges.open.of(owner.owner).nth(REQUESTS_MAX).is_some() {
            return Vec::new();
        }
        let wish = |index, id| self.ranges.tables.get(&index)?.get(owner.node, id);
        self.ranges
            .open
            .of(owner.owner)
            .filter(|(index, id)| wish(*index, *id).is_some_and(RangeWish::blocks_a_process))
            .collect()
    }

    fn follow(&mut self, probe: Probe, first: Step) {
        let me = self.me;
        let mut steps = vec![first];
        while let Some(step) = steps.pop() {
            match step {
                Step::Wish(index, node, wish) => {
                    let Some((wanted, nodes)) = self.pass(probe, index, node, wish) else { continue };
                    let Some(name) = self.table.resource(index).map(|resource| resource.name) else { continue };
                    for node in nodes {
                        if node == me {
                            steps.push(Step::Holders(index, wanted));
                        } else if !mutant!(ProbeStaysAtMaster) {
                            self.send(node, &Message::ProbeHolders { probe, name, wanted });
                        }
                    }
                }
                Step::Holders(index, wanted) => {
                    for (at, wish) in self.waiting_holders(index, &wanted) {
                        if (probe.node, probe.wish) == (me, wish) {
                            return self.end_range_wish(wish, Refusal::Deadlock);
                        }
                        let Some(resource) = self.table.resource(at) else { continue };
                        match resource.master {
                            Master::Here => steps.push(Step::Wish(at, me, wish)),
                            Master::Member(slot) => {
                                let name = resource.name;
                                self.send_slot(slot, &Message::ProbeWish { probe, name, wish });
                            }
                            // The next master gives the request a later timestamp than this probe, and probes from it.
                            Master::Lost | Master::Unknown => (),
                        }
                    }
                }
            }
        }
    }

    /// Records a probe at a waiting request on its master. Returns the requested lock and the nodes of the conflicting
    /// holders, or `None` if the probe has been here before or this request is newer than the probe.
    fn pass(
        &mut self,
        probe: Probe,
        index: Index,
        node: NodeId,
        wish: RangeId,
    ) -> Option<(RangeLock, BTreeSet<NodeId>)> {
        let table = self.ranges.tables.get_mut(&index)?;
        let known = table.wish(node, wish)?;
        let here = Probe { since: known.since?, node, wish };
        if here > probe && !mutant!(EveryProbeFindsCircles) || known.probes.contains(&probe) {
            return None;
        }
        // Make space first, so that the new probe is never the one dropped: `follow_probe` would not terminate.
        if known.probes.len() >= PROBES_MAX {
            known.probes.pop_first();
        }
        known.probes.insert(probe);
        let wanted = known.lock;
        let holders = table.held().blockers(wanted).flatten().filter(|held| held.process != 0);
        Some((wanted, holders.map(|held| held.owner.node).collect()))
    }

    /// The requests that block those local processes whose ranges conflict with `wanted`.
    fn waiting_holders(&self, index: Index, wanted: &RangeLock) -> Vec<(Index, RangeId)> {
        let Some(table) = self.ranges.tables.get(&index) else { return Vec::new() };
        let blockers =
            table.held().blockers(*wanted).flatten().filter(|held| held.process != 0 && held.owner.node == self.me);
        let owners: BTreeSet<RangeOwner> = blockers.map(|held| held.owner).collect();
        owners.into_iter().flat_map(|owner| self.waits_of(owner)).collect()
    }

    pub(super) fn on_probe_wish(&mut self, from: NodeId, probe: Probe, name: ResourceName, wish: RangeId) {
        if self.hear_clock(from, probe.since)
            && let Some(index) = self.table.find(name).filter(|index| self.masters(*index))
        {
            self.follow(probe, Step::Wish(index, from, wish));
        }
    }

    pub(super) fn on_probe_anew(&mut self, from: NodeId, name: ResourceName, wish: RangeId, clock: u64) {
        if self.hear_clock(from, clock)
            && let Some(index) = self.table.find(name).filter(|index| self.masters(*index))
            && self.ranges.tables.get_mut(&index).is_some_and(|table| table.probe_again(from, wish))
        {
            self.settle_ranges(index);
        }
    }

    pub(super) fn on_probe_holders(&mut self, from: NodeId, probe: Probe, name: ResourceName, wanted: RangeLock) {
        let mastered = |index: &Index| {
            self.table.resource(*index).is_some_and(|resource| resource.master == Master::Member(from.slot))
        };
        let index = self.table.find(name).filter(mastered);
        if self.hear_clock(from, probe.since)
            && let Some(index) = index
        {
            self.follow(probe, Step::Holders(index, wanted));
        }
    }
}
