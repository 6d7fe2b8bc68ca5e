//! Proofs that only have to be seen: what a victim, its machine, or an administrator has said, and how long it was silent.

use std::collections::{BTreeMap, BTreeSet};

use super::Engine;
use super::view::SlotView;
use crate::area::beat::State;
use crate::area::person::{Host, Person};
use crate::area::reboot::Ended;
use crate::epoch::Proof;
use crate::id::{Generation, NodeId, SlotNo, Span, Tick};
use crate::times::{Lease, Times};

/// Where silence counts as death, nobody comes back to his slot after so long. Machines that are replaced would use up all slots else.
const ABANDONED: Span = Span::ms(3_600_000);

/// An administrator's word.
#[derive(Debug)]
struct Word {
    given_at: Tick,
    /// The last beat of its subject that was known then; `None`: none was known.
    beat: Option<u64>,
}

/// What the proofs rest on beside the area as it was read last.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// Whom an administrator said to be dead.
    confirmed_dead: BTreeMap<(SlotNo, Generation), Word>,
    /// Boots of machines, and since when somebody was seen to live in each.
    boots: BTreeMap<[u8; 16], Tick>,
    /// Who has answered this node and not beaten here for long.
    elsewhere: BTreeSet<NodeId>,
}

impl Evidence {
    pub(super) fn see_boot(&mut self, boot: [u8; 16], now: Tick) {
        self.boots.entry(boot).or_insert(now);
    }

    /// It may use another disk: the one that this one was copied from.
    pub(super) fn may_be_elsewhere(&self, node: NodeId) -> bool {
        self.elsewhere.contains(&node)
    }
}

impl Engine {
    /// An administrator says that this generation is dead.
    pub(super) fn confirm_dead(&mut self, slot: SlotNo, generation: Generation, now: Tick) {
        let word = Word { given_at: now, beat: self.view.sequence(slot, generation) };
        self.evidence.confirmed_dead.insert((slot, generation), word);
        self.disturb(now);
    }

    /// Takes notice of those who live although they have not beaten here for longer than a path to a disk takes to fail over.
    pub(super) fn look_elsewhere(&mut self, silent: &[NodeId], now: Tick) {
        let answers = |node: &&NodeId| self.answers(node.nonce, now);
        let elsewhere: Vec<NodeId> = silent.iter().filter(answers).copied().collect();
        self.evidence.elsewhere.extend(elsewhere);
    }

    /// Takes notice of who lives, after everything was read.
    pub(super) fn gather_evidence(&mut self, now: Tick) {
        let (view, soon) = (&self.view, self.times().disk_silent());
        self.evidence.confirmed_dead.retain(|(slot, generation), word| {
            let Some(sequence) = view.sequence(*slot, *generation) else { return true };
            if word.beat.is_none() && now.since(word.given_at) < soon {
                word.beat = Some(sequence);
            }
            // Who has moved since then was not dead, and may be alive now.
            word.beat == Some(sequence) || mutant!(OldConfirmationCounts)
        });
        let boots: Vec<[u8; 16]> = self.living().map(|person| person.host.boot).collect();
        for boot in boots {
            self.evidence.see_boot(boot, now);
        }
    }

    /// What those say about themselves who are seen to live, this node first.
    pub(super) fn living(&self) -> impl Iterator<Item = &Person> {
        let within = self.times().disk_silent();
        let claims =
            self.view.claims().filter_map(move |(_, view)| view.live(&self.view, within)).map(|claim| &claim.person);
        let members = self.epoch.members.iter().filter_map(move |node| {
            let moves = self.view.slot(node.slot)?.has_moved() && self.view.stale(node.slot) < within;
            self.view.beat_of(*node).filter(|_| moves).map(|beat| &beat.person)
        });
        std::iter::once(&self.config.person).chain(claims).chain(members)
    }

    /// Whether it is certain, without a fence, that this node writes nothing any more.
    pub(super) fn visible_proof(&self, node: NodeId, now: Tick) -> Option<Proof> {
        if self.is_confirmed_dead(node) {
            return Some(Proof::Confirmed);
        }
        if let Some(in_doubt) = self.declared_over(node, now) {
            return Some(match in_doubt {
                true => Proof::DrainedInDoubt,
                false if self.past.has_exited(node) => Proof::Exited,
                false => Proof::Drained,
            });
        }
        // Whoever takes a slot signs its register before it has a lease, and looks for its eviction after that.
        let register = self.view.slot(node.slot).and_then(|view| view.register.as_ref().ok());
        let is_unsigned = register.is_some_and(|record| record.nonce != node.nonce);
        let beat = self.view.beat_of(node);
        if is_unsigned && beat.is_none_or(|beat| beat.state != State::Founding) {
            return Some(Proof::NeverStarted);
        }
        match beat.map(|beat| beat.state) {
            Some(State::Clean | State::Drained) => return Some(Proof::Drained),
            Some(State::DrainedInDoubt) => return Some(Proof::DrainedInDoubt),
            Some(State::Founding | State::Member | State::Frozen) | None => {}
        }
        let person = self.view.person_of(node)?;
        if self.has_rebooted(node, now) {
            return Some(Proof::NewBoot);
        }
        let (stale, times) = (self.view.stale(node.slot), self.lease_of(node).times());
        if person.watchdog > Span(0) && stale >= watchdog_dead(times, person.watchdog) {
            return Some(Proof::Watchdog);
        }
        if mutant!(SilenceIsProof) && stale >= times.cold_wait() {
            return Some(Proof::Silence);
        }
        if self.trusts_silence_of(node) && stale >= times.lease_dead() {
            return Some(Proof::Silence);
        }
        None
    }

