//! The disk heartbeat: writes this node's heartbeat or join request, reads those of its peers, and renews the lease.
//!
//! The write always precedes the read. Of two nodes that do so concurrently, at least one therefore sees the other's
//! write.

use super::io::{ExpelReason, IoFailed, Message, Output, Piece, Token};
use super::steady::{Finding, Sectors};
use super::{Engine, Hold, Phase};
use crate::area::beat::{Beat, State};
use crate::area::claim::{Claim, DRAINED_COUNT_MAX};
use crate::area::release::Version;
use crate::id::{NodeId, Span, Tick};
use crate::times::Lease;

/// A member reads all slots once in this many heartbeats, and otherwise only those of members and victims.
pub(super) const BEATS_PER_FULL_READ: u64 = 8;
/// Once in this many heartbeats, a joining node checks that its request is still there instead of rewriting it.
const BEATS_PER_LOOK: u64 = 4;
/// After this many consecutive failed writes, a non-member registers a new key, because the disk may have lost the old
/// one.
const REFUSED_COUNT_MAX: u32 = 3;

#[derive(Debug)]
enum Doing {
    Nothing,
    Checking { token: Token, node: NodeId, step: Check, began: Tick },
    Writing { token: Token },
    Reading { token: Token, pieces: Vec<Piece>, began: Tick },
    ReadingSteadily { token: Token, parts: Vec<Sectors>, began: Tick },
}

/// The reads that precede the write of a heartbeat, to detect a disk that was rolled back (see `continuity`).
#[derive(Debug, Clone, Copy)]
enum Check {
    Slot,
    /// The read of the slot has failed. This one tells an outage from a bad sector, which the write repairs.
    OtherSector,
    SlotAgain,
}

/// The state of the heartbeat cycle. At most one request is in flight, and it never times out.
#[derive(Debug)]
pub(super) struct Lane {
    doing: Doing,
    /// When the current heartbeat began, before its write was requested.
    began: Tick,
    /// The lease that the current heartbeat states.
    lease: Lease,
    next: Tick,
    sequence: u64,
    latency: Span,
    /// The last write succeeded, so the read after it may renew the lease.
    is_written: bool,
    /// The write in flight withdraws the join request.
    is_farewell: bool,
    /// The number of consecutive failed writes.
    refused: u32,
    /// The number of consecutive successful writes. A failed register write also resets it.
    taken: u32,
}

impl Lane {
    pub(super) fn new(now: Tick) -> Self {
        Self {
            doing: Doing::Nothing,
            began: now,
            lease: Lease::DEFAULT,
            next: now,
            sequence: 0,
            latency: Span(0),
            is_written: false,
            is_farewell: false,
            refused: 0,
            taken: 0,
        }
    }

    /// Makes the next heartbeat due no later than `at`.
    pub(super) fn hurry(&mut self, now: Tick) {
        self.next = self.next.min(now);
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.doing, Doing::Nothing)
    }

    pub(super) fn is_waiting_for(&self, answer: Token) -> bool {
        match &self.doing {
            Doing::Nothing => false,
            Doing::Checking { token, .. }
            | Doing::Writing { token }
            | Doing::Reading { token, .. }
            | Doing::ReadingSteadily { token, .. } => *token == answer,
        }
    }

    pub(super) fn deadline(&self) -> Option<Tick> {
        self.is_idle().then_some(self.next)
    }

    /// Whether the write that preceded the last read succeeded.
    pub(super) const fn is_written(&self) -> bool {
        self.is_written
    }

    /// When the current or last heartbeat began.
    pub(super) const fn began(&self) -> Tick {
        self.began
    }

    /// Notes that a write of the register has failed.
    pub(super) const fn doubt_disk(&mut self) {
        self.taken = 0;
    }

    /// Whether enough consecutive writes have succeeded to risk another slot. Each incarnation that ends with a failed
    /// register write may make its slot unusable, so each doubles the required number. A node thus never waits longer
    /// than the disk has already been failing.
    pub(super) fn may_risk(&self, lives_in_doubt: usize) -> bool {
        let needed = u32::try_from(lives_in_doubt).ok().and_then(|lives| 1_u32.checked_shl(lives)).unwrap_or(u32::MAX);
        self.taken >= needed || mutant!(SlotsWasted)
    }

    /// Moves the next heartbeat to `until`.
    pub(super) const fn postpone(&mut self, until: Tick) {
        self.next = until;
    }
}

