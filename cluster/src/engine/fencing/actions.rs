//! Fences victims: chooses the next fencing method for each, requests it from the driver, and decides when its result
//! counts as a fencing confirmation.

use std::collections::BTreeMap;

use crate::area::descriptor::{Fences, NodeDescriptor};
use crate::engine::io::{FenceMethodKind, Output};
use crate::engine::{Engine, Phase};
use crate::epoch::FencingConfirmation;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug, Default)]
struct FenceAttempt {
    /// The methods that have failed in this round. The list of available methods can change during a round.
    failed: Vec<FenceMethodKind>,
    in_flight: Option<FenceMethodKind>,
    not_before: Tick,
    /// When it first became this node's turn to fence the victim.
    since: Option<Tick>,
    /// Every method has failed at least once.
    has_failed: bool,
    /// A method has succeeded. Its confirmation counts from the given time, because earlier writes of the victim may
    /// still reach the disk.
    succeeded: Option<(FencingConfirmation, Tick)>,
}

impl FenceAttempt {
    /// The first of `methods` that has not failed in this round.
    fn next_method(&self, methods: &[FenceMethodKind]) -> Option<FenceMethodKind> {
        methods.iter().copied().find(|method| !self.failed.contains(method))
    }

    /// Ends the round if a method has failed and none of `methods` is left. The next round begins at `retry_at`.
    fn end_round_if_exhausted(&mut self, methods: &[FenceMethodKind], retry_at: Tick) {
        if !self.failed.is_empty() && self.next_method(methods).is_none() {
            self.failed.clear();
            self.not_before = retry_at;
            self.has_failed = true;
        }
    }
}

/// The confirmations that this node has for victims, and its attempts to fence them.
#[derive(Debug, Default)]
pub(crate) struct FencingState {
    confirmations: BTreeMap<NodeId, FencingConfirmation>,
    attempts: BTreeMap<NodeId, FenceAttempt>,
}

impl FencingState {
    pub(crate) fn confirmation(&self, node: NodeId) -> Option<FencingConfirmation> {
        self.confirmations.get(&node).copied()
    }

    /// Whether every method has failed for `node`. The methods are still retried.
    pub(crate) fn all_methods_failed(&self, node: NodeId) -> bool {
        self.attempts.get(&node).is_some_and(|attempt| attempt.has_failed)
    }

    /// Drops the state of nodes that are not victims any more.
    pub(crate) fn retain(&mut self, is_victim: impl Fn(&NodeId) -> bool) {
        self.confirmations.retain(|node, _| is_victim(node));
        self.attempts.retain(|node, _| is_victim(node));
    }
}

impl Engine {
    /// Collects the confirmations that have taken effect after a read, and reports the victims that cannot be fenced.
    pub(crate) fn collect_confirmations(&mut self, now: Tick) {
        // The read must have begun after the eviction was known to be decided. Only then does a victim that writes
        // after this read find the eviction in its own next read.
        if self.view.read_began < self.epoch_since {
            return;
        }
        let victims: Vec<NodeId> = self.unconfirmed_victims().collect();
        for node in victims {
            let success = self.fencing.attempts.get(&node).and_then(|attempt| attempt.succeeded);
            if let Some((_, from)) = success
                && now < from
            {
                self.heartbeat.schedule_by(from);
            }
            let drained_at = self.drained_after_power_loss(node);
            if let Some(at) = drained_at.filter(|at| self.view.read_began < *at) {
                self.heartbeat.schedule_by(at);
            }
            let success = success.filter(|(confirmation, from)| match confirmation {
                FencingConfirmation::Agent if drained_at.is_some_and(|at| self.view.read_began >= at) => true,
                FencingConfirmation::Reservation => {
                    self.view.read_began >= *from && self.has_no_lease(node) || mutant!(FencedWithLease)
                }
                _ => now >= *from,
            });
            let by_method = success.map(|(confirmation, _)| confirmation);
            // These keep the victim off the disk, but its machine may still run its services.
            let is_effective = |confirmation: &FencingConfirmation| {
                !matches!(
                    confirmation,
                    FencingConfirmation::Reservation | FencingConfirmation::Watchdog | FencingConfirmation::Silence
                ) || self.has_stopped_services(node, now)
            };
            if let Some(confirmation) =
                by_method.into_iter().chain(self.observed_confirmation(node, now)).find(is_effective)
            {
                self.fencing.confirmations.insert(node, confirmation);
            }
        }
        let unfenceable: Vec<NodeId> =
            self.unconfirmed_victims().filter(|node| !self.is_confirmable(*node, now)).collect();
        self.report_blocked(&unfenceable);
    }

