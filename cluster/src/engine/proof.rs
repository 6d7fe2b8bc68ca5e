//! Derives the fencing confirmations that need no action: a report from the victim or its host, an operator
//! confirmation, a reboot, an unsigned register, or a timeout.

use std::collections::{BTreeMap, BTreeSet};

use super::Engine;
use super::view::SlotView;
use crate::area::beat::State;
use crate::area::person::{Host, Person};
use crate::area::reboot::Ended;
use crate::epoch::Proof;
use crate::id::{Generation, NodeId, SlotNo, Span, Tick};
use crate::times::{Lease, Times};

/// With `fence=lease`, a slot whose heartbeat has not changed for this long may be reused. Otherwise machines that are
/// replaced would use up all slots.
const ABANDONED: Span = Span::ms(3_600_000);

/// An operator's confirmation that a node is dead.
#[derive(Debug)]
struct Word {
    given_at: Tick,
    /// The sequence number of the node's last heartbeat at that time; `None` if none had been read.
    beat: Option<u64>,
}

/// The evidence for confirmations that is not in the last read of the cluster area.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    /// The incarnations that an operator has confirmed as dead.
    confirmed_dead: BTreeMap<(SlotNo, Generation), Word>,
    /// Boot IDs, each with the time at which a live node of that boot was first seen.
    boots: BTreeMap<[u8; 16], Tick>,
    /// The nodes that have replied to pings although their heartbeats on this disk stopped long ago.
    elsewhere: BTreeSet<NodeId>,
}

impl Evidence {
    pub(super) fn see_boot(&mut self, boot: [u8; 16], now: Tick) {
        self.boots.entry(boot).or_insert(now);
    }

    /// Whether `node` may be using another disk, of which this one is a copy.
    pub(super) fn may_be_elsewhere(&self, node: NodeId) -> bool {
        self.elsewhere.contains(&node)
    }
}

impl Engine {
    /// Records an operator's confirmation that this incarnation is dead.
    pub(super) fn confirm_dead(&mut self, slot: SlotNo, generation: Generation, now: Tick) {
        let word = Word { given_at: now, beat: self.view.sequence(slot, generation) };
        self.evidence.confirmed_dead.insert((slot, generation), word);
        self.disturb(now);
    }

    /// Notes which of the `silent` nodes reply to pings. Their heartbeats on this disk have been missing for longer
    /// than a path failover takes, so they may be using another disk.
    pub(super) fn look_elsewhere(&mut self, silent: &[NodeId], now: Tick) {
        let answers = |node: &&NodeId| self.answers(node.nonce, now);
        let elsewhere: Vec<NodeId> = silent.iter().filter(answers).copied().collect();
        self.evidence.elsewhere.extend(elsewhere);
    }

    /// After a read, drops the operator confirmations that have become void and notes the boots of live nodes.
    pub(super) fn gather_evidence(&mut self, now: Tick) {
        let (view, soon) = (&self.view, self.times().disk_silent());
        self.evidence.confirmed_dead.retain(|(slot, generation), word| {
            let Some(sequence) = view.sequence(*slot, *generation) else { return true };
            if word.beat.is_none() && now.since(word.given_at) < soon {
                word.beat = Some(sequence);
            }
            // A node that has written a heartbeat since was not dead, and may still be alive.
            word.beat == Some(sequence) || mutant!(OldConfirmationCounts)
        });
        let boots: Vec<[u8; 16]> = self.living().map(|person| person.host.boot).collect();
        for boot in boots {
            self.evidence.see_boot(boot, now);
        }
    }

    /// The descriptors of the nodes that are seen to be alive, this node's first.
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

    /// The confirmation that `node` has stopped writing, if one exists without a fencing action.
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
        // A node signs its register before it gets a lease, and checks for its eviction in between. A victim that has
        // not signed therefore never gets one.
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