    /// A node that has answered without heartbeats on this disk may be writing to the other half of a split mirror.
    fn trusts_silence_of(&self, node: NodeId) -> bool {
        self.config.trusts_silence && (!self.evidence.may_be_elsewhere(node) || mutant!(HeardNodeCountsAsSilent))
    }

    /// The lease that a node promised last; if its beat cannot be read, the longest that it can have known.
    fn lease_of(&self, node: NodeId) -> Lease {
        let record = self.view.slot(node.slot).and_then(|view| view.register.as_ref().ok());
        let known = record.map_or(self.epoch.lease, |record| record.decided.lease.max(self.epoch.lease));
        self.view.beat_of(node).map_or(known, |beat| beat.lease)
    }

    /// What it may do by its last beat is over.
    pub(super) fn has_no_lease(&self, node: NodeId) -> bool {
        self.view.stale(node.slot) >= self.lease_of(node).times().lease_over()
    }

    /// An administrator says so, and nothing speaks against it: it is silent, and has been since then.
    fn is_confirmed_dead(&self, node: NodeId) -> bool {
        let is_silent = self.view.stale(node.slot) >= self.times().disk_silent();
        is_silent && self.evidence.confirmed_dead.contains_key(&(node.slot, node.generation))
    }

    /// The node itself, or a process of its host, says that it is over; and whether a write of its register may still land.
    pub(super) fn declared_over(&self, node: NodeId, now: Tick) -> Option<bool> {
        let own = self.past.known(self.times().drain(), now).find(|(over, _)| *over == node);
        own.map(|(_, in_doubt)| in_doubt).or_else(|| self.view.drained(node))
    }

    /// Whether there is, or may come, a proof without anybody's help.
    pub(super) fn is_provable(&self, node: NodeId, now: Tick) -> bool {
        let may_come = |person: &Person| {
            person.watchdog > Span(0)
                || self.trusts_silence_of(node)
                || self.booted_again(node, &person.host).is_some()
                || !self.rungs(node, person).is_empty() && !self.fences.have_failed(node)
        };
        self.is_reserved(node)
            || self.visible_proof(node, now).is_some()
            || self.view.person_of(node).is_some_and(may_come)
    }

    /// Somebody who lives runs on another boot of this node's machine: since when that is a proof. What the machine had sent
    /// may take a while to land. If the node moved or was heard while the other one lived, they are two machines with one identity.
    pub(super) fn booted_again(&self, node: NodeId, host: &Host) -> Option<Tick> {
        let ended = self.view.ended(node);
        if self.view.claims().any(|(_, claim)| claim.states(ended)) {
            return Some(Tick(0));
        }
        let drain = self.times().drain();
        let moved_at = self.view.slot(node.slot).and_then(SlotView::moved_at);
        let heard_at = self.last_heard(node);
        // Its last beat may have landed late, and was seen later still.
        let has_stopped = |since: &Tick| {
            moved_at.is_none_or(|moved| moved <= since.after(drain)) && heard_at.is_none_or(|heard| heard <= *since)
        };
        self.living()
            .filter(|person| host.rebooted(&person.host))
            .filter_map(|person| self.evidence.boots.get(&person.host.boot))
            .map(|seen| seen.after(drain))
            .filter(|since| has_stopped(since) || mutant!(TwinTakenForBoot))
            .min()
    }

    /// Whether another boot of the node's machine confirms that the node is dead. A twin reveals itself only with its
    /// next heartbeat or datagram, so the node must also have been silent for a lease.
    fn has_rebooted(&self, node: NodeId, now: Tick) -> bool {
        let since = self.view.person_of(node).and_then(|person| self.booted_again(node, &person.host));
        let is_unheard = self.last_heard(node).is_none_or(|heard| now.since(heard) >= self.times().lease);
        since.is_some_and(|since| now >= since) && self.has_no_lease(node) && is_unheard
    }

    /// The members, and the victims that are not fenced.
    pub(super) fn possible_writers(&self) -> impl Iterator<Item = NodeId> {
        let unfenced = self.epoch.victims.iter().filter(|victim| victim.fenced.is_none());
        self.epoch.members.iter().copied().chain(unfenced.map(|victim| victim.node))
    }

    /// Those of them that belong to an earlier boot of this machine.
    pub(super) fn ended_by_reboot(&self, now: Tick) -> Vec<Ended> {
        let has_ended = |node: &NodeId| {
            self.view.person_of(*node).is_some_and(|its| its.host.rebooted(&self.config.person.host))
                && self.has_rebooted(*node, now)
                && !self.may_live(node.slot, now)
        };
        self.possible_writers().filter(has_ended).map(|node| self.view.ended(node)).collect()
    }

    /// Whether the last owner of a slot is known to write nothing any more, though no epoch says so.
    pub(super) fn is_over_for_good(&self, node: NodeId, now: Tick) -> bool {
        self.is_confirmed_dead(node)
            || self.config.trusts_silence && self.view.stale(node.slot) >= ABANDONED
            || self.declared_over(node, now) == Some(false)
            || self.has_rebooted(node, now)
    }
}

/// For how long a node must have been silent for its watchdog to be a proof. Whoever had a lease has armed it before.
fn watchdog_dead(times: Times, watchdog: Span) -> Span {
    let needed = times.watchdog_dead(watchdog);
    if mutant!(WatchdogWithoutDrain) { Span(needed.0.saturating_sub(times.drain().0)) } else { needed }
}
