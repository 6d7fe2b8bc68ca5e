//! Derives the fencing confirmations that need no action: a report from the victim or its host, an operator
//! confirmation, a reboot, an unsigned register, or a timeout.

use std::collections::{BTreeMap, BTreeSet};

use crate::area::descriptor::{HostProcess, NodeDescriptor};
use crate::area::heartbeat::State;
use crate::area::reboot::EndedByReboot;
use crate::engine::Engine;
use crate::engine::heartbeat::view::SlotView;
use crate::epoch::FencingConfirmation;
use crate::id::{Generation, NodeId, SlotNo, Span, Tick};
use crate::times::{Lease, Times};

/// With `fence=lease`, a slot whose heartbeat has not changed for this long may be reused. Otherwise machines that are
/// replaced would use up all slots.
const SLOT_ABANDONED_AFTER: Span = Span::ms(3_600_000);

/// An operator's confirmation that a node is dead.
#[derive(Debug)]
struct OperatorConfirmation {
    given_at: Tick,
    /// The sequence number of the node's last heartbeat at that time; `None` if none had been read.
    sequence: Option<u64>,
}

/// The evidence for confirmations that is not in the last read of the cluster area.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The incarnations that an operator has confirmed as dead.
    confirmed_dead: BTreeMap<(SlotNo, Generation), OperatorConfirmation>,
    /// Boot IDs, each with the time at which a live node of that boot was first seen.
    boots: BTreeMap<[u8; 16], Tick>,
    /// The nodes that have replied to pings although their heartbeats on this disk stopped long ago.
    on_other_disk: BTreeSet<NodeId>,
}

impl Evidence {
    pub(crate) fn note_boot(&mut self, boot: [u8; 16], now: Tick) {
        self.boots.entry(boot).or_insert(now);
    }

    /// Whether `node` may be using another disk, of which this one is a copy.
    pub(crate) fn may_use_other_disk(&self, node: NodeId) -> bool {
        self.on_other_disk.contains(&node)
    }
}

impl Engine {
    /// Records an operator's confirmation that this incarnation is dead.
    pub(crate) fn confirm_dead(&mut self, slot: SlotNo, generation: Generation, now: Tick) {
        let confirmation = OperatorConfirmation { given_at: now, sequence: self.view.sequence(slot, generation) };
        self.evidence.confirmed_dead.insert((slot, generation), confirmation);
        self.interrupt_steady_reads(now);
    }

    /// Notes which of the `silent` nodes reply to pings. Their heartbeats on this disk have been missing for longer
    /// than a path failover takes, so they may be using another disk.
    pub(crate) fn note_on_other_disk(&mut self, silent: &[NodeId], now: Tick) {
        let is_reachable = |node: &&NodeId| self.is_reachable(node.nonce, now);
        let on_other_disk: Vec<NodeId> = silent.iter().filter(is_reachable).copied().collect();
        self.evidence.on_other_disk.extend(on_other_disk);
    }

    /// After a read, drops the operator confirmations that have become void and notes the boots of live nodes.
    pub(crate) fn gather_evidence(&mut self, now: Tick) {
        let view = &self.view;
        let window = self.times().disk_silent();
        self.evidence.confirmed_dead.retain(|(slot, generation), confirmation| {
            let Some(sequence) = view.sequence(*slot, *generation) else { return true };
            if confirmation.sequence.is_none() && now.since(confirmation.given_at) < window {
                confirmation.sequence = Some(sequence);
            }
            // A node that has written a heartbeat since was not dead, and may still be alive.
            confirmation.sequence == Some(sequence) || mutant!(OldConfirmationCounts)
        });
        let boots: Vec<[u8; 16]> = self.live_descriptors().map(|descriptor| descriptor.host.boot).collect();
        for boot in boots {
            self.evidence.note_boot(boot, now);
        }
    }

    /// The descriptors of the nodes that are seen to be alive, this node's first.
    pub(crate) fn live_descriptors(&self) -> impl Iterator<Item = &NodeDescriptor> {
        let within = self.times().disk_silent();
        let joining = self
            .view
            .join_requests()
            .filter_map(move |(_, view)| view.live(&self.view, within))
            .map(|request| &request.descriptor);
        let members = self.epoch.members.iter().filter_map(move |node| {
            let is_advancing = self.view.slot(node.slot)?.has_advanced() && self.view.unchanged_for(node.slot) < within;
            self.view.heartbeat_of(*node).filter(|_| is_advancing).map(|heartbeat| &heartbeat.descriptor)
        });
        std::iter::once(&self.config.descriptor).chain(joining).chain(members)
    }