    /// Whether missing heartbeats may confirm the death of `node`. A node that has replied to pings without heartbeats
    /// on this disk may be writing to the other half of a split mirror.
    fn trusts_silence_of(&self, node: NodeId) -> bool {
        self.config.trusts_silence && (!self.evidence.may_be_elsewhere(node) || mutant!(HeardNodeCountsAsSilent))
    }

    /// The lease in the last heartbeat of `node`. If that is unreadable, the longest lease that the node can have
    /// known.
    fn lease_of(&self, node: NodeId) -> Lease {
        let record = self.view.slot(node.slot).and_then(|view| view.register.as_ref().ok());
        let known = record.map_or(self.epoch.lease, |record| record.decided.lease.max(self.epoch.lease));
        self.view.beat_of(node).map_or(known, |beat| beat.lease)
    }

    /// Whether the lease from the last heartbeat of `node` has certainly expired.
    pub(super) fn has_no_lease(&self, node: NodeId) -> bool {
        self.view.stale(node.slot) >= self.lease_of(node).times().lease_over()
    }

    /// Whether an operator has confirmed that `node` is dead, and its heartbeats are missing and have not resumed
    /// since.
    fn is_confirmed_dead(&self, node: NodeId) -> bool {
        let is_silent = self.view.stale(node.slot) >= self.times().disk_silent();
        is_silent && self.evidence.confirmed_dead.contains_key(&(node.slot, node.generation))
    }

    /// `Some` if `node` itself or a same-host peer reports that it has drained. The value is whether a write of its
    /// register may still reach the disk.
    pub(super) fn declared_over(&self, node: NodeId, now: Tick) -> Option<bool> {
        let own = self.past.known(self.times().drain(), now).find(|(over, _)| *over == node);
        own.map(|(_, in_doubt)| in_doubt).or_else(|| self.view.drained(node))
    }

    /// Whether a confirmation for `node` exists, or can be expected without an operator.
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

    /// If a live node runs in another boot of the machine of `node`: the time from which that confirms its fencing,
    /// because its earlier writes have drained. If `node` was active on the disk or the network during that boot, these
    /// are two machines with one identity, and the result is `None`. A reboot that a join request reports counts at
    /// once.
    pub(super) fn booted_again(&self, node: NodeId, host: &Host) -> Option<Tick> {
        let ended = self.view.ended(node);
        if self.view.claims().any(|(_, claim)| claim.states(ended)) {
            return Some(Tick(0));
        }
        let drain = self.times().drain();
        let moved_at = self.view.slot(node.slot).and_then(SlotView::moved_at);
        let heard_at = self.last_heard(node);
        // Its last heartbeat may have reached the disk late, and have been read later still.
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

    /// The possible writers that belong to an earlier boot of this machine.
    pub(super) fn ended_by_reboot(&self, now: Tick) -> Vec<Ended> {
        let has_ended = |node: &NodeId| {
            self.view.person_of(*node).is_some_and(|its| its.host.rebooted(&self.config.person.host))
                && self.has_rebooted(*node, now)
                && !self.may_live(node.slot, now)
        };
        self.possible_writers().filter(has_ended).map(|node| self.view.ended(node)).collect()
    }

    /// Whether `node`, the last owner of a slot, is known to have stopped all writes, although no epoch records that.
    pub(super) fn is_over_for_good(&self, node: NodeId, now: Tick) -> bool {
        self.is_confirmed_dead(node)
            || self.config.trusts_silence && self.view.stale(node.slot) >= ABANDONED
            || self.declared_over(node, now) == Some(false)
            || self.has_rebooted(node, now)
    }
}

/// How long heartbeats must be missing before the watchdog confirms fencing. A node arms it before it has a lease.
fn watchdog_dead(times: Times, watchdog: Span) -> Span {
    let needed = times.watchdog_dead(watchdog);
    if mutant!(WatchdogWithoutDrain) { Span(needed.0.saturating_sub(times.drain().0)) } else { needed }
}