impl Engine {
    /// Whether the heartbeat cycle runs in the current phase.
    pub(super) fn beats(&self) -> bool {
        !matches!(self.phase, Phase::Registering | Phase::Expelled { .. } | Phase::Gone)
    }

    pub(super) fn beat_if_due(&mut self, now: Tick) {
        if !self.beats() || !self.beat.is_idle() || now < self.beat.next {
            return;
        }
        self.beat.next = now.after(self.times().beat());
        match self.phase {
            // Another write would hide a rival's heartbeat in this slot.
            Phase::Founding { hold: Hold::Settling { .. }, .. } => self.read_all(now),
            Phase::Member { node } | Phase::Finishing { node, .. } if self.continuity.is_enabled => {
                self.start_check(node, Check::Slot, now);
            }
            _ => self.begin_beat(now),
        }
    }

    fn start_check(&mut self, node: NodeId, step: Check, now: Tick) {
        let piece = if matches!(step, Check::OtherSector) { Piece::Ring(node.slot) } else { Piece::Slot(node.slot) };
        self.beat.doing = Doing::Checking { token: self.ask_read(vec![piece]), node, step, began: now };
    }

    fn checked(&mut self, node: NodeId, step: Check, bytes: Option<Vec<u8>>, began: Tick, now: Tick) {
        match (step, bytes) {
            (Check::Slot, None) => self.start_check(node, Check::OtherSector, now),
            // The disk may have been rolled back while the reply was delayed, or this machine paused.
            (Check::Slot, Some(_)) if now.since(began) > self.times().beat() => {
                self.start_check(node, Check::SlotAgain, now);
            }
            (Check::OtherSector, Some(_)) => self.start_check(node, Check::SlotAgain, now),
            (Check::OtherSector, None) => {
                self.beat.began = now;
                self.beat_written(Err(IoFailed), now);
            }
            (Check::Slot | Check::SlotAgain, bytes) => {
                if let Some(bytes) = &bytes {
                    self.check_own_slot(node, bytes);
                }
                self.begin_beat(now);
            }
        }
    }

    fn begin_beat(&mut self, now: Tick) {
        self.beat.began = now;
        // Recovery of a same-host peer can begin when its writes have drained, without waiting for a regular heartbeat.
        if let Some(at) = self.past.next_proof(self.times().drain(), now) {
            self.beat.hurry(at);
        }
        self.beat.lease = self.epoch.lease;
        self.beat.sequence = self.beat.sequence.saturating_add(1);
        self.beat.is_farewell = false;
        match self.phase {
            // Another node may use the same sector. A node that always wrote before reading would never notice.
            Phase::Claiming { sector: Some(_) }
                if self.beat.sequence.is_multiple_of(BEATS_PER_LOOK)
                    && self.leaving.is_none()
                    && !mutant!(ClaimNeverLookedAt) =>
            {
                self.read_all(now);
            }
            Phase::Claiming { sector: Some(sector) } => self.write_claim(sector, self.leaving.is_some(), now),
            Phase::Founding { node, .. } => self.write_beat(node, State::Founding, now),
            Phase::Member { node } => {
                // A member withdraws its join request first, or a peer that reads the old request could admit it again
                // later.
                if let Some(sector) = self.claimed.filter(|_| !mutant!(OldClaimLetIn)) {
                    return self.write_claim(sector, true, now);
                }
                let state = if self.frozen { State::Frozen } else { State::Member };
                self.write_beat(node, state, now);
            }
            Phase::Finishing { node, clean } => {
                // This heartbeat states that no write is in flight, so it must wait for the register.
                if !self.agree.is_idle() && !mutant!(LastWordTooEarly) {
                    self.beat.next = now.after(self.times().beat());
                    return;
                }
                let state = if clean { State::Clean } else { State::Drained };
                self.write_beat(node, self.last_word(state), now);
            }
            Phase::Retreating { node } => {
                if self.agree.is_idle() {
                    self.write_beat(node, self.last_word(State::Clean), now);
                }
            }
            // Reads the sectors to choose a free one.
            Phase::Claiming { sector: None } => self.read_all(now),
            Phase::Registering | Phase::Expelled { .. } | Phase::Gone => {}
        }
    }

