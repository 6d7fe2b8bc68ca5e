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
//!   range that other requests wait for, is newer than that probe or those requests. Its own probe therefore finds the
//!   cycle.
//! * *A reported cycle is real.* A node forwards a probe only if one of its processes holds a conflicting range and
//!   waits at the same moment, and a waiting process releases nothing. The exception is a cycle that broke while the
//!   probe was in flight: a process in it was interrupted, died or was refused because of another cycle, or another of
//!   its threads released the range.
//! * Locks of open file descriptions are part of no cycle, because any process that shares the description can release
//!   them.

use std::collections::BTreeSet;

use crate::lockspace::{Fault, Lockspace};
use crate::name::{NodeId, RangeId, ResourceName};
use crate::ranges::{RangeLock, RangeLockRequest, RangeOwner};
use crate::table::{ArenaIndex, Master};
use crate::wire::{DeadlockProbe, Message, Refusal};

/// The most probes that a request remembers. A forgotten probe may circulate again, which only costs messages.
const PROBES_MAX: usize = 64;
/// A process with more pending requests than this is treated as running. Each grant would start a probe from all of
/// them.
const REQUESTS_MAX: usize = 64;
/// A bound that no clock reaches by counting. A node that receives a value just below it stays below it.
const CLOCK_MAX: u64 = 1 << 62;

/// The position of a probe in the wait-for graph.
enum ProbeStep {
    /// At the master of a waiting request. The next step goes to the holders that conflict with it.
    Request(ArenaIndex, NodeId, RangeId),
    /// At a node whose processes hold ranges that conflict with this lock. The next step goes to the requests on which
    /// those processes wait.
    Holders(ArenaIndex, RangeLock),
}

impl Lockspace {
    /// Advances the Lamport clock to a peer's value. Reports a fault and returns false if that value is impossible.
    pub(crate) fn observe_clock(&mut self, from: NodeId, clock: u64) -> bool {
        if clock >= CLOCK_MAX {
            self.fault(from, Fault::Order("a clock update"));
        } else if !mutant!(ProbeClockIgnored) {
            self.ranges.clock = self.ranges.clock.max(clock);
        }
        clock < CLOCK_MAX
    }

    /// Gives a timestamp to each request of the resource that has just begun to wait, and starts a probe from it.
    pub(crate) fn start_probes(&mut self, index: ArenaIndex) {
        loop {
            let now = (self.ranges.clock + 1).min(CLOCK_MAX - 1);
            let Some(request) = self.ranges.table(index).next_unprobed() else { return };
            request.since = Some(now);
            let node = request.lock.owner.node;
            let id = request.id;
            let waits = request.blocks_a_process();
            self.ranges.clock = now;
            if waits {
                self.follow_probe(
                    DeadlockProbe { since: now, node, range_id: id },
                    ProbeStep::Request(index, node, id),
                );
            }
        }
    }

    /// Restarts the probes of a local owner that was granted a range while other threads of it wait. Requests for that
    /// range depend on those threads from here on, which may close a cycle.
    pub(crate) fn restart_probes_of(&mut self, owner: RangeOwner) {
        let waiting = if mutant!(NewHoldersOverlooked) { Vec::new() } else { self.waiting_requests_of(owner) };
        for (index, request) in waiting {
            if !self.ranges.table(index).probe_again(owner.node, request) {
                continue;
            }
            if self.masters(index) {
                self.grant_pending_ranges(index);
            } else if let Some(name) = self.table.resource(index).map(|resource| resource.name) {
                self.send_to_master(index, &Message::ProbeAgain { name, range_id: request, clock: self.ranges.clock });
            }
        }
    }

    /// Restarts the probes of the requests that wait for a range which a successor has reclaimed. Their earlier probes
    /// went to its predecessor, and those of the successor may have passed here before the range.
    pub(crate) fn restart_probes_behind(&mut self, index: ArenaIndex, reclaimed: &RangeLock) {
        let table = self.ranges.table(index);
        let blocked = table.requests().filter(|request| request.lock.conflicts(reclaimed));
        for (node, request) in Vec::from_iter(blocked.map(|request| (request.lock.owner.node, request.id))) {
            table.probe_again(node, request);
        }
        self.grant_pending_ranges(index);
    }

    /// The requests that block a process of this node.
    fn waiting_requests_of(&self, owner: RangeOwner) -> Vec<(ArenaIndex, RangeId)> {
        if self.ranges.pending.of(owner.owner).nth(REQUESTS_MAX).is_some() {
            return Vec::new();
        }
        let request = |index, id| self.ranges.tables.get(&index)?.get(owner.node, id);
        self.ranges
            .pending
            .of(owner.owner)
            .filter(|(index, id)| request(*index, *id).is_some_and(RangeLockRequest::blocks_a_process))
            .collect()
    }

