//! Joins the cluster with a join request, or bootstraps it if no member is alive to admit this node. Also decides when
//! a slot may be reused.

use crate::area::descriptor::{NodeDescriptor, Protocols};
use crate::area::heartbeat::State;
use crate::area::seal::Flaw;
use crate::engine::heartbeat::view::SlotView;
use crate::engine::io::{Full, MembershipLossReason, Output};
use crate::engine::{Engine, Phase, SlotAcquisition};
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, SlotNo, Tick};

use rand_xoshiro::rand_core::Rng;

impl Engine {
    /// Continues the join after a full read that has not shown this node's admission.
    pub(crate) fn advance_join(&mut self, now: Tick) {
        let Phase::Joining { sector } = self.phase else { return };
        let Some(sector) = sector else {
            if self.leaving.is_some() && self.incarnations.has_no_own_incarnations() {
                return self.terminate(true);
            }
            return self.choose_sector(now);
        };
        let is_own = self.view.join_requests().any(|(index, view)| index == sector && view.is_of(self.nonce));
        if !is_own {
            // Another node has chosen the same sector.
            self.phase = Phase::Joining { sector: None };
            let wait = self.random_span(crate::id::Span(0), self.times().heartbeat());
            self.heartbeat.postpone(now.after(wait));
            return;
        }
        self.bootstrap_if_due(sector, now);
    }

    /// Chooses a free join request sector at random. A sector that still reports the reboot of an unfenced node is
    /// the last choice.
    fn choose_sector(&mut self, now: Tick) {
        let within = self.times().disk_silent();
        let (needed, free): (Vec<_>, Vec<_>) =
            (self.view.join_requests().filter(|(_, view)| view.is_free(&self.view, within)))
                .partition(|(_, view)| self.possible_writers().any(|node| view.reports_reboot(self.view.ended(node))));
        let free: Vec<u16> = if free.is_empty() { needed } else { free }.into_iter().map(|(index, _)| index).collect();
        let Ok(count) = u64::try_from(free.len()) else { return };
        if let Some(choice) = self.random.next_u64().checked_rem(count)
            && let Some(sector) = usize::try_from(choice).ok().and_then(|choice| free.get(choice))
        {
            self.phase = Phase::Joining { sector: Some(*sector) };
            self.keepalive_at = now;
            self.heartbeat.schedule_by(now);
        }
    }

    /// Whether the owner of a slot may be alive. A node writes a heartbeat there before it has a lease, so a slot that
    /// holds a final heartbeat, or never had an owner, needs no observation.
    pub(crate) fn may_be_alive(&self, slot: SlotNo, now: Tick) -> bool {
        let Some(view) = self.view.slot(slot) else { return false };
        let lease = match &view.heartbeat {
            Ok(heartbeat) if !may_hold_lease(heartbeat.state) => return false,
            Ok(heartbeat) => {
                let owner = NodeId { slot, generation: heartbeat.generation, nonce: heartbeat.nonce };
                if self.declared_drained(owner, now).is_some() {
                    return false;
                }
                if self.is_tolerated(owner, now) && !mutant!(BootstrapEvictsStalledNode) {
                    return true;
                }
                // Its path to the disk may be failing over, which members tolerate too.
                if self.is_reachable(heartbeat.nonce, now) {
                    return self.view.unchanged_for(slot) < heartbeat.lease.times().single_evidence();
                }
                heartbeat.lease
            }
            // The heartbeat is being written.
            Err(Flaw::Torn) => self.epoch.lease,
            Err(_) => return false,
        };
        self.view.unchanged_for(slot) < lease.times().cold_wait()
    }

    /// The nodes whose last heartbeat is not a final one.
    fn possible_lease_holders(&self) -> Vec<NodeId> {
        let owner = |(slot, view): (SlotNo, &SlotView)| {
            let heartbeat = view.heartbeat.as_ref().ok().filter(|heartbeat| may_hold_lease(heartbeat.state))?;
            Some(NodeId { slot, generation: heartbeat.generation, nonce: heartbeat.nonce })
        };
        self.view.slots().filter_map(owner).collect()
    }