    /// The confirmation that `node` has stopped writing, if one exists without a fencing action.
    pub(crate) fn observed_confirmation(&self, node: NodeId, now: Tick) -> Option<FencingConfirmation> {
        if self.is_confirmed_dead(node) {
            return Some(FencingConfirmation::Confirmed);
        }
        if let Some(in_doubt) = self.declared_drained(node, now) {
            return Some(match in_doubt {
                true => FencingConfirmation::DrainedInDoubt,
                false if self.incarnations.has_exited(node) => FencingConfirmation::Exited,
                false => FencingConfirmation::Drained,
            });
        }
        // A node signs its register before it gets a lease, and checks for its eviction in between. A victim that has
        // not signed therefore never gets one.
        let register = self.view.slot(node.slot).and_then(|view| view.register.as_ref().ok());
        let is_unsigned = register.is_some_and(|record| record.nonce != node.nonce);
        let heartbeat = self.view.heartbeat_of(node);
        if is_unsigned && heartbeat.is_none_or(|heartbeat| heartbeat.state != State::Bootstrapping) {
            return Some(FencingConfirmation::NeverStarted);
        }
        match heartbeat.map(|heartbeat| heartbeat.state) {
            Some(State::Clean | State::Drained) => return Some(FencingConfirmation::Drained),
            Some(State::DrainedInDoubt) => return Some(FencingConfirmation::DrainedInDoubt),
            Some(State::Bootstrapping | State::Member | State::Suspended) | None => {}
        }
        // Its heartbeats go on if the disk returns, so its slot must not be reused yet.
        if self.has_reported_stop(node, now) {
            return Some(FencingConfirmation::DrainedInDoubt);
        }
        let descriptor = self.view.descriptor_of(node)?;
        if self.has_rebooted(node, now) {
            return Some(FencingConfirmation::NewBoot);
        }
        let stale = self.view.unchanged_for(node.slot);
        let times = self.lease_of(node).times();
        if descriptor.watchdog > Span(0) && stale >= watchdog_dead(times, descriptor.watchdog, self.drain()) {
            return Some(FencingConfirmation::Watchdog);
        }
        if mutant!(SilenceConfirmsFencing) && stale >= times.cold_wait() {
            return Some(FencingConfirmation::Silence);
        }
        if self.trusts_silence_of(node) && stale >= times.lease_dead() {
            return Some(FencingConfirmation::Silence);
        }
        None
    }

    /// Whether missing heartbeats may confirm the death of `node`. A node that has replied to pings without heartbeats
    /// on this disk may be writing to the other half of a split mirror.
    fn trusts_silence_of(&self, node: NodeId) -> bool {
        self.config.trusts_silence && (!self.evidence.may_use_other_disk(node) || mutant!(ReachableNodeCountsAsSilent))
    }

    /// The lease in the last heartbeat of `node`. If that is unreadable, the longest lease that the node can have
    /// known.
    pub(crate) fn lease_of(&self, node: NodeId) -> Lease {
        let record = self.view.slot(node.slot).and_then(|view| view.register.as_ref().ok());
        let known = record.map_or(self.epoch.lease, |record| record.decided.lease.max(self.epoch.lease));
        self.view.heartbeat_of(node).map_or(known, |heartbeat| heartbeat.lease)
    }

    /// Whether the lease from the last heartbeat of `node` has certainly expired.
    pub(crate) fn has_no_lease(&self, node: NodeId) -> bool {
        self.view.unchanged_for(node.slot) >= self.lease_of(node).times().lease_over()
    }

    /// Whether an operator has confirmed that `node` is dead, and its heartbeats are missing and have not resumed
    /// since.
    fn is_confirmed_dead(&self, node: NodeId) -> bool {
        let is_silent = self.view.unchanged_for(node.slot) >= self.times().disk_silent();
        is_silent && self.evidence.confirmed_dead.contains_key(&(node.slot, node.generation))
    }

    /// `Some` if `node` itself or a same-host peer reports that it has drained. The value is whether a write of its
    /// register may still reach the disk.
    pub(crate) fn declared_drained(&self, node: NodeId, now: Tick) -> Option<bool> {
        let own = self.incarnations.drained(self.drain(), now).find(|(drained, _)| *drained == node);
        own.map(|(_, in_doubt)| in_doubt).or_else(|| self.view.drained(node))
    }