    /// The state for the final heartbeat. The slot must not be reused while a failed register write may reach the disk.
    fn last_word(&self, state: State) -> State {
        if self.agree.is_broken() { State::DrainedInDoubt } else { state }
    }

    fn write_claim(&mut self, sector: u16, withdrawn: bool, now: Tick) {
        let over = self.past.known(self.times().drain(), now).take(DRAINED_COUNT_MAX);
        let (drained, in_doubt) = over.unzip();
        let claim = Claim {
            nonce: self.nonce,
            sequence: self.beat.sequence,
            hears: self.reaches(now),
            latency: self.beat.latency,
            withdrawn,
            drained,
            in_doubt,
            person: self.config.person.clone(),
        };
        let place = self.config.layout.claim(sector);
        let (ended, lacks_link) = (self.ended_by_reboot(now), self.lacks_link());
        let sector = claim.encode_as(Some(Version::own()), &ended, lacks_link, &self.config.seal, place);
        let token = self.ask_write(place, sector);
        self.beat.doing = Doing::Writing { token };
        self.beat.is_farewell = withdrawn;
    }

    fn write_beat(&mut self, node: NodeId, state: State, now: Tick) {
        self.keep_to_promised_lease();
        let beat = Beat {
            nonce: self.nonce,
            generation: node.generation,
            sequence: self.beat.sequence,
            state,
            lease: self.beat.lease,
            hears: self.hears(now),
            epoch: self.epoch.number,
            latency: self.beat.latency,
            person: self.config.person.clone(),
        };
        let place = self.config.layout.slot(node.slot);
        let (tolerance, stamp) = (self.state_tolerance(), self.stamp(node, beat.sequence, now));
        let sector =
            beat.encode_as(Some(Version::own()), tolerance, self.condition, stamp.as_ref(), &self.config.seal, place);
        let token = self.ask_write(place, sector);
        self.beat.doing = Doing::Writing { token };
    }

    /// Shortens the running lease if the next heartbeat states a shorter one. Peers rely on the lease in a heartbeat as
    /// soon as they can read it.
    fn keep_to_promised_lease(&mut self) {
        let times = self.beat.lease.times();
        let until = self.beat.began.after(times.lease);
        if until < self.lease_until {
            self.lease_until = until;
            self.tell_lease(times.gate_guard());
        }
        self.pet_until = self.pet_until.min(self.beat.began.after(times.ack_slack()));
    }

    fn tell_lease(&mut self, gate_guard: Span) {
        self.out.push_back(Output::LeaseUntil { until: Tick(self.lease_until.0.saturating_sub(gate_guard.0)) });
    }

    fn read_all(&mut self, now: Tick) {
        let mut pieces = vec![Piece::Claims];
        pieces.extend(self.config.layout.all_slots().map(Piece::Slot));
        self.start_read(pieces, now);
    }

    /// The read that follows a member's heartbeat.
    fn read_as_member(&mut self, now: Tick) {
        if self.stays_steady(now) {
            let (token, parts) = self.ask_steady_read(self.beat.sequence);
            self.beat.doing = Doing::ReadingSteadily { token, parts, began: now };
            return;
        }
        // A suspended node must read all slots: the epoch that evicts it may have been decided by a node that it does
        // not know.
        let everywhere = self.frozen && !mutant!(ThawedAfterMembersOnly);
        if everywhere || self.beat.sequence.is_multiple_of(BEATS_PER_FULL_READ) || self.steady.is_full_read_due(now) {
            return self.read_all(now);
        }
        let mut pieces: Vec<Piece> = Vec::new();
        if self.rank() == Some(0) || self.unproven().next().is_some() {
            pieces.push(Piece::Claims);
        }
        let victims = self.epoch.victims.iter().map(|victim| victim.node.slot);
        let slots: std::collections::BTreeSet<_> =
            self.epoch.members.iter().map(|node| node.slot).chain(victims).collect();
        pieces.extend(slots.into_iter().map(Piece::Slot));
        self.start_read(pieces, now);
    }

