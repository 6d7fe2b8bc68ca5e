//! Joins the cluster with a join request, or bootstraps it if no member is alive to admit this node. Also decides when
//! a slot may be reused.

use super::io::{ExpelReason, Full, Output};
use super::view::SlotView;
use super::{Engine, Hold, Phase};
use crate::area::beat::State;
use crate::area::person::{Person, Protocols};
use crate::area::seal::Flaw;
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, SlotNo, Tick};

use rand_xoshiro::rand_core::Rng;

impl Engine {
    /// Continues the join after a full read that has not shown this node's admission.
    pub(super) fn go_on_claiming(&mut self, now: Tick) {
        let Phase::Claiming { sector } = self.phase else { return };
        let Some(sector) = sector else {
            if self.leaving.is_some() && self.past.has_no_lives() {
                return self.end(true);
            }
            return self.choose_sector(now);
        };
        let mine = self.view.claims().any(|(index, view)| index == sector && view.is_of(self.nonce));
        if !mine {
            // Another node has chosen the same sector.
            self.phase = Phase::Claiming { sector: None };
            let wait = self.random_span(crate::id::Span(0), self.times().beat());
            self.beat.postpone(now.after(wait));
            return;
        }
        self.found_if_due(sector, now);
    }

    /// Chooses a free join request sector at random. A sector that still reports the reboot of an unfenced node is
    /// the last choice.
    fn choose_sector(&mut self, now: Tick) {
        let within = self.times().disk_silent();
        let (needed, free): (Vec<_>, Vec<_>) =
            (self.view.claims().filter(|(_, view)| view.is_free(&self.view, within)))
                .partition(|(_, view)| self.possible_writers().any(|node| view.states(self.view.ended(node))));
        let free: Vec<u16> = if free.is_empty() { needed } else { free }.into_iter().map(|(index, _)| index).collect();
        let Ok(count) = u64::try_from(free.len()) else { return };
        if let Some(choice) = self.random.next_u64().checked_rem(count)
            && let Some(sector) = usize::try_from(choice).ok().and_then(|choice| free.get(choice))
        {
            self.phase = Phase::Claiming { sector: Some(*sector) };
            self.keepalive_at = now;
            self.beat.hurry(now);
        }
    }

    /// Whether the owner of a slot may be alive. A node writes a heartbeat there before it has a lease, so a slot that
    /// holds a final heartbeat, or never had an owner, needs no observation.
    pub(super) fn may_live(&self, slot: SlotNo, now: Tick) -> bool {
        let Some(view) = self.view.slot(slot) else { return false };
        let lease = match &view.beat {
            Ok(beat) if !is_open(beat.state) => return false,
            Ok(beat) => {
                let owner = NodeId { slot, generation: beat.generation, nonce: beat.nonce };
                if self.declared_over(owner, now).is_some() {
                    return false;
                }
                if self.is_tolerated(owner, now) && !mutant!(BootstrapEvictsStalledNode) {
                    return true;
                }
                // Its path to the disk may be failing over, which members tolerate too.
                if self.answers(beat.nonce, now) {
                    return self.view.stale(slot) < beat.lease.times().single_evidence();
                }
                beat.lease
            }
            // The heartbeat is being written.
            Err(Flaw::Torn) => self.epoch.lease,
            Err(_) => return false,
        };
        self.view.stale(slot) < lease.times().cold_wait()
    }

    /// The nodes whose last heartbeat is not a final one.
    fn owners_of_open_slots(&self) -> Vec<NodeId> {
        let owner = |(slot, view): (SlotNo, &SlotView)| {
            let beat = view.beat.as_ref().ok().filter(|beat| is_open(beat.state))?;
            Some(NodeId { slot, generation: beat.generation, nonce: beat.nonce })
        };
        self.view.slots().filter_map(owner).collect()
    }

