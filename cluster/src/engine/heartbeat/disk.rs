//! The disk heartbeat: writes this node's heartbeat or join request, reads those of its peers, and renews the lease.
//!
//! The write always precedes the read. Of two nodes that do so concurrently, at least one therefore sees the other's
//! write.

use super::steady::{Sectors, SteadyReadOutcome};
use crate::area::heartbeat::{Heartbeat, State};
use crate::area::join_request::{DRAINED_COUNT_MAX, JoinRequest};
use crate::area::release::LunfsVersion;
use crate::engine::io::{IoFailed, MembershipLossReason, Message, Output, Piece, Token};
use crate::engine::{Engine, Phase, SlotAcquisition};
use crate::id::{NodeId, Span, Tick};
use crate::times::Lease;

/// A member reads all slots once in this many heartbeats, and otherwise only those of members and victims.
pub(crate) const HEARTBEATS_PER_FULL_READ: u64 = 8;
/// Once in this many heartbeats, a joining node checks that its request is still there instead of rewriting it.
const HEARTBEATS_PER_REQUEST_CHECK: u64 = 4;
/// After this many consecutive failed writes, a non-member registers a new key, because the disk may have lost the old
/// one.
const FAILED_WRITES_MAX: u32 = 3;

#[derive(Debug)]
enum HeartbeatIo {
    Idle,
    Checking { token: Token, node: NodeId, step: ContinuityCheck, began: Tick },
    Writing { token: Token },
    Reading { token: Token, pieces: Vec<Piece>, began: Tick },
    ReadingSteadily { token: Token, parts: Vec<Sectors>, began: Tick },
}

/// The reads that precede the write of a heartbeat, to detect a disk that was rolled back (see `continuity`).
#[derive(Debug, Clone, Copy)]
enum ContinuityCheck {
    Slot,
    /// The read of the slot has failed. This one tells an outage from a bad sector, which the write repairs.
    OtherSector,
    SlotAgain,
}

/// The state of the heartbeat cycle. At most one request is in flight, and it never times out.
#[derive(Debug)]
pub(crate) struct HeartbeatState {
    in_flight: HeartbeatIo,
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
    is_withdrawal: bool,
    /// The number of consecutive failed writes.
    failed_writes: u32,
    /// The number of consecutive successful writes. A failed register write also resets it.
    successful_writes: u32,
}

impl HeartbeatState {
    pub(crate) fn new(now: Tick) -> Self {
        Self {
            in_flight: HeartbeatIo::Idle,
            began: now,
            lease: Lease::DEFAULT,
            next: now,
            sequence: 0,
            latency: Span(0),
            is_written: false,
            is_withdrawal: false,
            failed_writes: 0,
            successful_writes: 0,
        }
    }

    /// Makes the next heartbeat due no later than `at`.
    pub(crate) fn schedule_by(&mut self, at: Tick) {
        self.next = self.next.min(at);
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.in_flight, HeartbeatIo::Idle)
    }

    pub(crate) fn is_waiting_for(&self, completed: Token) -> bool {
        match &self.in_flight {
            HeartbeatIo::Idle => false,
            HeartbeatIo::Checking { token, .. }
            | HeartbeatIo::Writing { token }
            | HeartbeatIo::Reading { token, .. }
            | HeartbeatIo::ReadingSteadily { token, .. } => *token == completed,
        }
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.is_idle().then_some(self.next)
    }

    /// Whether the write that preceded the last read succeeded.
    pub(crate) const fn is_written(&self) -> bool {
        self.is_written
    }

    /// The sequence number of the current or last heartbeat.
    pub(crate) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// When the current or last heartbeat began.
    pub(crate) const fn began(&self) -> Tick {
        self.began
    }

    /// Notes that a write of the register has failed.
    pub(crate) const fn reset_successful_writes(&mut self) {
        self.successful_writes = 0;
    }

    /// Whether enough consecutive writes have succeeded to risk another slot. Each incarnation that ends with a failed
    /// register write may make its slot unusable, so each doubles the required number. A node thus never waits longer
    /// than the disk has already been failing.
    pub(crate) fn may_risk_slot(&self, in_doubt_count: usize) -> bool {
        let needed = u32::try_from(in_doubt_count).ok().and_then(|count| 1_u32.checked_shl(count)).unwrap_or(u32::MAX);
        self.successful_writes >= needed || mutant!(SlotsWasted)
    }

    /// Moves the next heartbeat to `until`.
    pub(crate) const fn postpone(&mut self, until: Tick) {
        self.next = until;
    }
}