    /// Whether this member can confirm the end of an earlier node of its machine, and no epoch records that yet.
    #[must_use]
    pub fn is_confirming_predecessor(&self, now: Tick) -> bool {
        let own = &self.config.descriptor.host;
        let is_local = |node: NodeId| {
            self.view.descriptor_of(node).is_some_and(|peer| peer.host.same_boot(own) || peer.host.rebooted(own))
        };
        matches!(self.phase, Phase::Member { .. })
            && self.epoch.unfenced().any(|victim| is_local(victim) && self.is_confirmable(victim, now))
    }

    /// The victims for which neither the epoch nor this node has a confirmation, except a predecessor that this node
    /// is resuming.
    pub(crate) fn unconfirmed_victims(&self) -> impl Iterator<Item = NodeId> {
        self.epoch
            .unfenced()
            .filter(|node| !self.fencing.confirmations.contains_key(node) && !self.is_reserved_for_resume(*node))
    }

    /// The methods that can fence `node`, the best first. A same-host peer can only be killed, because the disk and an
    /// agent cannot tell it from this node. An agent affects more than this disk, so it is not used against a node that
    /// may be on another disk, or against a machine that has rebooted.
    pub(crate) fn fence_methods(&self, node: NodeId, peer: &NodeDescriptor) -> Vec<FenceMethodKind> {
        let own = &self.config.descriptor;
        // An earlier incarnation of this process.
        if own.host == peer.host && !mutant!(PredecessorFenced) {
            return Vec::new();
        }
        if own.host.same_boot(&peer.host) {
            return if peer.fences.has(Fences::SAME_HOST) { vec![FenceMethodKind::SameHost] } else { Vec::new() };
        }
        let mut fence_methods = Vec::new();
        if own.fences.has(Fences::RESERVATION) && peer.fences.has(Fences::RESERVATION) {
            fence_methods.push(FenceMethodKind::Reservation);
        }
        let has_rebooted = self.reboot_effective_at(node, &peer.host).is_some();
        if self.config.has_agent
            && peer.fences.has(Fences::AGENT)
            && !has_rebooted
            && !self.evidence.may_use_other_disk(node)
        {
            fence_methods.push(FenceMethodKind::Agent);
        }
        fence_methods
    }

    /// Whether the victim's machine may have reported that its writes have stopped, or is likely to do so soon: the
    /// victim has only just ended its heartbeats, or a successor runs there, perhaps after a reboot. A fence agent is
    /// not run meanwhile.
    fn may_confirm_itself(&self, victim: NodeId, peer: &NodeDescriptor, waited: Span) -> bool {
        let dead_after = self.dead_after_of(victim).unwrap_or(self.epoch.lease.into()).span();
        // A successor that has just been admitted has withdrawn its join request, and has no heartbeats yet.
        let members = || self.epoch.members.iter().filter_map(|it| self.view.descriptor(it.nonce));
        // Once a node of the other boot is live, `reboot_effective_at` tells a reboot from a twin.
        let is_live = |node: &NodeDescriptor| self.live_descriptors().any(|it| it.host.same_boot(&node.host));
        let is_running = self.view.unchanged_for(victim.slot) < dead_after && !self.is_reported_off(victim)
            || self.live_descriptors().chain(members()).any(|it| it.host.same_boot(&peer.host))
            || members().any(|it| peer.host.rebooted(&it.host) && !is_live(it));
        self.view.read_began < self.epoch_since || is_running && waited < self.times().single_evidence().max(dead_after)
    }

    /// Whether this node has seen a heartbeat in the slot of `node` change.
    #[must_use]
    pub fn has_seen_alive(&self, node: NodeId) -> bool {
        self.view.slot(node.slot).is_some_and(|view| view.advanced_at().is_some())
    }