    /// Whether a confirmation for `node` exists, or can be expected without an operator.
    pub(crate) fn is_confirmable(&self, node: NodeId, now: Tick) -> bool {
        let may_come = |descriptor: &NodeDescriptor| {
            descriptor.watchdog > Span(0)
                || self.trusts_silence_of(node)
                || self.reboot_effective_at(node, &descriptor.host).is_some()
                || !self.fence_methods(node, descriptor).is_empty() && !self.fencing.all_methods_failed(node)
        };
        self.is_reserved_for_resume(node)
            || self.observed_confirmation(node, now).is_some()
            || self.view.descriptor_of(node).is_some_and(may_come)
    }

    /// If a live node runs in another boot of the machine of `node`: the time from which that confirms its fencing,
    /// because its earlier writes have drained. If `node` was active on the disk or the network during that boot, these
    /// are two machines with one identity, and the result is `None`. A reboot that a join request reports needs no
    /// further drain time.
    pub(crate) fn reboot_effective_at(&self, node: NodeId, host: &HostProcess) -> Option<Tick> {
        let ended = self.view.ended(node);
        if self.view.join_requests().any(|(_, request)| request.reports_reboot(ended)) {
            return Some(Tick(0));
        }
        let drain = self.drain();
        let advanced_at = self.view.slot(node.slot).and_then(SlotView::advanced_at);
        let received_at = self.last_received(node);
        // Its last heartbeat may have reached the disk late, and have been read later still.
        let has_stopped = |since: &Tick| {
            advanced_at.is_none_or(|at| at <= since.after(drain)) && received_at.is_none_or(|at| at <= *since)
        };
        self.live_descriptors()
            .filter(|descriptor| host.rebooted(&descriptor.host))
            .filter_map(|descriptor| self.evidence.boots.get(&descriptor.host.boot))
            .map(|seen| seen.after(drain))
            .filter(|since| has_stopped(since) || mutant!(TwinCountsAsReboot))
            .min()
    }

    /// Whether another boot of the node's machine confirms that the node is dead. A twin reveals itself only with its
    /// next heartbeat or datagram, so the node must also have been silent for a lease.
    fn has_rebooted(&self, node: NodeId, now: Tick) -> bool {
        let since =
            self.view.descriptor_of(node).and_then(|descriptor| self.reboot_effective_at(node, &descriptor.host));
        let is_silent = self.last_received(node).is_none_or(|at| now.since(at) >= self.times().lease);
        since.is_some_and(|since| now >= since) && self.has_no_lease(node) && is_silent
    }

    /// The members, and the victims that are not fenced.
    pub(crate) fn possible_writers(&self) -> impl Iterator<Item = NodeId> {
        self.epoch.members.iter().copied().chain(self.epoch.unfenced())
    }

    /// The possible writers that belong to an earlier boot of this machine.
    pub(crate) fn ended_by_reboot(&self, now: Tick) -> Vec<EndedByReboot> {
        let has_ended = |node: &NodeId| {
            self.view
                .descriptor_of(*node)
                .is_some_and(|descriptor| descriptor.host.rebooted(&self.config.descriptor.host))
                && self.has_rebooted(*node, now)
                && !self.may_be_alive(node.slot, now)
        };
        self.possible_writers().filter(has_ended).map(|node| self.view.ended(node)).collect()
    }

    /// Whether `node`, the last owner of a slot, is known to have stopped all writes, although no epoch records that.
    pub(crate) fn has_stopped_writing(&self, node: NodeId, now: Tick) -> bool {
        self.is_confirmed_dead(node)
            || self.config.trusts_silence && self.view.unchanged_for(node.slot) >= SLOT_ABANDONED_AFTER
            || self.declared_drained(node, now) == Some(false)
            || self.has_rebooted(node, now)
    }
}

/// How long heartbeats must be missing before the watchdog confirms fencing. A node arms it before it has a lease.
fn watchdog_dead(times: Times, watchdog: Span, drain: Span) -> Span {
    let needed = times.watchdog_dead(watchdog, drain);
    if mutant!(WatchdogWithoutDrain) { Span(needed.0.saturating_sub(drain.0)) } else { needed }
}