    /// Takes a slot to bootstrap the cluster if no node is alive, every possible writer can be fenced, and it is this
    /// node's turn.
    fn bootstrap_if_due(&mut self, sector: u16, now: Tick) {
        self.query_same_host_exits(&self.possible_lease_holders());
        let is_any_alive = self.config.layout.all_slots().any(|slot| self.may_be_alive(slot, now));
        self.report_conflicts();
        if is_any_alive {
            self.report_full(self.slots_for_joining_nodes(now).is_empty(), true);
        }
        if self.leaving.is_some() || is_any_alive || !self.heartbeat.may_risk_slot(self.incarnations.in_doubt_count()) {
            self.proposal.ready_since = None;
            return;
        }
        let writers: Vec<NodeId> = self.possible_writers().collect();
        self.query_same_host_exits(&writers);
        self.note_on_other_disk(&writers, now);
        let unfenceable: Vec<NodeId> = writers.into_iter().filter(|node| !self.is_confirmable(*node, now)).collect();
        let is_blocked = !unfenceable.is_empty();
        self.report_blocked(&unfenceable);
        if is_blocked {
            return;
        }
        let free: Vec<SlotNo> = self.config.layout.all_slots().filter(|slot| self.is_reusable(*slot, now)).collect();
        self.report_full(free.is_empty(), false);
        // Nodes bootstrap one at a time, those with a network link first and then by nonce. The first admits the rest.
        let within = self.times().disk_silent();
        let nonce = self.nonce;
        let ahead = self.view.join_requests().filter(|(_, view)| {
            view.live(&self.view, within).is_some_and(|request| {
                request.nonce != nonce && (!view.has_link(), request.nonce) < (self.lacks_link(), nonce)
            })
        });
        let rank = u64::try_from(ahead.count()).unwrap_or(u64::MAX);
        let ready_since = *self.proposal.ready_since.get_or_insert(now);
        if now.since(ready_since) < self.times().lease.part(rank.saturating_mul(2), 1) {
            return;
        }
        // Nodes with different join request sectors choose different slots, if enough are free.
        let choice = usize::from(sector).checked_rem(free.len()).and_then(|choice| free.get(choice));
        if let Some(slot) = choice
            && let Some(generation) = self.next_generation(*slot)
        {
            let node = NodeId { slot: *slot, generation, nonce };
            self.paxos.take_slot(*slot);
            self.request_to_withdraw = Some(sector);
            self.phase = Phase::Bootstrapping {
                node,
                acquisition: SlotAcquisition::Taking { read_began: self.view.read_began },
            };
            self.heartbeat.schedule_by(now);
        }
    }

    /// Reports live members that this node cannot join, because of single-node mode, a private layer or their
    /// version.
    fn report_conflicts(&mut self) {
        if self.has_reported_conflict {
            return;
        }
        let own = &self.config.descriptor;
        let mounted =
            self.view.slots().filter_map(|(_, view)| Some((view.heartbeat.as_ref().ok()?, view.has_advanced())));
        let mounted: Vec<_> = mounted.filter(|(it, _)| matches!(it.state, State::Member | State::Suspended)).collect();
        let descriptors: Vec<&NodeDescriptor> =
            mounted.iter().filter(|(_, is_live)| *is_live).map(|(heartbeat, _)| &heartbeat.descriptor).collect();
        let named = |matches: &dyn Fn(&NodeDescriptor) -> bool| -> Vec<String> {
            descriptors
                .iter()
                .filter(|descriptor| matches(descriptor))
                .map(|descriptor| descriptor.name.clone())
                .collect()
        };
        let by = named(&|descriptor| own.is_single_node || descriptor.is_single_node);
        let beside = named(&|descriptor| own.cannot_share_with(descriptor));
        let incompatible = mounted.iter().filter(|(it, _)| {
            self.is_unsupported(it.nonce) || Protocols::in_common([own.protocols, it.descriptor.protocols]).is_none()
        });
        let output = if !by.is_empty() {
            Output::Occupied { by }
        } else if !beside.is_empty() {
            Output::PrivateLayer { beside }
        } else if incompatible.clone().any(|(_, is_live)| *is_live) {
            // The heartbeats of the other members may not have been seen to advance yet.
            let members =
                incompatible.filter(|(it, is_live)| *is_live || self.epoch.member_by_nonce(it.nonce).is_some());
            Output::OtherVersion { of: members.map(|(it, _)| self.name_and_version(it.nonce)).collect() }
        } else {
            return;
        };
        self.has_reported_conflict = true;
        self.out.push_back(output);
    }

    /// Reports that no slot is free for this node, or that one is free again.
    fn report_full(&mut self, is_full: bool, is_served: bool) {
        let unrecovered = self.epoch.victims.len() + if is_served { 0 } else { self.epoch.members.len() };
        let full = is_full.then_some(Full { unrecovered, is_served });
        if full != self.full {
            self.full = full;
            self.out.push_back(Output::Full(full));
        }
    }

