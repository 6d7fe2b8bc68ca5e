//! Runs Disk Paxos on the next epoch through the register in this node's slot.
//!
//! A new member also *signs* its register: it writes its nonce and descriptor there before it gets a lease. Peers can
//! therefore fence every node that has signed, and know that an unsigned one never started.

use crate::area::register::RegisterRecord;
use crate::engine::io::{IoFailed, MembershipLossReason, Piece, Token};
use crate::engine::{Engine, Phase};
use crate::epoch::Epoch;
use crate::id::{SlotNo, Span, Tick};
use crate::paxos::{Proposer, Register, Step};

#[derive(Debug)]
enum RegisterIo {
    Idle,
    /// Reads this node's own register, whose Paxos state a previous owner of the slot may have left.
    Loading {
        token: Token,
    },
    Writing {
        token: Token,
        record: Box<RegisterRecord>,
    },
    Reading {
        token: Token,
    },
}

/// The state of this node's register, with at most one request in flight. A failed write ends the incarnation: it may
/// still reach the disk, so no other write may follow it.
#[derive(Debug)]
pub(crate) struct PaxosState {
    in_flight: RegisterIo,
    slot: Option<SlotNo>,
    /// The register as stored on the disk; `None` until it has been read.
    own_record: Option<RegisterRecord>,
    proposer: Option<Proposer<Epoch>>,
    /// The chosen epoch, while it is being written to the register as decided.
    publishing: Option<Epoch>,
    /// This incarnation has read its own heartbeat back, so peers can read its descriptor.
    has_heartbeat: bool,
    /// When this incarnation first wrote the register.
    signed_at: Option<Tick>,
    has_failed: bool,
    wait_until: Tick,
    /// The highest ballot seen in other registers.
    highest_ballot: u64,
    /// Until then a bootstrapping node may write its register, although it is no member.
    bootstrap_until: Option<Tick>,
}

impl PaxosState {
    pub(crate) fn new(now: Tick) -> Self {
        Self {
            in_flight: RegisterIo::Idle,
            slot: None,
            own_record: None,
            proposer: None,
            publishing: None,
            has_heartbeat: false,
            signed_at: None,
            has_failed: false,
            wait_until: now,
            highest_ballot: 0,
            bootstrap_until: None,
        }
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::new(self.wait_until);
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.in_flight, RegisterIo::Idle)
    }

    pub(crate) fn is_waiting_for(&self, completed: Token) -> bool {
        match &self.in_flight {
            RegisterIo::Idle => false,
            RegisterIo::Loading { token } | RegisterIo::Writing { token, .. } | RegisterIo::Reading { token } => {
                *token == completed
            }
        }
    }

    /// Whether a register write of this incarnation has failed, or the register is corrupt.
    pub(crate) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether this incarnation has never written the register and has no request in flight.
    pub(crate) fn is_untouched(&self) -> bool {
        self.is_idle() && self.signed_at.is_none() && !self.has_failed
    }

    /// Whether this incarnation had signed the register by `tick`.
    pub(crate) fn is_signed_before(&self, tick: Tick) -> bool {
        self.signed_at.is_some_and(|at| at <= tick)
    }

    /// Stops proposing. A request in flight still completes.
    pub(crate) fn abandon(&mut self) {
        self.proposer = None;
        self.bootstrap_until = None;
    }

    /// Allows signing once the heartbeat is on the disk. Without the heartbeat, no peer could fence this node.
    pub(crate) const fn allow_signing(&mut self) {
        self.has_heartbeat = true;
    }

    pub(crate) fn take_slot(&mut self, slot: SlotNo) {
        if self.slot != Some(slot) {
            self.slot = Some(slot);
            self.own_record = None;
            self.signed_at = None;
            self.has_heartbeat = false;
        }
    }

    pub(crate) fn allow_bootstrap_until(&mut self, until: Tick) {
        self.bootstrap_until = Some(until);
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        (self.is_idle() && self.proposer.is_none()).then_some(self.wait_until).filter(|at| *at > Tick(0))
    }
}

impl Engine {
    /// Whether this node may submit a write of its register now. A new member needs no lease for that, because it must
    /// sign before it gets one.
    fn may_vote(&self, now: Tick) -> bool {
        match self.phase {
            Phase::Member { .. } if self.is_joined => !self.is_suspended && now < self.lease_until,
            Phase::Member { .. } => true,
            Phase::Bootstrapping { .. } => self.paxos.bootstrap_until.is_some_and(|until| now < until),
            _ => false,
        }
    }

