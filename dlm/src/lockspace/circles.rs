//! Circles of processes that wait for each other's ranges (`EDEADLK`), over any number of files and masters.
//!
//! ```text
//! master of a wish ──ProbeHolders──▶ nodes of those who are in its way ──ProbeWish──▶ masters of what they wait for ──▶ …
//! ```
//! A probe starts where a wish has to wait, and follows who waits for whom. If it comes back to the process that it started from,
//! this one is refused.
//!
//! Laws
//! * Time is one that all nodes share as far as they have heard of each other (Lamport's). A probe goes only over wishes that
//!   wait for longer than the one it started from. So of each circle just the last wish finds it, and just one is refused.
//! * *It is found*: whoever asks after a probe has passed its node, or after it was granted what others wait for, waits later than
//!   those, so a probe of its own finds the circle.
//! * *It is one*: a node passes a probe on only if a process of its own holds what is wanted and waits at the same moment. Who
//!   waits gives up nothing. So the circle is there, unless somebody in it has stopped waiting while the probe went on: it was
//!   interrupted, has died, was refused because of another circle; or another thread of it has given up the range.
//! * Open file descriptions are in no circle: any process that has one can free its ranges.

use std::collections::BTreeSet;

use super::{Fault, Lockspace};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{RangeLock, RangeOwner, RangeWish};
use crate::table::{Index, Master};
use crate::wire::{Message, Probe, Refusal};

/// Most probes that a wish remembers. If one is forgotten it may go round again, which costs messages and does no harm.
const PROBES_MAX: usize = 64;
/// A process with more open requests than this is treated as running. Each grant would start a probe from all of them.
const REQUESTS_MAX: usize = 64;
/// No clock gets there: nobody counts so far, and whoever hears of one that is nearly there stays below.
const CLOCK_MAX: u64 = 1 << 62;

/// Where a probe is.
enum Step {
    /// At the master of a wish: who is in its way?
    Wish(Index, NodeId, RangeId),
    /// At the node of some who are in the way of a lock: what do they wait for?
    Holders(Index, RangeLock),
}

impl Lockspace {
    /// False if it cannot be right.
    pub(super) fn hear_clock(&mut self, from: NodeId, clock: u64) -> bool {
        if clock >= CLOCK_MAX {
            self.fault(from, Fault::Order("a clock update"));
        } else if !mutant!(ProbeClockIgnored) {
            self.ranges.clock = self.ranges.clock.max(clock);
        }
        clock < CLOCK_MAX
    }

    /// Starts a probe from each wish for a range that has to wait since now.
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

    /// An owner of ours has got a range, while other threads of it wait: those who wait for this range wait for them now.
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
                            // The next master will see that it waits later than the probe.
                            Master::Lost | Master::Unknown => (),
                        }
                    }
                }
            }
        }
    }

    /// A probe comes by a wish that we have let wait: what is wanted, and the nodes of those who are in the way. `None`: it has
    /// been here, or is not the one that has to find this.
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
        // Before, so that it is never this one that is forgotten: `follow` would not come to an end.
        if known.probes.len() >= PROBES_MAX {
            known.probes.pop_first();
        }
        known.probes.insert(probe);
        let wanted = known.lock;
        let holders = table.held().blockers(wanted).flatten().filter(|held| held.process != 0);
        Some((wanted, holders.map(|held| held.owner.node).collect()))
    }

    /// What those of our processes wait for that are in the way of a lock.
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