    /// After a longer time without a read, all observations begin again.
    pub(super) fn observation_gap(&self) -> Span {
        self.times().gap().plus(self.times().ack_slack())
    }

    fn start_read(&mut self, pieces: Vec<Piece>, now: Tick) {
        let token = self.ask_read(pieces.clone());
        self.beat.doing = Doing::Reading { token, pieces, began: now };
    }

    pub(super) fn beat_written(&mut self, result: Result<(), IoFailed>, now: Tick) {
        self.beat.doing = Doing::Nothing;
        self.beat.is_written = result.is_ok();
        self.stamp_written(result.is_ok(), now);
        if result.is_err() {
            self.heartbeat_failed(now);
        }
        let was_farewell = std::mem::take(&mut self.beat.is_farewell);
        (self.beat.taken, self.beat.refused) = match result {
            Ok(()) => (self.beat.taken.saturating_add(1), 0),
            Err(IoFailed) => (0, self.beat.refused.saturating_add(1)),
        };
        match (result, &self.phase) {
            (Ok(()), Phase::Member { .. }) if was_farewell => {
                self.claimed = None;
                self.beat.hurry(now);
            }
            // The disk may reject the write because this node was fenced. Only a read shows it the eviction.
            (Err(IoFailed), Phase::Member { .. }) if !mutant!(RefusedNodeDoesNotRead) => self.read_all(now),
            (Err(IoFailed), Phase::Founding { .. }) => self.read_all(now),
            (Err(IoFailed), Phase::Claiming { .. } | Phase::Retreating { .. })
                if self.beat.refused >= REFUSED_COUNT_MAX && self.agree.is_idle() =>
            {
                self.beat.refused = 0;
                self.begin_generation();
            }
            (Err(IoFailed), _) => {}
            (Ok(()), Phase::Finishing { clean, .. }) => {
                let clean = *clean;
                self.end(clean);
            }
            (Ok(()), Phase::Retreating { .. }) => self.claim_again(now),
            (Ok(()), Phase::Claiming { .. }) if was_farewell => {
                let clean = self.past.has_no_lives();
                self.end(clean);
            }
            (Ok(()), Phase::Member { .. }) => self.read_as_member(now),
            (Ok(()), Phase::Founding { node, hold: Hold::Taking { read_began } }) if !mutant!(SlotNotWatched) => {
                let until = now.after(self.times().contest(now.since(*read_began)));
                self.phase = Phase::Founding { node: *node, hold: Hold::Settling { until } };
                self.beat.postpone(until);
            }
            (Ok(()), Phase::Claiming { .. }) => {
                self.tell_members(Message::Look);
                self.read_all(now);
            }
            (Ok(()), Phase::Founding { .. }) => self.read_all(now),
            (Ok(()), Phase::Registering | Phase::Expelled { .. } | Phase::Gone) => {}
        }
    }

    pub(super) fn beat_read(&mut self, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        let doing = std::mem::replace(&mut self.beat.doing, Doing::Nothing);
        if let Doing::Checking { node, step, began, .. } = doing {
            return self.checked(node, step, result.ok().and_then(|mut pieces| pieces.pop()), began, now);
        }
        let Ok(bytes) = result else { return self.disturb(now) };
        match doing {
            Doing::Reading { pieces, began, .. } => {
                let is_full = pieces.len() > usize::from(self.config.layout.slot_count);
                self.view.take(&self.config, self.observation_gap(), &pieces, bytes, began, now);
                self.check_marks(&pieces);
                if self.is_disk_outdated() {
                    return;
                }
                if is_full {
                    self.end_steady_reads();
                }
                self.act_on_view(now);
                if is_full {
                    self.settle(now);
                }
            }
            Doing::ReadingSteadily { parts, began, .. } if self.member().is_some() => {
                match self.take_steady_read(&parts, &bytes, began, now) {
                    Finding::Nothing => self.act_on_view(now),
                    _ if mutant!(SteadyReadAlwaysRenews) => self.act_on_view(now),
                    Finding::AmongMembers => self.read_as_member(now),
                    Finding::Outside => self.read_all(now),
                }
            }
            Doing::Nothing | Doing::Checking { .. } | Doing::Writing { .. } | Doing::ReadingSteadily { .. } => {}
        }
    }