    /// Starts the next register request: reads the register, signs it, or begins a ballot, in that order.
    pub(crate) fn propose_if_due(&mut self, now: Tick) {
        if !self.paxos.is_idle() || self.paxos.has_failed || now < self.paxos.wait_until || !self.may_vote(now) {
            self.paxos.wait_until = if now < self.paxos.wait_until { self.paxos.wait_until } else { Tick(0) };
            return;
        }
        self.paxos.wait_until = Tick(0);
        let Some(slot) = self.paxos.slot else { return };
        if self.paxos.own_record.is_none() {
            if mutant!(RegisterNotRead) {
                self.paxos.own_record = Some(RegisterRecord::empty());
                return;
            }
            let token = self.request_read(vec![Piece::Slot(slot)]);
            self.paxos.in_flight = RegisterIo::Loading { token };
            return;
        }
        // Peers read the register's descriptor if the heartbeat is torn, so it must not promise a removed watchdog.
        let is_outdated =
            self.paxos.own_record.as_ref().is_some_and(|it| it.descriptor.watchdog != self.config.descriptor.watchdog)
                && !mutant!(RemovedWatchdogAnnounced);
        if (self.paxos.signed_at.is_none() || is_outdated) && matches!(self.phase, Phase::Member { .. }) {
            if !self.paxos.has_heartbeat || mutant!(NotSigned) {
                return;
            }
            let Some(own_record) = &self.paxos.own_record else { return };
            let paxos = own_record.paxos.clone();
            let decided = self.epoch.clone();
            return self.write_register(paxos, decided, now);
        }
        let value = match self.phase {
            Phase::Bootstrapping { node, .. } => self.bootstrap_epoch(node),
            Phase::Member { .. } if !self.is_suspended => self.next_proposal(now),
            _ => None,
        };
        let (Some(value), Some(own_record)) = (value, &self.paxos.own_record) else { return };
        if let Some((proposer, step)) =
            Proposer::begin(slot.0, value.number, own_record.paxos.clone(), self.paxos.highest_ballot, value)
        {
            self.paxos.proposer = Some(proposer);
            self.perform_step(step, now);
        }
    }

    fn perform_step(&mut self, step: Step<Epoch>, now: Tick) {
        match step {
            Step::Write(register) => self.write_register(register, self.epoch.clone(), now),
            Step::Read => {
                let pieces = self.config.layout.all_slots().map(Piece::Slot).collect();
                let token = self.request_read(pieces);
                self.paxos.in_flight = RegisterIo::Reading { token };
            }
            Step::Contended | Step::Behind => self.back_off(now),
            Step::Chosen(epoch) => {
                self.paxos.proposer = None;
                let Some(own_record) = &self.paxos.own_record else { return };
                let paxos = own_record.paxos.clone();
                self.paxos.publishing = Some(epoch.clone());
                self.write_register(paxos, epoch, now);
            }
        }
    }

    fn back_off(&mut self, now: Tick) {
        self.paxos.proposer = None;
        self.paxos.publishing = None;
        let interval = self.times().heartbeat();
        let wait = self.random_span(interval.part(1, 10), interval);
        self.paxos.wait_until = now.after(wait);
    }

    fn write_register(&mut self, paxos: Register<Epoch>, decided: Epoch, now: Tick) {
        let (Some(own_record), Some(slot)) = (&self.paxos.own_record, self.paxos.slot) else { return };
        let Some(sequence) = own_record.sequence.checked_add(1) else { return self.back_off(now) };
        if !self.may_vote(now) {
            return self.back_off(now);
        }
        let record =
            RegisterRecord { sequence, nonce: self.nonce, descriptor: self.config.descriptor.clone(), paxos, decided };
        let copy = if mutant!(OneCopyOfTheRegister) { 0 } else { record.copy() };
        let offset = self.config.layout.register(slot, copy);
        let token = self.request_write(offset, record.encode(&self.config.seal, offset));
        self.paxos.in_flight = RegisterIo::Writing { token, record: Box::new(record) };
    }