    fn follow_probe(&mut self, probe: DeadlockProbe, first: ProbeStep) {
        let me = self.me;
        let mut steps = vec![first];
        while let Some(step) = steps.pop() {
            match step {
                ProbeStep::Request(index, node, request) => {
                    let Some((wanted, nodes)) = self.visit_request(probe, index, node, request) else { continue };
                    let Some(name) = self.table.resource(index).map(|resource| resource.name) else { continue };
                    for node in nodes {
                        if node == me {
                            steps.push(ProbeStep::Holders(index, wanted));
                        } else if !mutant!(ProbeStaysAtMaster) {
                            self.send(node, &Message::ProbeHolders { probe, name, wanted });
                        }
                    }
                }
                ProbeStep::Holders(index, wanted) => {
                    for (at, request) in self.requests_of_blockers(index, &wanted) {
                        if (probe.node, probe.range_id) == (me, request) {
                            return self.refuse_range_request(request, Refusal::Deadlock);
                        }
                        let Some(resource) = self.table.resource(at) else { continue };
                        match resource.master {
                            Master::Here => steps.push(ProbeStep::Request(at, me, request)),
                            Master::Member(slot) => {
                                let name = resource.name;
                                self.send_slot(slot, &Message::ProbeRequest { probe, name, range_id: request });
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
    fn visit_request(
        &mut self,
        probe: DeadlockProbe,
        index: ArenaIndex,
        node: NodeId,
        request: RangeId,
    ) -> Option<(RangeLock, BTreeSet<NodeId>)> {
        let table = self.ranges.tables.get_mut(&index)?;
        let waiter = table.request_mut(node, request)?;
        let here = DeadlockProbe { since: waiter.since?, node, range_id: request };
        if here > probe && !mutant!(EveryProbeFindsCycles) || waiter.probes.contains(&probe) {
            return None;
        }
        // Make space first, so that the new probe is never the one dropped: `follow_probe` would not terminate.
        if waiter.probes.len() >= PROBES_MAX {
            waiter.probes.pop_first();
        }
        waiter.probes.insert(probe);
        let wanted = waiter.lock;
        let holders = table.held().blockers(wanted).flatten().filter(|held| held.process != 0);
        Some((wanted, holders.map(|held| held.owner.node).collect()))
    }

    /// The requests that block those local processes whose ranges conflict with `wanted`.
    fn requests_of_blockers(&self, index: ArenaIndex, wanted: &RangeLock) -> Vec<(ArenaIndex, RangeId)> {
        let Some(table) = self.ranges.tables.get(&index) else { return Vec::new() };
        let blockers =
            table.held().blockers(*wanted).flatten().filter(|held| held.process != 0 && held.owner.node == self.me);
        let owners: BTreeSet<RangeOwner> = blockers.map(|held| held.owner).collect();
        owners.into_iter().flat_map(|owner| self.waiting_requests_of(owner)).collect()
    }

    pub(crate) fn on_probe_request(
        &mut self,
        from: NodeId,
        probe: DeadlockProbe,
        name: ResourceName,
        request: RangeId,
    ) {
        if self.observe_clock(from, probe.since)
            && let Some(index) = self.table.find(name).filter(|index| self.masters(*index))
        {
            self.follow_probe(probe, ProbeStep::Request(index, from, request));
        }
    }

    pub(crate) fn on_probe_restart(&mut self, from: NodeId, name: ResourceName, request: RangeId, clock: u64) {
        if self.observe_clock(from, clock)
            && let Some(index) = self.table.find(name).filter(|index| self.masters(*index))
            && self.ranges.tables.get_mut(&index).is_some_and(|table| table.probe_again(from, request))
        {
            self.grant_pending_ranges(index);
        }
    }

    pub(crate) fn on_probe_holders(
        &mut self,
        from: NodeId,
        probe: DeadlockProbe,
        name: ResourceName,
        wanted: RangeLock,
    ) {
        let mastered = |index: &ArenaIndex| {
            self.table.resource(*index).is_some_and(|resource| resource.master == Master::Member(from.slot))
        };
        let index = self.table.find(name).filter(mastered);
        if self.observe_clock(from, probe.since)
            && let Some(index) = index
        {
            self.follow_probe(probe, ProbeStep::Holders(index, wanted));
        }
    }
}