    /// Acts on the completed read of a heartbeat: adopts a new epoch, advances the join or renews the lease, and checks
    /// the peers.
    fn act_on_view(&mut self, now: Tick) {
        let took = now.since(self.beat.began);
        self.beat.latency = took;
        self.gather_evidence(now);
        self.follow_setting();
        let decided = self.view.decided().filter(|epoch| epoch.number > self.epoch.number);
        if let Some(decided) = decided.cloned() {
            self.adopt(&decided, now);
        }
        match self.phase {
            Phase::Claiming { .. } => self.go_on_claiming(now),
            Phase::Founding { node, hold } => self.go_on_founding(node, hold, now),
            Phase::Member { node } => self.renew(node, took, now),
            Phase::Retreating { .. }
            | Phase::Finishing { .. }
            | Phase::Registering
            | Phase::Expelled { .. }
            | Phase::Gone => {}
        }
        if matches!(self.phase, Phase::Member { .. }) {
            self.look_for_proofs(now);
            self.desire_anew(now);
        }
    }

    /// Renews the lease if the heartbeat was written and read back in time. The read has shown that this node is still
    /// a member, and the lease counts from before the write.
    fn renew(&mut self, node: NodeId, took: Span, now: Tick) {
        match self.view.slot(node.slot).map(|view| &view.beat) {
            // Peers conclude from a bootstrap heartbeat that its node has never had a lease.
            Some(Ok(beat)) if beat.nonce == self.nonce && beat.state == State::Founding => return,
            Some(Ok(beat)) if beat.nonce == self.nonce => self.agree.may_sign(),
            // A late write of a previous owner, which the next heartbeat overwrites.
            Some(Ok(beat)) if beat.generation < node.generation => return,
            Some(Ok(_)) => return self.expel(ExpelReason::SlotTaken),
            _ => return,
        }
        // Peers rely on the lease that the heartbeat states, even if an epoch has changed the lease since.
        let lease = self.beat.lease.times();
        let judge = if mutant!(BeatJudgedByNewLease) { self.times() } else { lease };
        let slow = took > judge.ack_slack() && !mutant!(SlowBeatRenews);
        // The first lease requires a heartbeat that began after the register was signed.
        if !self.beat.is_written || slow || !(self.agree.is_signed_before(self.beat.began) || mutant!(NotSigned)) {
            return;
        }
        let from = if mutant!(LeaseFromTheEnd) { now } else { self.beat.began };
        let until = from.after(lease.lease);
        if now >= until {
            return;
        }
        self.lease_until = until;
        self.advance_mark(node);
        self.tolerance_renewed(self.beat.began);
        self.pet_until = if mutant!(SlowBeatRenews) { until } else { self.beat.began.after(judge.ack_slack()) };
        // This precedes the opening of the lease gate: peers rely on an armed watchdog whenever the gate is open.
        if self.config.person.watchdog > Span(0) {
            self.out.push_back(Output::PetWatchdog);
        }
        self.tell_lease(lease.gate_guard());
        if self.frozen && self.leaving.is_none_or(|(clean, _)| clean) {
            self.frozen = false;
            if self.is_joined {
                // The disk may have stalled for the peers too, and their heartbeats may resume slightly later.
                self.view.observe_anew(now);
                self.record_own("node_resumed", "resumed: its lease was renewed");
                self.out.push_back(Output::Thawed);
            } else {
                self.is_joined = true;
                self.record_joined(node);
                self.out.push_back(Output::Joined { node, epoch: self.epoch.clone() });
            }
        }
    }
}
