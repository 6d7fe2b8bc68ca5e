//! Fences victims: chooses the next fencing method for each, requests it from the driver, and decides when its result
//! counts as a fencing confirmation.

use std::collections::BTreeMap;

use super::io::{Output, Rung};
use super::{Engine, Phase};
use crate::area::person::{Fences as Known, Person};
use crate::epoch::Proof;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug, Default)]
struct Attempt {
    /// How many methods have failed in this round.
    tried: usize,
    in_flight: Option<Rung>,
    not_before: Tick,
    /// When it first became this node's turn to fence the victim.
    since: Option<Tick>,
    /// Every method has failed at least once.
    has_failed: bool,
    /// A method has succeeded. Its confirmation counts from the given time, because earlier writes of the victim may
    /// still reach the disk.
    proven: Option<(Proof, Tick)>,
}

/// The confirmations that this node has for victims, and its attempts to fence them.
#[derive(Debug, Default)]
pub(super) struct Fences {
    proofs: BTreeMap<NodeId, Proof>,
    attempts: BTreeMap<NodeId, Attempt>,
}

impl Fences {
    pub(super) fn proof(&self, node: NodeId) -> Option<Proof> {
        self.proofs.get(&node).copied()
    }

    /// Whether every method has failed for `node`. The methods are still retried.
    pub(super) fn have_failed(&self, node: NodeId) -> bool {
        self.attempts.get(&node).is_some_and(|attempt| attempt.has_failed)
    }

    /// Drops the state of nodes that are not victims any more.
    pub(super) fn retain(&mut self, is_victim: impl Fn(&NodeId) -> bool) {
        self.proofs.retain(|node, _| is_victim(node));
        self.attempts.retain(|node, _| is_victim(node));
    }
}

impl Engine {
    /// Collects the confirmations that have taken effect after a read, and reports the victims that cannot be fenced.
    pub(super) fn look_for_proofs(&mut self, now: Tick) {
        // The read must have begun after the eviction was known to be decided. Only then does a victim that writes
        // after this read find the eviction in its own next read.
        if self.view.read_began < self.epoch_since {
            return;
        }
        let victims: Vec<NodeId> = self.unproven().collect();
        for node in victims {
            let success = self.fences.attempts.get(&node).and_then(|attempt| attempt.proven);
            if let Some((_, from)) = success
                && now < from
            {
                self.beat.hurry(from);
            }
            let success = success.filter(|(proof, from)| match proof {
                Proof::Reservation => {
                    self.view.read_began >= *from && self.has_no_lease(node) || mutant!(FencedWithLease)
                }
                _ => now >= *from,
            });
            let by_method = success.map(|(proof, _)| proof);
            // These keep the victim off the disk, but its machine may still run its services.
            let is_effective = |proof: &Proof| {
                !matches!(proof, Proof::Reservation | Proof::Watchdog | Proof::Silence)
                    || self.has_stopped_services(node, now)
            };
            if let Some(proof) = by_method.into_iter().chain(self.visible_proof(node, now)).find(is_effective) {
                self.fences.proofs.insert(node, proof);
            }
        }
        let hopeless: Vec<NodeId> = self.unproven().filter(|node| !self.is_provable(*node, now)).collect();
        self.say_blocked(&hopeless);
    }

    /// Whether this member can confirm the end of an earlier node of its machine, and no epoch records that yet.
    #[must_use]
    pub fn is_confirming_predecessor(&self, now: Tick) -> bool {
        let mine = &self.config.person.host;
        let is_local = |node: NodeId| {
            self.view.person_of(node).is_some_and(|its| its.host.same_boot(mine) || its.host.rebooted(mine))
        };
        let mut unfenced = self.epoch.victims.iter().filter(|victim| victim.fenced.is_none());
        matches!(self.phase, Phase::Member { .. })
            && unfenced.any(|victim| is_local(victim.node) && self.is_provable(victim.node, now))
    }

    /// The victims for which neither the epoch nor this node has a confirmation, except a predecessor that this node
    /// is resuming.
    pub(super) fn unproven(&self) -> impl Iterator<Item = NodeId> {
        let waiting = self.epoch.victims.iter().filter(|victim| victim.fenced.is_none()).map(|victim| victim.node);
        waiting.filter(|node| !self.fences.proofs.contains_key(node) && !self.is_reserved(*node))
    }

    /// The methods that can fence `node`, the best first. A same-host peer can only be killed, because the disk and an
    /// agent cannot tell it from this node. An agent affects more than this disk, so it is not used against a node that
    /// may be on another disk, or against a machine that has rebooted.
    pub(super) fn rungs(&self, node: NodeId, its: &Person) -> Vec<Rung> {
        let mine = &self.config.person;
        // An earlier incarnation of this process.
        if mine.host == its.host && !mutant!(PredecessorFenced) {
            return Vec::new();
        }
        if mine.host.same_boot(&its.host) {
            return if its.fences.has(Known::SAME_HOST) { vec![Rung::SameHost] } else { Vec::new() };
        }
        let mut rungs = Vec::new();
        let reservation = Known::RESERVATION;
        if mine.fences.has(reservation) && its.fences.has(reservation) {
            rungs.push(Rung::Reservation);
        }
        let is_back = self.booted_again(node, &its.host).is_some();
        if self.config.has_agent && its.fences.has(Known::AGENT) && !is_back && !self.evidence.may_be_elsewhere(node) {
            rungs.push(Rung::Agent);
        }
        rungs
    }