impl Engine {
    /// Whether the heartbeat cycle runs in the current phase.
    pub(crate) fn has_heartbeats(&self) -> bool {
        !matches!(self.phase, Phase::Registering | Phase::Draining { .. } | Phase::Left)
    }

    pub(crate) fn heartbeat_if_due(&mut self, now: Tick) {
        if !self.has_heartbeats() || !self.heartbeat.is_idle() || now < self.heartbeat.next {
            return;
        }
        self.heartbeat.next = now.after(self.times().heartbeat());
        match self.phase {
            // Another write would hide a rival's heartbeat in this slot.
            Phase::Bootstrapping { acquisition: SlotAcquisition::Settling { .. }, .. } => self.read_all(now),
            Phase::Member { node } | Phase::Finishing { node, .. } if self.continuity.is_enabled => {
                self.start_check(node, ContinuityCheck::Slot, now);
            }
            _ => self.begin_heartbeat(now),
        }
    }

    fn start_check(&mut self, node: NodeId, step: ContinuityCheck, now: Tick) {
        let piece =
            if matches!(step, ContinuityCheck::OtherSector) { Piece::Ring(node.slot) } else { Piece::Slot(node.slot) };
        self.heartbeat.in_flight =
            HeartbeatIo::Checking { token: self.request_read(vec![piece]), node, step, began: now };
    }

    fn check_completed(&mut self, node: NodeId, step: ContinuityCheck, bytes: Option<Vec<u8>>, began: Tick, now: Tick) {
        match (step, bytes) {
            (ContinuityCheck::Slot, None) => self.start_check(node, ContinuityCheck::OtherSector, now),
            // The disk may have been rolled back while the reply was delayed, or this machine paused.
            (ContinuityCheck::Slot, Some(_)) if now.since(began) > self.times().heartbeat() => {
                self.start_check(node, ContinuityCheck::SlotAgain, now);
            }
            (ContinuityCheck::OtherSector, Some(_)) => self.start_check(node, ContinuityCheck::SlotAgain, now),
            (ContinuityCheck::OtherSector, None) => {
                self.heartbeat.began = now;
                self.heartbeat_written(Err(IoFailed), now);
            }
            (ContinuityCheck::Slot | ContinuityCheck::SlotAgain, bytes) => {
                if let Some(bytes) = &bytes {
                    self.check_own_slot(node, bytes);
                }
                self.begin_heartbeat(now);
            }
        }
    }

    fn begin_heartbeat(&mut self, now: Tick) {
        self.heartbeat.began = now;
        // Recovery of a same-host peer can begin when its writes have drained, without waiting for a regular heartbeat.
        if let Some(at) = self.incarnations.next_drained_at(self.drain(), now) {
            self.heartbeat.schedule_by(at);
        }
        self.heartbeat.lease = self.epoch.lease;
        self.heartbeat.sequence = self.heartbeat.sequence.saturating_add(1);
        self.heartbeat.is_withdrawal = false;
        match self.phase {
            // Another node may use the same sector. A node that always wrote before reading would never notice.
            Phase::Joining { sector: Some(_) }
                if self.heartbeat.sequence.is_multiple_of(HEARTBEATS_PER_REQUEST_CHECK)
                    && self.leaving.is_none()
                    && !mutant!(JoinRequestNotRechecked) =>
            {
                self.read_all(now);
            }
            Phase::Joining { sector: Some(sector) } => self.write_join_request(sector, self.leaving.is_some(), now),
            Phase::Bootstrapping { node, .. } => self.write_heartbeat(node, State::Bootstrapping, now),
            Phase::Member { node } => {
                // A member withdraws its join request first, or a peer that reads the old request could admit it again
                // later.
                if let Some(sector) = self.request_to_withdraw.filter(|_| !mutant!(OldJoinRequestAdmitted)) {
                    return self.write_join_request(sector, true, now);
                }
                let state = if self.is_suspended { State::Suspended } else { State::Member };
                self.write_heartbeat(node, state, now);
            }
            Phase::Finishing { node, clean } => {
                // This heartbeat states that no write is in flight, so it must wait for the register.
                if !self.paxos.is_idle() && !mutant!(FinalHeartbeatTooEarly) {
                    self.heartbeat.next = now.after(self.times().heartbeat());
                    return;
                }
                let state = if clean { State::Clean } else { State::Drained };
                self.write_heartbeat(node, self.final_state(state), now);
            }
            Phase::AbortingBootstrap { node } => {
                if self.paxos.is_idle() {
                    self.write_heartbeat(node, self.final_state(State::Clean), now);
                }
            }
            // Reads the sectors to choose a free one.
            Phase::Joining { sector: None } => self.read_all(now),
            Phase::Registering | Phase::Draining { .. } | Phase::Left => {}
        }
    }