    /// Takes a slot to bootstrap the cluster if no node is alive, every possible writer can be fenced, and it is this
    /// node's turn.
    fn found_if_due(&mut self, sector: u16, now: Tick) {
        self.ask_for_neighbours(&self.owners_of_open_slots());
        let somebody = self.config.layout.all_slots().any(|slot| self.may_live(slot, now));
        self.say_occupied();
        if somebody {
            self.say_full(self.slots_for_claimants(now).is_empty(), true);
        }
        if self.leaving.is_some() || somebody || !self.beat.may_risk(self.past.lives_in_doubt()) {
            self.desire.ready_since = None;
            return;
        }
        let concerned: Vec<NodeId> = self.possible_writers().collect();
        self.ask_for_neighbours(&concerned);
        self.look_elsewhere(&concerned, now);
        let unprovable: Vec<NodeId> = concerned.into_iter().filter(|node| !self.is_provable(*node, now)).collect();
        let is_blocked = !unprovable.is_empty();
        self.say_blocked(&unprovable);
        if is_blocked {
            return;
        }
        let free: Vec<SlotNo> = self.config.layout.all_slots().filter(|slot| self.is_reusable(*slot, now)).collect();
        self.say_full(free.is_empty(), false);
        // Nodes bootstrap one at a time, those with a network link first and then by nonce. The first admits the rest.
        let within = self.times().disk_silent();
        let nonce = self.nonce;
        let before = self.view.claims().filter(|(_, view)| {
            view.live(&self.view, within).is_some_and(|claim| {
                claim.nonce != nonce && (!view.has_link(), claim.nonce) < (self.lacks_link(), nonce)
            })
        });
        let rank = u64::try_from(before.count()).unwrap_or(u64::MAX);
        let ready_since = *self.desire.ready_since.get_or_insert(now);
        if now.since(ready_since) < self.times().lease.part(rank.saturating_mul(2), 1) {
            return;
        }
        // Nodes with different join request sectors choose different slots, if enough are free.
        let choice = usize::from(sector).checked_rem(free.len()).and_then(|choice| free.get(choice));
        if let Some(slot) = choice
            && let Some(generation) = self.next_generation(*slot)
        {
            let node = NodeId { slot: *slot, generation, nonce };
            self.agree.take_slot(*slot);
            self.claimed = Some(sector);
            self.phase = Phase::Founding { node, hold: Hold::Taking { read_began: self.view.read_began } };
            self.beat.hurry(now);
        }
    }

    /// Reports live members that this node cannot join, because of single-node mode or the lack of a common protocol.
    fn say_occupied(&mut self) {
        if self.is_occupied {
            return;
        }
        let own = &self.config.person;
        let members = self
            .view
            .slots()
            .filter(|(_, view)| view.has_moved())
            .filter_map(|(_, view)| view.beat.as_ref().ok())
            .filter(|beat| matches!(beat.state, State::Member | State::Frozen));
        let persons: Vec<&Person> = members.map(|beat| &beat.person).collect();
        let named = |who: &dyn Fn(&Person) -> bool| -> Vec<String> {
            persons.iter().filter(|person| who(person)).map(|person| person.name.clone()).collect()
        };
        let by = named(&|person| own.is_sole || person.is_sole);
        let of = named(&|person| Protocols::in_common([own.protocols, person.protocols]).is_none());
        let said = if !by.is_empty() {
            Output::Occupied { by }
        } else if !of.is_empty() {
            Output::OtherVersion { of }
        } else {
            return;
        };
        self.is_occupied = true;
        self.out.push_back(said);
    }

    /// Reports that no slot is free for this node, or that one is free again.
    fn say_full(&mut self, is_full: bool, is_served: bool) {
        let unrecovered = self.epoch.victims.len() + if is_served { 0 } else { self.epoch.members.len() };
        let full = is_full.then_some(Full { unrecovered, is_served });
        if full != self.full {
            self.full = full;
            self.out.push_back(Output::Full(full));
        }
    }