    /// Whether the victim's machine may have reported that its writes have stopped, or is likely to do so soon: the
    /// victim has only just ended its heartbeats, or a successor runs there. A fence agent is not run meanwhile.
    fn may_confirm_itself(&self, victim: NodeId, its: &Person, waited: Span) -> bool {
        let dead_after = self.dead_after_of(victim).unwrap_or(self.epoch.lease.into()).span();
        // A successor that has just been admitted has withdrawn its join request, and has no heartbeats yet.
        let members = self.epoch.members.iter().filter_map(|it| self.view.person(it.nonce));
        let is_running = self.view.stale(victim.slot) < dead_after
            || self.living().chain(members).any(|it| it.host.same_boot(&its.host));
        self.view.read_began < self.epoch_since || is_running && waited < self.times().single_evidence().max(dead_after)
    }

    /// Whether this node has seen a heartbeat in the slot of `node` change.
    #[must_use]
    #[doc(hidden)]
    pub fn has_seen_alive(&self, node: NodeId) -> bool {
        self.view.slot(node.slot).is_some_and(|view| view.moved_at().is_some())
    }

    pub(super) fn go_on_fencing(&mut self, now: Tick) {
        if !matches!(self.phase, Phase::Member { .. }) || self.frozen {
            return;
        }
        // Each member waits one lease per rank, so that it acts only if those before it have not succeeded.
        let patience = self.times().lease.part(self.rank().unwrap_or(u64::MAX), 1);
        if now.since(self.epoch_since) < patience {
            return;
        }
        let mut victims: Vec<NodeId> = self.unproven().collect();
        if mutant!(FencedBeforeDecided) {
            victims.extend(self.suspects_now());
        }
        for victim in victims {
            let Some(person) = self.view.person_of(victim).cloned() else { continue };
            let rungs = self.rungs(victim, &person);
            let since = *self.fences.attempts.entry(victim).or_default().since.get_or_insert(now);
            let spares_machine = self.may_confirm_itself(victim, &person, now.since(since));
            let attempt = self.fences.attempts.entry(victim).or_default();
            if attempt.in_flight.is_some() || attempt.proven.is_some() || now < attempt.not_before {
                continue;
            }
            if let Some(rung) = rungs.get(attempt.tried).filter(|rung| **rung != Rung::Agent || !spares_machine) {
                attempt.in_flight = Some(*rung);
                self.out.push_back(Output::Fence { victim, rung: *rung, person });
            }
        }
    }

    pub(super) fn fenced(&mut self, victim: NodeId, rung: Rung, proven: bool, now: Tick) {
        let rungs = self.view.person_of(victim).map_or(0, |person| self.rungs(victim, person).len());
        let drained = now.after(self.times().drain());
        let again = now.after(self.times().lease);
        let Some(attempt) = self.fences.attempts.get_mut(&victim) else { return };
        if attempt.in_flight != Some(rung) {
            return;
        }
        attempt.in_flight = None;
        let is_repeated = attempt.has_failed && !proven;
        let (kind, outcome) = if proven { ("fence_succeeded", "fenced") } else { ("fence_failed", "failed to fence") };
        let predicate = format!("{outcome} {} (method: {rung})", self.label(victim));
        // The methods are retried after each lease. A repeated failure is logged, but is no notice for the event
        // program.
        if is_repeated {
            self.record(&format!("node {} {predicate}", self.own_label()));
        } else {
            self.record_act(kind, victim, &predicate);
        }
        let Some(attempt) = self.fences.attempts.get_mut(&victim) else { return };
        if proven || mutant!(FailedFenceBelieved) {
            // After a preempt no write of the victim is in flight, but the victim may still read and reply until its
            // lease expires, so `collect_confirmations` waits for that. The other methods need the drain time: a
            // machine that is powered off leaves writes in the fabric, and an exiting process does not wait for writes
            // that have failed.
            let (proof, from) = match rung {
                Rung::Reservation => (Proof::Reservation, now),
                Rung::Agent => (Proof::Agent, drained),
                Rung::SameHost => (Proof::Exited, drained),
            };
            if mutant!(FencedWithoutDrain) {
                self.fences.proofs.insert(victim, proof);
            } else {
                attempt.proven = Some((proof, from));
                self.beat.hurry(now);
            }
            return;
        }
        attempt.tried += 1;
        if attempt.tried >= rungs {
            (attempt.tried, attempt.not_before, attempt.has_failed) = (0, again, true);
        }
    }

    /// Reports the nodes that cannot be fenced, if the list has changed.
    pub(super) fn say_blocked(&mut self, nodes: &[NodeId]) {
        let named: Vec<(NodeId, String)> = nodes
            .iter()
            .map(|node| (*node, self.view.person_of(*node).map_or_else(String::new, |person| person.name.clone())))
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