    /// The state for the final heartbeat. The slot must not be reused while a failed register write may reach the disk.
    fn final_state(&self, state: State) -> State {
        if self.paxos.has_failed() { State::DrainedInDoubt } else { state }
    }

    fn write_join_request(&mut self, sector: u16, withdrawn: bool, now: Tick) {
        let stopped = self.incarnations.drained(self.drain(), now).take(DRAINED_COUNT_MAX);
        let (drained, in_doubt) = stopped.unzip();
        let request = JoinRequest {
            nonce: self.nonce,
            sequence: self.heartbeat.sequence,
            reachable: self.reachable_members(now),
            latency: self.heartbeat.latency,
            withdrawn,
            drained,
            in_doubt,
            descriptor: self.config.descriptor.clone(),
        };
        let offset = self.config.layout.join_request(sector);
        let ended = self.ended_by_reboot(now);
        let lacks_link = self.lacks_link();
        let sector = request.encode_full(Some(LunfsVersion::own()), &ended, lacks_link, &self.config.seal, offset);
        let token = self.request_write(offset, sector);
        self.heartbeat.in_flight = HeartbeatIo::Writing { token };
        self.heartbeat.is_withdrawal = withdrawn;
    }

    fn write_heartbeat(&mut self, node: NodeId, state: State, now: Tick) {
        self.apply_shorter_lease();
        let heartbeat = Heartbeat {
            nonce: self.nonce,
            generation: node.generation,
            sequence: self.heartbeat.sequence,
            state,
            lease: self.heartbeat.lease,
            reachable: self.recent_senders(now),
            epoch: self.epoch.number,
            latency: self.heartbeat.latency,
            descriptor: self.config.descriptor.clone(),
        };
        let offset = self.config.layout.slot(node.slot);
        let tolerance = self.prepare_tolerance();
        let stamp = self.stamp(node, heartbeat.sequence, now);
        let sector = heartbeat.encode_full(
            Some(LunfsVersion::own()),
            Some(tolerance),
            self.tie_break,
            stamp.as_ref(),
            &self.config.seal,
            offset,
        );
        let token = self.request_write(offset, sector);
        self.heartbeat.in_flight = HeartbeatIo::Writing { token };
    }

    /// Shortens the running lease if the next heartbeat states a shorter one. Peers rely on the lease in a heartbeat as
    /// soon as they can read it.
    fn apply_shorter_lease(&mut self) {
        let times = self.heartbeat.lease.times();
        let until = self.heartbeat.began.after(times.lease);
        if until < self.lease_until {
            self.lease_until = until;
            self.report_lease(times.gate_guard());
        }
        self.pet_until = self.pet_until.min(self.heartbeat.began.after(times.ack_slack()));
    }

