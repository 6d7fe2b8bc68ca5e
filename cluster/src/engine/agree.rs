//! Runs Disk Paxos on the next epoch through the register in this node's slot.
//!
//! A new member also *signs* its register: it writes its nonce and descriptor there before it gets a lease. Peers can
//! therefore fence every node that has signed, and know that an unsigned one never started.

use super::io::{ExpelReason, IoFailed, Piece, Token};
use super::{Engine, Phase};
use crate::area::register::Record;
use crate::epoch::Epoch;
use crate::id::{SlotNo, Span, Tick};
use crate::paxos::{Proposer, Register, Step};

#[derive(Debug)]
enum Doing {
    Nothing,
    /// Reads this node's own register, whose Paxos state a previous owner of the slot may have left.
    Loading {
        token: Token,
    },
    Writing {
        token: Token,
        record: Box<Record>,
    },
    Reading {
        token: Token,
    },
}

/// The state of this node's register, with at most one request in flight. A failed write ends the incarnation: it may
/// still reach the disk, so no other write may follow it.
#[derive(Debug)]
pub(super) struct Lane {
    doing: Doing,
    slot: Option<SlotNo>,
    /// The register as stored on the disk; `None` until it has been read.
    mine: Option<Record>,
    proposer: Option<Proposer<Epoch>>,
    /// The chosen epoch, while it is being written to the register as decided.
    publishing: Option<Epoch>,
    /// This incarnation has read its own heartbeat back, so peers can read its descriptor.
    is_seen: bool,
    /// When this incarnation first wrote the register.
    signed_at: Option<Tick>,
    broken: bool,
    wait_until: Tick,
    /// The highest ballot seen in other registers.
    above: u64,
    /// Until then a bootstrapping node may write its register, although it is no member.
    found_until: Option<Tick>,
}

impl Lane {
    pub(super) fn new(now: Tick) -> Self {
        Self {
            doing: Doing::Nothing,
            slot: None,
            mine: None,
            proposer: None,
            publishing: None,
            is_seen: false,
            signed_at: None,
            broken: false,
            wait_until: now,
            above: 0,
            found_until: None,
        }
    }

    pub(super) fn reset(&mut self) {
        *self = Self::new(self.wait_until);
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.doing, Doing::Nothing)
    }

    pub(super) fn is_waiting_for(&self, answer: Token) -> bool {
        match &self.doing {
            Doing::Nothing => false,
            Doing::Loading { token } | Doing::Writing { token, .. } | Doing::Reading { token } => *token == answer,
        }
    }

    /// Whether a register write of this incarnation has failed, or the register is corrupt.
    pub(super) const fn is_broken(&self) -> bool {
        self.broken
    }

    /// Whether this incarnation has never written the register and has no request in flight.
    pub(super) fn is_untouched(&self) -> bool {
        self.is_idle() && self.signed_at.is_none() && !self.broken
    }

    /// Whether this incarnation had signed the register by `tick`.
    pub(super) fn is_signed_before(&self, tick: Tick) -> bool {
        self.signed_at.is_some_and(|at| at <= tick)
    }

    /// Stops proposing. A request in flight still completes.
    pub(super) fn abandon(&mut self) {
        self.proposer = None;
        self.found_until = None;
    }

    /// Allows signing once the heartbeat is on the disk. Without the heartbeat, no peer could fence this node.
    pub(super) const fn may_sign(&mut self) {
        self.is_seen = true;
    }

    pub(super) fn take_slot(&mut self, slot: SlotNo) {
        if self.slot != Some(slot) {
            (self.slot, self.mine, self.signed_at, self.is_seen) = (Some(slot), None, None, false);
        }
    }

    pub(super) fn may_found_until(&mut self, until: Tick) {
        self.found_until = Some(until);
    }

    pub(super) fn deadline(&self) -> Option<Tick> {
        (self.is_idle() && self.proposer.is_none()).then_some(self.wait_until).filter(|at| *at > Tick(0))
    }
}