    /// Asks the driver whether the same-host peers among `nodes` have exited. Only this host can know that, so this
    /// node's join request reports it.
    pub(super) fn ask_for_neighbours(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            let Some(person) = self.view.person_of(*node).cloned() else { continue };
            if self.config.person.host.same_boot(&person.host)
                && !mutant!(NeighboursNotVouchedFor)
                && self.past.look_for(*node)
            {
                self.out.push_back(Output::AskGone { node: *node, person });
            }
        }
    }

    /// Whether the slot of `node` held this node's heartbeat at the last read.
    pub(super) fn has_slot(&self, node: NodeId) -> bool {
        matches!(self.view.slot(node.slot).map(|view| &view.beat), Some(Ok(beat)) if beat.nonce == self.nonce)
    }

    /// Continues the bootstrap after a full read. Aborts it if this node has lost its slot, has a live rival or is to
    /// leave.
    pub(super) fn go_on_founding(&mut self, node: NodeId, hold: Hold, now: Tick) {
        if !self.has_slot(node) {
            // The slot belongs to a rival, so this node must not write even a final heartbeat there.
            self.agree.abandon();
            if self.agree.is_untouched() {
                return self.claim_again(now);
            }
            return self.expel(ExpelReason::SlotTaken);
        }
        match hold {
            Hold::Taking { .. } if !mutant!(SlotNotWatched) => return,
            Hold::Settling { until } if self.view.read_began < until => return,
            _ => self.phase = Phase::Founding { node, hold: Hold::Held },
        }
        let rival = |slot: SlotNo| {
            let Some(Ok(beat)) = self.view.slot(slot).map(|view| &view.beat) else { return false };
            let yields = beat.state == State::Founding && beat.nonce > self.nonce;
            slot != node.slot && self.may_live(slot, now) && !yields
        };
        if self.leaving.is_some() || self.config.layout.all_slots().any(rival) {
            self.agree.abandon();
            self.phase = Phase::Retreating { node };
            self.beat.hurry(now);
            return;
        }
        if self.beat.is_written() {
            let until = self.beat.began().after(self.times().lease);
            self.agree.may_found_until(until);
            if now >= until {
                self.beat.hurry(now);
            }
        }
    }

    /// The epoch in which this node is the only member and all previous members are victims.
    pub(super) fn founding_epoch(&self, node: NodeId) -> Option<Epoch> {
        let mut epoch = self.epoch.clone();
        epoch.number = epoch.number.checked_add(1)?;
        for old in self.epoch.members.clone() {
            epoch.evict(old);
        }
        epoch.admit(node);
        epoch.is_sound().then_some(epoch)
    }

    /// Whether a slot may be assigned: its last owner has left, or is known to have stopped writing.
    pub(super) fn is_reusable(&self, slot: SlotNo, now: Tick) -> bool {
        if self.epoch.member(slot).is_some() || self.epoch.victim(slot).is_some() {
            return false;
        }
        let Some(view) = self.view.slot(slot) else { return false };
        let (last, is_vacant) = (self.epoch.generation(slot), self.epoch.vacant.contains(slot));
        match &view.beat {
            // A final heartbeat of an earlier generation does not count: it is a write that reached the disk late.
            Ok(beat) if beat.generation >= last && matches!(beat.state, State::Clean | State::Drained) => true,
            Ok(beat) if beat.generation <= last && is_vacant => true,
            Ok(beat) if beat.generation == last => {
                self.is_over_for_good(NodeId { slot, generation: last, nonce: beat.nonce }, now)
            }
            Ok(_) => false,
            Err(Flaw::Empty) if last == Generation(0) => true,
            Err(_) => is_vacant,
        }
    }

    /// The generation of the slot's next owner; `None` on overflow.
    pub(super) fn next_generation(&self, slot: SlotNo) -> Option<Generation> {
        let seen = match self.view.slot(slot).map(|view| &view.beat) {
            Some(Ok(beat)) => beat.generation,
            _ => Generation(0),
        };
        let rise = u32::from(!mutant!(GenerationKept));
        seen.max(self.epoch.generation(slot)).0.max(1 - rise).checked_add(rise).map(Generation)
    }
}

/// Whether a node whose heartbeat has this state may have a lease, or get one.
pub(super) const fn is_open(state: State) -> bool {
    matches!(state, State::Founding | State::Member | State::Frozen)
}