    pub(crate) fn advance_fencing(&mut self, now: Tick) {
        let Some(me) = self.member().filter(|_| !self.is_suspended) else { return };
        if self.epoch.victims.is_empty() && !mutant!(FencedBeforeDecided) {
            return;
        }
        // Each member waits one lease per rank, so that it acts only if those before it have not succeeded. The volumes
        // of a machine thus leave a fence agent to the same peer.
        let rank = self.in_machine_order(self.active_members(), me).iter().take_while(|slot| **slot != me.slot).count();
        let delay = self.times().lease.part(u64::try_from(rank).unwrap_or(u64::MAX), 1);
        if now.since(self.epoch_since) < delay {
            return;
        }
        let mut victims: Vec<NodeId> = self.unconfirmed_victims().collect();
        if mutant!(FencedBeforeDecided) {
            victims.extend(self.current_suspects());
        }
        for victim in victims {
            let Some(descriptor) = self.view.descriptor_of(victim).cloned() else { continue };
            let fence_methods = self.fence_methods(victim, &descriptor);
            let since = *self.fencing.attempts.entry(victim).or_default().since.get_or_insert(now);
            let spares_machine = self.may_confirm_itself(victim, &descriptor, now.since(since));
            let retry_at = now.after(self.times().lease);
            let attempt = self.fencing.attempts.entry(victim).or_default();
            if attempt.in_flight.is_some() || attempt.succeeded.is_some() {
                continue;
            }
            attempt.end_round_if_exhausted(&fence_methods, retry_at);
            let Some(method) = attempt.next_method(&fence_methods).filter(|_| now >= attempt.not_before) else {
                continue;
            };
            if method == FenceMethodKind::Agent && (spares_machine || self.awaits_stop_report(victim, now)) {
                continue;
            }
            self.fencing.attempts.entry(victim).or_default().in_flight = Some(method);
            self.out.push_back(Output::Fence { victim, method, descriptor });
        }
    }

    pub(crate) fn handle_fence_result(&mut self, victim: NodeId, method: FenceMethodKind, succeeded: bool, now: Tick) {
        let methods =
            self.view.descriptor_of(victim).map_or_else(Vec::new, |descriptor| self.fence_methods(victim, descriptor));
        let drained = now.after(self.drain());
        let retry_at = now.after(self.times().lease);
        let Some(attempt) = self.fencing.attempts.get_mut(&victim) else { return };
        if attempt.in_flight != Some(method) {
            return;
        }
        attempt.in_flight = None;
        let is_repeated = attempt.has_failed && !succeeded;
        let (kind, outcome) =
            if succeeded { ("fence_succeeded", "fenced") } else { ("fence_failed", "failed to fence") };
        let predicate = format!("{outcome} {} (method: {method})", self.label(victim));
        // The methods are retried after each lease. A repeated failure is logged, but is no notice for the event
        // program.
        if is_repeated {
            self.record(&format!("node {} {predicate}", self.own_label()));
        } else {
            self.record_action(kind, victim, &predicate);
        }
        let Some(attempt) = self.fencing.attempts.get_mut(&victim) else { return };
        if succeeded || mutant!(FailedFenceAccepted) {
            // The reservation method succeeds only once no write of the victim is in flight. The victim may still read
            // and reply until its lease expires, so `collect_confirmations` waits for that. The other methods need the
            // drain time: a machine that is powered off leaves writes in the fabric, and an exiting process does not
            // wait for writes that have failed.
            let (confirmation, from) = match method {
                FenceMethodKind::Reservation => (FencingConfirmation::Reservation, now),
                FenceMethodKind::Agent => (FencingConfirmation::Agent, drained),
                FenceMethodKind::SameHost => (FencingConfirmation::Exited, drained),
            };
            if mutant!(FencedWithoutDrain) {
                self.fencing.confirmations.insert(victim, confirmation);
            } else {
                attempt.succeeded = Some((confirmation, from));
                self.heartbeat.schedule_by(now);
            }
            return;
        }
        attempt.failed.push(method);
        attempt.end_round_if_exhausted(&methods, retry_at);
    }

    /// Reports the nodes that cannot be fenced, if the list has changed.
    pub(crate) fn report_blocked(&mut self, nodes: &[NodeId]) {
        let named: Vec<(NodeId, String)> = nodes
            .iter()
            .map(|node| {
                (*node, self.view.descriptor_of(*node).map_or_else(String::new, |descriptor| descriptor.name.clone()))
            })
            .collect();
        if named != self.blocked {
            let is_new = |node: &&NodeId| self.is_joined && self.blocked.iter().all(|(known, _)| known != *node);
            for node in nodes.iter().filter(is_new).copied().collect::<Vec<_>>() {
                let text = format!("node {} failed and cannot be fenced", self.label(node));
                self.push_notice(self.notice_of("node_unfenced", node, &text));
            }
            self.blocked.clone_from(&named);
            self.out.push_back(Output::Blocked { nodes: named });
        }
    }
}