impl Engine {
    /// Whether this node may submit a write of its register now. Before its first lease, a member has to sign.
    fn may_vote(&self, now: Tick) -> bool {
        match self.phase {
            Phase::Member { .. } if self.is_joined => !self.frozen && now < self.lease_until,
            Phase::Member { .. } => true,
            Phase::Founding { .. } => self.agree.found_until.is_some_and(|until| now < until),
            _ => false,
        }
    }

    /// Starts the next register request: reads the register, signs it, or begins a ballot, in that order.
    pub(super) fn propose_if_due(&mut self, now: Tick) {
        if !self.agree.is_idle() || self.agree.broken || now < self.agree.wait_until || !self.may_vote(now) {
            self.agree.wait_until = if now < self.agree.wait_until { self.agree.wait_until } else { Tick(0) };
            return;
        }
        self.agree.wait_until = Tick(0);
        let Some(slot) = self.agree.slot else { return };
        if self.agree.mine.is_none() {
            if mutant!(RegisterNotRead) {
                self.agree.mine = Some(Record::empty());
                return;
            }
            let token = self.ask_read(vec![Piece::Slot(slot)]);
            self.agree.doing = Doing::Loading { token };
            return;
        }
        // Peers read the register's descriptor if the heartbeat is torn, so it must not promise a removed watchdog.
        let is_outdated = self.agree.mine.as_ref().is_some_and(|it| it.person.watchdog != self.config.person.watchdog)
            && !mutant!(RemovedWatchdogAnnounced);
        if (self.agree.signed_at.is_none() || is_outdated) && matches!(self.phase, Phase::Member { .. }) {
            if !self.agree.is_seen || mutant!(NotSigned) {
                return;
            }
            let Some(mine) = &self.agree.mine else { return };
            let (paxos, decided) = (mine.paxos.clone(), self.epoch.clone());
            return self.write_register(paxos, decided, now);
        }
        let value = match self.phase {
            Phase::Founding { node, .. } => self.founding_epoch(node),
            Phase::Member { .. } if !self.frozen => self.desired_now(now),
            _ => None,
        };
        let (Some(value), Some(mine)) = (value, &self.agree.mine) else { return };
        if let Some((proposer, step)) =
            Proposer::begin(slot.0, value.number, mine.paxos.clone(), self.agree.above, value)
        {
            self.agree.proposer = Some(proposer);
            self.follow(step, now);
        }
    }

    fn follow(&mut self, step: Step<Epoch>, now: Tick) {
        match step {
            Step::Write(register) => self.write_register(register, self.epoch.clone(), now),
            Step::Read => {
                let pieces = self.config.layout.all_slots().map(Piece::Slot).collect();
                let token = self.ask_read(pieces);
                self.agree.doing = Doing::Reading { token };
            }
            Step::Contended | Step::Behind => self.back_off(now),
            Step::Chosen(epoch) => {
                self.agree.proposer = None;
                let Some(mine) = &self.agree.mine else { return };
                let paxos = mine.paxos.clone();
                self.agree.publishing = Some(epoch.clone());
                self.write_register(paxos, epoch, now);
            }
        }
    }

    fn back_off(&mut self, now: Tick) {
        self.agree.proposer = None;
        self.agree.publishing = None;
        let beat = self.times().beat();
        let wait = self.random_span(beat.part(1, 10), beat);
        self.agree.wait_until = now.after(wait);
    }

    fn write_register(&mut self, paxos: Register<Epoch>, decided: Epoch, now: Tick) {
        let (Some(mine), Some(slot)) = (&self.agree.mine, self.agree.slot) else { return };
        let Some(sequence) = mine.sequence.checked_add(1) else { return self.back_off(now) };
        if !self.may_vote(now) {
            return self.back_off(now);
        }
        let record = Record { sequence, nonce: self.nonce, person: self.config.person.clone(), paxos, decided };
        let copy = if mutant!(OneCopyOfTheRegister) { 0 } else { record.copy() };
        let place = self.config.layout.register(slot, copy);
        let token = self.ask_write(place, record.encode(&self.config.seal, place));
        self.agree.doing = Doing::Writing { token, record: Box::new(record) };
    }