    pub(crate) fn register_written(&mut self, result: Result<(), IoFailed>, now: Tick) {
        let RegisterIo::Writing { record, .. } = std::mem::replace(&mut self.paxos.in_flight, RegisterIo::Idle) else {
            return;
        };
        if result.is_err() {
            if mutant!(FailedRegisterWrittenAgain) {
                return self.back_off(now);
            }
            self.paxos.has_failed = true;
            self.heartbeat.reset_successful_writes();
            self.paxos.abandon();
            self.paxos.publishing = None;
            return self.lose_membership(MembershipLossReason::RegisterFailed);
        }
        self.paxos.own_record = Some(*record);
        if self.paxos.signed_at.is_none() {
            self.paxos.signed_at = Some(now);
            self.heartbeat.schedule_by(now);
        }
        if let Some(epoch) = self.paxos.publishing.take() {
            self.adopt_epoch(&epoch, now);
            self.record_epoch(true);
            self.announce_change();
        } else if let Some(proposer) = &mut self.paxos.proposer {
            let step = proposer.written();
            self.perform_step(step, now);
        }
    }

    pub(crate) fn registers_read(&mut self, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        let in_flight = std::mem::replace(&mut self.paxos.in_flight, RegisterIo::Idle);
        let Ok(bytes) = result else { return self.back_off(now) };
        match in_flight {
            RegisterIo::Loading { .. } => self.own_register_read(bytes.first(), now),
            RegisterIo::Reading { .. } => self.process_registers(&bytes, now),
            RegisterIo::Idle | RegisterIo::Writing { .. } => {}
        }
    }

    fn own_register_read(&mut self, bytes: Option<&Vec<u8>>, now: Tick) {
        let (Some(slot), Some(bytes)) = (self.paxos.slot, bytes) else { return };
        match RegisterRecord::of_slot(&self.config.seal, self.config.layout.slot(slot), bytes) {
            Ok(record) => {
                let decided = record.decided.clone();
                self.paxos.own_record = Some(record);
                self.adopt_epoch(&decided, now);
            }
            // The value that a previous owner accepted is unreadable, so no node may vote with this register again.
            Err(_) => {
                self.paxos.has_failed = true;
                self.lose_membership(MembershipLossReason::RegisterFailed);
            }
        }
    }

    /// Passes the registers of all slots, which were just read, to the proposer.
    fn process_registers(&mut self, bytes: &[Vec<u8>], now: Tick) {
        if self.assigns_occupied_slot(bytes, now) {
            return self.back_off(now);
        }
        let mut others = Vec::new();
        for (slot, bytes) in self.config.layout.all_slots().zip(bytes) {
            if Some(slot) == self.paxos.slot {
                continue;
            }
            match self.view.register_in(&self.config, slot, bytes) {
                Ok(record) => others.push(record),
                // Neither copy is readable at the moment: its owner is writing, or the disk is corrupt.
                Err(_) => return self.back_off(now),
            }
        }
        if let Some(latest) = others.iter().map(|record| &record.decided).max_by_key(|epoch| epoch.number)
            && latest.number > self.epoch.number
        {
            let latest = latest.clone();
            return self.adopt_epoch(&latest, now);
        }
        let Some(proposer) = &mut self.paxos.proposer else { return };
        let instance = proposer.instance();
        let promised =
            others.iter().filter(|record| record.paxos.instance == instance).map(|record| record.paxos.promised);
        self.paxos.highest_ballot = promised.max().unwrap_or(0);
        let step = proposer.read(others.iter().map(|record| &record.paxos));
        self.perform_step(step, now);
    }

    /// Whether a slot that the proposal assigns to a joining node has a new heartbeat since this node last read it. If
    /// so, cancels that admission. The last read may be old: a machine that was paused with its clock sees no time
    /// pass, while other nodes may have bootstrapped the cluster again.
    fn assigns_occupied_slot(&mut self, bytes: &[Vec<u8>], now: Tick) -> bool {
        let Some(proposed) = self.paxos.proposer.as_ref().and_then(Proposer::wanted) else { return false };
        let newcomers = proposed.members.iter().filter(|node| node.nonce != self.nonce && !self.epoch.has(**node));
        let slots = self.config.layout.all_slots().zip(bytes);
        let taken: Vec<(SlotNo, &Vec<u8>)> = slots
            .filter(|(slot, bytes)| {
                newcomers.clone().any(|node| node.slot == *slot) && self.view.has_new_heartbeat(*slot, bytes)
            })
            .collect();
        for (slot, bytes) in &taken {
            self.view.refresh_slot(&self.config, *slot, bytes, now);
            self.proposal.cancel_admission_to(*slot);
        }
        !taken.is_empty() && !mutant!(StaleSlotReadCounts)
    }

    /// How long a member delays a proposal for each member that ranks before it.
    pub(crate) fn delay_per_rank(&self) -> Span {
        self.times().heartbeat().part(2, 1)
    }
}