    fn report_lease(&mut self, gate_guard: Span) {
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
            let (token, parts) = self.request_steady_read(self.heartbeat.sequence);
            self.heartbeat.in_flight = HeartbeatIo::ReadingSteadily { token, parts, began: now };
            return;
        }
        // A suspended node must read all slots: the epoch that evicts it may have been decided by a node that it does
        // not know.
        let needs_full_read = self.is_suspended && !mutant!(SuspendedNodeSkipsFullRead);
        if needs_full_read
            || self.heartbeat.sequence.is_multiple_of(HEARTBEATS_PER_FULL_READ)
            || self.steady.is_full_read_due(now)
        {
            return self.read_all(now);
        }
        let mut pieces: Vec<Piece> = Vec::new();
        if self.rank() == Some(0) || self.applicants.has_unidentified() || self.unconfirmed_victims().next().is_some() {
            pieces.push(Piece::Claims);
        }
        let slots: std::collections::BTreeSet<_> = self.epoch.nodes().map(|node| node.slot).collect();
        pieces.extend(slots.into_iter().map(Piece::Slot));
        self.start_read(pieces, now);
    }

    /// The longest time between two reads that still counts as continuous observation of the peers.
    pub(crate) fn observation_gap(&self) -> Span {
        self.times().gap().plus(self.times().ack_slack())
    }

    fn start_read(&mut self, pieces: Vec<Piece>, now: Tick) {
        let token = self.request_read(pieces.clone());
        self.heartbeat.in_flight = HeartbeatIo::Reading { token, pieces, began: now };
    }

    pub(crate) fn heartbeat_written(&mut self, result: Result<(), IoFailed>, now: Tick) {
        self.heartbeat.in_flight = HeartbeatIo::Idle;
        self.heartbeat.is_written = result.is_ok();
        self.stamp_written(result.is_ok(), now);
        if result.is_err() {
            self.heartbeat_failed(now);
        }
        let was_withdrawal = std::mem::take(&mut self.heartbeat.is_withdrawal);
        (self.heartbeat.successful_writes, self.heartbeat.failed_writes) = match result {
            Ok(()) => (self.heartbeat.successful_writes.saturating_add(1), 0),
            Err(IoFailed) => (0, self.heartbeat.failed_writes.saturating_add(1)),
        };
        match (result, &self.phase) {
            (Ok(()), Phase::Member { .. }) if was_withdrawal => {
                self.request_to_withdraw = None;
                self.heartbeat.schedule_by(now);
            }
            // The disk may reject the write because this node was fenced. Only a read shows it the eviction.
            (Err(IoFailed), Phase::Member { .. }) if !mutant!(RefusedNodeDoesNotRead) => self.read_all(now),
            (Err(IoFailed), Phase::Bootstrapping { .. }) => self.read_all(now),
            (Err(IoFailed), Phase::Joining { .. } | Phase::AbortingBootstrap { .. })
                if self.heartbeat.failed_writes >= FAILED_WRITES_MAX && self.paxos.is_idle() =>
            {
                self.heartbeat.failed_writes = 0;
                self.begin_incarnation();
            }
            (Err(IoFailed), _) => {}
            (Ok(()), Phase::Finishing { clean, .. }) => {
                let clean = *clean;
                self.terminate(clean);
            }
            (Ok(()), Phase::AbortingBootstrap { .. }) => self.join_again(now),
            (Ok(()), Phase::Joining { .. }) if was_withdrawal => {
                let clean = self.incarnations.has_no_own_incarnations();
                self.terminate(clean);
            }
            (Ok(()), Phase::Member { .. }) => self.read_as_member(now),
            (Ok(()), Phase::Bootstrapping { node, acquisition: SlotAcquisition::Taking { read_began } })
                if !mutant!(SlotNotWatched) =>
            {
                let until = now.after(self.times().contest(now.since(*read_began)));
                self.phase = Phase::Bootstrapping { node: *node, acquisition: SlotAcquisition::Settling { until } };
                self.heartbeat.postpone(until);
            }
            (Ok(()), Phase::Joining { .. }) => {
                self.send_to_members(Message::ReadArea);
                self.read_all(now);
            }
            (Ok(()), Phase::Bootstrapping { .. }) => self.read_all(now),
            (Ok(()), Phase::Registering | Phase::Draining { .. } | Phase::Left) => {}
        }
    }

    pub(crate) fn heartbeat_read(&mut self, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        let in_flight = std::mem::replace(&mut self.heartbeat.in_flight, HeartbeatIo::Idle);
        if let HeartbeatIo::Checking { node, step, began, .. } = in_flight {
            return self.check_completed(node, step, result.ok().and_then(|mut pieces| pieces.pop()), began, now);
        }
        let Ok(bytes) = result else { return self.interrupt_steady_reads(now) };
        match in_flight {
            HeartbeatIo::Reading { pieces, began, .. } => {
                let is_full = pieces.len() > usize::from(self.config.layout.slot_count);
                self.view.update(&self.config, self.observation_gap(), &pieces, bytes, began, now);
                self.check_marks(&pieces);
                if self.has_abandoned_disk() {
                    return;
                }
                if is_full {
                    self.end_steady_reads();
                }
                self.act_on_view(now);
                if is_full {
                    self.try_begin_steady_reads(now);
                }
            }
            HeartbeatIo::ReadingSteadily { parts, began, .. } if self.member().is_some() => {
                match self.apply_steady_read(&parts, &bytes, began, now) {
                    SteadyReadOutcome::Unchanged => self.act_on_view(now),
                    _ if mutant!(SteadyReadAlwaysRenews) => self.act_on_view(now),
                    SteadyReadOutcome::AmongMembers => self.read_as_member(now),
                    SteadyReadOutcome::Outside => self.read_all(now),
                }
            }
            HeartbeatIo::Idle
            | HeartbeatIo::Checking { .. }
            | HeartbeatIo::Writing { .. }
            | HeartbeatIo::ReadingSteadily { .. } => {}
        }
    }

    /// Acts on the completed read of a heartbeat: adopts a new epoch, advances the join or renews the lease, and checks
    /// the peers.
    fn act_on_view(&mut self, now: Tick) {
        let took = now.since(self.heartbeat.began);
        self.heartbeat.latency = took;
        self.gather_evidence(now);
        self.adopt_settings();
        self.prune_contacts();
        self.identify_applicants(now);
        let decided = self.view.decided().filter(|epoch| epoch.number > self.epoch.number);
        if let Some(decided) = decided.cloned() {
            self.adopt_epoch(&decided, now);
        }
        match self.phase {
            Phase::Joining { .. } => self.advance_join(now),
            Phase::Bootstrapping { node, acquisition } => self.advance_bootstrap(node, acquisition, now),
            Phase::Member { node } => self.renew_lease(node, took, now),
            Phase::AbortingBootstrap { .. }
            | Phase::Finishing { .. }
            | Phase::Registering
            | Phase::Draining { .. }
            | Phase::Left => {}
        }
        if matches!(self.phase, Phase::Member { .. }) {
            self.ask_power_if_due(now);
            self.collect_confirmations(now);
            self.update_proposal(now);
        }
    }

    /// Renews the lease if the heartbeat was written and read back in time. The read has shown that this node is still
    /// a member, and the lease counts from before the write.
    fn renew_lease(&mut self, node: NodeId, took: Span, now: Tick) {
        match self.view.slot(node.slot).map(|view| &view.heartbeat) {
            // Peers conclude from a bootstrap heartbeat that its node has never had a lease.
            Some(Ok(heartbeat)) if heartbeat.nonce == self.nonce && heartbeat.state == State::Bootstrapping => return,
            Some(Ok(heartbeat)) if heartbeat.nonce == self.nonce => self.paxos.allow_signing(),
            // A late write of a previous owner, which the next heartbeat overwrites.
            Some(Ok(heartbeat)) if heartbeat.generation < node.generation => return,
            Some(Ok(_)) => return self.lose_membership(MembershipLossReason::SlotTaken),
            _ => return,
        }
        // Peers rely on the lease that the heartbeat states, even if an epoch has changed the lease since.
        let lease = self.heartbeat.lease.times();
        let limits = if mutant!(HeartbeatCheckedByNewLease) { self.times() } else { lease };
        let slow = took > limits.ack_slack() && !mutant!(SlowHeartbeatRenews);
        // The first lease requires a heartbeat that began after the register was signed.
        if !self.heartbeat.is_written
            || slow
            || !(self.paxos.is_signed_before(self.heartbeat.began) || mutant!(NotSigned))
        {
            return;
        }
        let from = if mutant!(LeaseFromTheEnd) { now } else { self.heartbeat.began };
        let until = from.after(lease.lease);
        if now >= until || !self.is_joined && !self.accepts_members(node, now) {
            return;
        }
        self.lease_until = until;
        self.stop_reports.lease_renewed();
        self.advance_mark(node);
        self.tolerance_renewed(self.heartbeat.began);
        self.pet_until =
            if mutant!(SlowHeartbeatRenews) { until } else { self.heartbeat.began.after(limits.ack_slack()) };
        // This precedes the opening of the lease gate: peers rely on an armed watchdog whenever the gate is open.
        if self.config.descriptor.watchdog > Span(0) {
            self.out.push_back(Output::PetWatchdog);
        }
        self.report_lease(lease.gate_guard());
        if self.is_suspended && self.leaving.is_none_or(|(clean, _)| clean) {
            self.is_suspended = false;
            if self.is_joined {
                // The disk may have stalled for the peers too, and their heartbeats may resume slightly later.
                self.view.restart_observation(now);
                self.record_own("node_resumed", "resumed: its lease was renewed");
                self.out.push_back(Output::Resumed);
            } else {
                self.is_joined = true;
                self.record_joined(node);
                self.out.push_back(Output::Joined { node, epoch: self.epoch.clone() });
            }
        }
    }
}
