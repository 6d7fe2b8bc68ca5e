//! Proofs that take an action: which method comes next for each victim, and what came of it.

use std::collections::BTreeMap;

use super::io::{Output, Rung};
use super::{Engine, Phase};
use crate::area::person::{Fences as Known, Person};
use crate::epoch::Proof;
use crate::id::{NodeId, Span, Tick};

#[derive(Debug, Default)]
struct Attempt {
    /// How many rungs were tried in this round.
    tried: usize,
    in_flight: Option<Rung>,
    not_before: Tick,
    /// When this node first had its turn.
    since: Option<Tick>,
    /// Each rung has failed once.
    has_failed: bool,
    /// It has succeeded, and counts from then on: what the victim had sent before may still land.
    proven: Option<(Proof, Tick)>,
}

/// What is known about victims, and what is being done.
#[derive(Debug, Default)]
pub(super) struct Fences {
    proofs: BTreeMap<NodeId, Proof>,
    attempts: BTreeMap<NodeId, Attempt>,
}

impl Fences {
    pub(super) fn proof(&self, node: NodeId) -> Option<Proof> {
        self.proofs.get(&node).copied()
    }

    /// Whether all that could be done about somebody has failed. It is tried again.
    pub(super) fn have_failed(&self, node: NodeId) -> bool {
        self.attempts.get(&node).is_some_and(|attempt| attempt.has_failed)
    }

    /// Forgets all but these.
    pub(super) fn retain(&mut self, is_victim: impl Fn(&NodeId) -> bool) {
        self.proofs.retain(|node, _| is_victim(node));
        self.attempts.retain(|node, _| is_victim(node));
    }
}

impl Engine {
    /// Everything was read: are there proofs to be seen?
    pub(super) fn look_for_proofs(&mut self, now: Tick) {
        // What was read has to have been read after the eviction was known to be decided: only then has a victim that
        // wrote later read it, too.
        if self.view.read_began < self.epoch_since {
            return;
        }
        let victims: Vec<NodeId> = self.unproven().collect();
        for node in victims {
            let fenced = self.fences.attempts.get(&node).and_then(|attempt| attempt.proven);
            fenced.iter().filter(|(_, from)| now < *from).for_each(|(_, from)| self.beat.hurry(*from));
            let fenced = fenced.filter(|(proof, from)| match proof {
                Proof::Reservation => {
                    self.view.read_began >= *from && self.has_no_lease(node) || mutant!(FencedWithLease)
                }
                _ => now >= *from,
            });
            let fenced = fenced.map(|(proof, _)| proof);
            // These keep the victim off the disk, but its machine may still run its services.
            let is_effective = |proof: &Proof| {
                !matches!(proof, Proof::Reservation | Proof::Watchdog | Proof::Silence)
                    || self.has_stopped_services(node, now)
            };
            if let Some(proof) = fenced.into_iter().chain(self.visible_proof(node, now)).find(is_effective) {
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

    pub(super) fn unproven(&self) -> impl Iterator<Item = NodeId> {
        let waiting = self.epoch.victims.iter().filter(|victim| victim.fenced.is_none()).map(|victim| victim.node);
        waiting.filter(|node| !self.fences.proofs.contains_key(node) && !self.is_reserved(*node))
    }

    /// What can be done about somebody, the best first. Between nodes of one host only the last one: they share
    /// what the disk and an agent know them by. An agent does harm beyond this disk, so it is no way to deal with those who may use
    /// another one, nor with machines that have started again.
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
    /// victim has only just ended its heartbeats, or a successor runs there.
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
        // Those who are not first wait in case the first one fails to.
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
        // The methods are tried again after each lease, which is no news for the event program.
        if is_repeated {
            self.record(&format!("node {} {predicate}", self.own_label()));
        } else {
            self.record_act(kind, victim, &predicate);
        }
        let Some(attempt) = self.fences.attempts.get_mut(&victim) else { return };
        if proven || mutant!(FailedFenceBelieved) {
            // A disk that refuses a node drops its commands as well, but lets it read, and answer, as long as it has its lease: so it counts
            // when that is seen to be over. A machine that is off has left them to the fabric, and a process does not wait for those that were
            // answered with an error.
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