    pub(super) fn register_written(&mut self, result: Result<(), IoFailed>, now: Tick) {
        let Doing::Writing { record, .. } = std::mem::replace(&mut self.agree.doing, Doing::Nothing) else { return };
        if result.is_err() {
            if mutant!(FailedRegisterWrittenAgain) {
                return self.back_off(now);
            }
            self.agree.broken = true;
            self.beat.doubt_disk();
            self.agree.abandon();
            self.agree.publishing = None;
            return self.expel(ExpelReason::RegisterFailed);
        }
        self.agree.mine = Some(*record);
        if self.agree.signed_at.is_none() {
            self.agree.signed_at = Some(now);
            self.beat.hurry(now);
        }
        if let Some(epoch) = self.agree.publishing.take() {
            self.adopt(&epoch, now);
            self.record_epoch(true);
            self.tell_all_to_look();
        } else if let Some(proposer) = &mut self.agree.proposer {
            let step = proposer.written();
            self.follow(step, now);
        }
    }

    pub(super) fn registers_read(&mut self, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        let doing = std::mem::replace(&mut self.agree.doing, Doing::Nothing);
        let Ok(bytes) = result else { return self.back_off(now) };
        match doing {
            Doing::Loading { .. } => self.loaded(bytes.first(), now),
            Doing::Reading { .. } => self.judge(&bytes, now),
            Doing::Nothing | Doing::Writing { .. } => {}
        }
    }

    fn loaded(&mut self, bytes: Option<&Vec<u8>>, now: Tick) {
        let (Some(slot), Some(bytes)) = (self.agree.slot, bytes) else { return };
        match Record::of_slot(&self.config.seal, self.config.layout.slot(slot), bytes) {
            Ok(record) => {
                let decided = record.decided.clone();
                self.agree.mine = Some(record);
                self.adopt(&decided, now);
            }
            // The value that a previous owner accepted is unreadable, so no node may vote with this register again.
            Err(_) => {
                self.agree.broken = true;
                self.expel(ExpelReason::RegisterFailed);
            }
        }
    }

    /// Passes the registers of all slots, which were just read, to the proposer.
    fn judge(&mut self, bytes: &[Vec<u8>], now: Tick) {
        if self.gives_away_what_is_taken(bytes, now) {
            return self.back_off(now);
        }
        let mut others = Vec::new();
        for (slot, bytes) in self.config.layout.all_slots().zip(bytes) {
            if Some(slot) == self.agree.slot {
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
            return self.adopt(&latest, now);
        }
        let Some(proposer) = &mut self.agree.proposer else { return };
        let instance = proposer.instance();
        let promised =
            others.iter().filter(|record| record.paxos.instance == instance).map(|record| record.paxos.promised);
        self.agree.above = promised.max().unwrap_or(0);
        let step = proposer.read(others.iter().map(|record| &record.paxos));
        self.follow(step, now);
    }

    /// Whether a slot that the proposal assigns to a joining node has a new heartbeat since this node last read it. If
    /// so, cancels that admission. The last read may be old: a machine that was paused with its clock sees no time
    /// pass, while other nodes may have bootstrapped the cluster again.
    fn gives_away_what_is_taken(&mut self, bytes: &[Vec<u8>], now: Tick) -> bool {
        let Some(wanted) = self.agree.proposer.as_ref().and_then(Proposer::wanted) else { return false };
        let newcomers = wanted.members.iter().filter(|node| node.nonce != self.nonce && !self.epoch.has(**node));
        let slots = self.config.layout.all_slots().zip(bytes);
        let taken: Vec<(SlotNo, &Vec<u8>)> = slots
            .filter(|(slot, bytes)| newcomers.clone().any(|node| node.slot == *slot) && self.view.is_news(*slot, bytes))
            .collect();
        for (slot, bytes) in &taken {
            self.view.look_at(&self.config, *slot, bytes, now);
            self.desire.forget_claimants_of(*slot);
        }
        !taken.is_empty() && !mutant!(OldLookCounts)
    }

    /// How long a member delays a proposal for each member that ranks before it.
    pub(super) fn turn(&self) -> Span {
        self.times().beat().part(2, 1)
    }
}