    /// Asks the driver whether the same-host peers among `nodes` have exited. Only this host can know that, so this
    /// node's join request reports it.
    pub(crate) fn query_same_host_exits(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            let Some(descriptor) = self.view.descriptor_of(*node).cloned() else { continue };
            if self.config.descriptor.host.same_boot(&descriptor.host)
                && !mutant!(SameHostExitsNotReported)
                && self.incarnations.watch(*node)
            {
                self.out.push_back(Output::AskGone { node: *node, descriptor });
            }
        }
    }

    /// Whether the slot of `node` held this node's heartbeat at the last read.
    pub(crate) fn has_slot(&self, node: NodeId) -> bool {
        matches!(self.view.slot(node.slot).map(|view| &view.heartbeat), Some(Ok(heartbeat)) if heartbeat.nonce == self.nonce)
    }

    /// Continues the bootstrap after a full read. Aborts it if this node has lost its slot, has a live rival or is to
    /// leave.
    pub(crate) fn advance_bootstrap(&mut self, node: NodeId, acquisition: SlotAcquisition, now: Tick) {
        if !self.has_slot(node) {
            // The slot belongs to a rival, so this node must not write even a final heartbeat there.
            self.paxos.abandon();
            if self.paxos.is_untouched() {
                return self.join_again(now);
            }
            return self.lose_membership(MembershipLossReason::SlotTaken);
        }
        match acquisition {
            SlotAcquisition::Taking { .. } if !mutant!(SlotNotWatched) => return,
            SlotAcquisition::Settling { until } if self.view.read_began < until => return,
            _ => self.phase = Phase::Bootstrapping { node, acquisition: SlotAcquisition::Held },
        }
        let rival = |slot: SlotNo| {
            let Some(Ok(heartbeat)) = self.view.slot(slot).map(|view| &view.heartbeat) else { return false };
            let yields = heartbeat.state == State::Bootstrapping && heartbeat.nonce > self.nonce;
            slot != node.slot && self.may_be_alive(slot, now) && !yields
        };
        if self.leaving.is_some() || self.config.layout.all_slots().any(rival) {
            self.paxos.abandon();
            self.phase = Phase::AbortingBootstrap { node };
            self.heartbeat.schedule_by(now);
            return;
        }
        if self.heartbeat.is_written() {
            let until = self.heartbeat.began().after(self.times().lease);
            self.paxos.allow_bootstrap_until(until);
            if now >= until {
                self.heartbeat.schedule_by(now);
            }
        }
    }

    /// The epoch in which this node is the only member and all previous members are victims.
    pub(crate) fn bootstrap_epoch(&self, node: NodeId) -> Option<Epoch> {
        let mut epoch = self.epoch.clone();
        epoch.number = epoch.number.checked_add(1)?;
        for old in self.epoch.members.clone() {
            epoch.evict(old);
        }
        epoch.admit(node);
        epoch.is_consistent().then_some(epoch)
    }

    /// Whether a slot may be assigned: its last owner has left, or is known to have stopped writing.
    pub(crate) fn is_reusable(&self, slot: SlotNo, now: Tick) -> bool {
        if self.epoch.member(slot).is_some() || self.epoch.victim(slot).is_some() {
            return false;
        }
        let Some(view) = self.view.slot(slot) else { return false };
        let last = self.epoch.generation(slot);
        let is_vacant = self.epoch.vacant.contains(slot);
        match &view.heartbeat {
            // A final heartbeat of an earlier generation does not count: it is a write that reached the disk late.
            Ok(heartbeat)
                if heartbeat.generation >= last && matches!(heartbeat.state, State::Clean | State::Drained) =>
            {
                true
            }
            Ok(heartbeat) if heartbeat.generation <= last && is_vacant => true,
            Ok(heartbeat) if heartbeat.generation == last => {
                self.has_stopped_writing(NodeId { slot, generation: last, nonce: heartbeat.nonce }, now)
            }
            Ok(_) => false,
            Err(Flaw::Empty) if last == Generation(0) => true,
            Err(_) => is_vacant,
        }
    }

    /// The generation of the slot's next owner; `None` on overflow.
    pub(crate) fn next_generation(&self, slot: SlotNo) -> Option<Generation> {
        let seen = match self.view.slot(slot).map(|view| &view.heartbeat) {
            Some(Ok(heartbeat)) => heartbeat.generation,
            _ => Generation(0),
        };
        let increment = u32::from(!mutant!(GenerationKept));
        seen.max(self.epoch.generation(slot)).0.max(1 - increment).checked_add(increment).map(Generation)
    }
}

/// Whether a node whose heartbeat has this state may have a lease, or get one.
pub(crate) const fn may_hold_lease(state: State) -> bool {
    matches!(state, State::Bootstrapping | State::Member | State::Suspended)
}
