//! The membership of one node, as a state machine without I/O.
//!
//! ```text
//!  Registering ──▶ Claiming ──▶ Member ──▶ Finishing ──▶ Gone
//!       ▲           │    ▲        │  ▲
//!       │           ▼    │        │  │ thaw
//!       │          Founding ──────┘  └── (frozen)
//!       └──────────────────────── Expelled
//! ```
//! [`io`] lists everything that goes in and out. Two lanes go to the disk, each with one request at a time, which is never
//! given up: `beat` (write own beat or claim, then read everybody's) and `agree` (own register). `view` is what was
//! read; `desire` computes from it what the next epoch should be; `proof` sees that victims are gone, `fence` makes sure
//! of it; `past` is what this node knows to be over. `network` is about who hears whom, [`stall`] about
//! how long a silent node is tolerated. `recorder` keeps a record of it for
//! people, and [`standing`] tells them how things are. [`steady`] shortens the reads while nothing happens.
//! `continuity` notices a disk that was rolled back, and `partition` decides which members survive a network failure.

mod agree;
mod beat;
mod continuity;
mod desire;
mod fence;
pub mod io;
mod join;
mod network;
#[doc(hidden)]
pub mod notice;
#[doc(hidden)]
pub mod partition;
mod past;
mod proof;
mod recorder;
pub mod resume;
pub mod stall;
pub mod standing;
pub mod steady;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use io::{Config, ExpelReason, Input, IoFailed, Output, Piece, Token};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use view::View;

use crate::area::beat::Condition;
use crate::area::person::Person;
use crate::epoch::Epoch;
use crate::id::{NodeId, Nonce, Span, Tick};
use crate::times::{Lease, Times};

/// What the node is.
#[derive(Debug, Clone, PartialEq)]
enum Phase {
    /// Waits until its nonce is registered with the disk.
    Registering,
    /// Wants to join. `sector`: where its claim stands.
    Claiming { sector: Option<u16> },
    /// Found nobody alive, and proposes itself.
    Founding { node: NodeId, hold: Hold },
    /// Was founding when somebody else turned up; gives its slot back.
    Retreating { node: NodeId },
    /// A member.
    Member { node: NodeId },
    /// Writes its last beat. `clean`: nobody has to recover anything.
    Finishing { node: NodeId, clean: bool },
    /// Not a member any more; waits until nothing is on its way. `is_drained`: nothing of the filesystem is.
    Expelled { node: NodeId, is_drained: bool },
    /// Done.
    Gone,
}

/// How far a founder is with its slot. Another one may have found the same slot free; two that write one register would both be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hold {
    /// It was free when everything was read, from this tick on. The beat that takes it is on its way.
    Taking { read_began: Tick },
    /// The beat has landed. Whoever had found the slot free before has written there by then, or knows that it comes late.
    Settling { until: Tick },
    /// The beat still stood there: nobody else will write there.
    Held,
}

/// The engine. One for each mount.
#[derive(Debug)]
pub struct Engine {
    config: Config,
    random: SplitMix64,
    phase: Phase,
    nonce: Nonce,
    view: View,
    /// The last epoch known to be decided.
    epoch: Epoch,
    /// Since when.
    epoch_since: Tick,
    /// Since when each member is one, as far as this node saw.
    member_since: BTreeMap<NodeId, Tick>,
    beat: beat::Lane,
    agree: agree::Lane,
    fences: fence::Fences,
    /// Whom it heard, and when last.
    heard: BTreeMap<Nonce, Tick>,
    /// Who has answered it, and when last: they hear it, too.
    answered: BTreeMap<Nonce, Tick>,
    keepalive_at: Tick,
    /// The gate may be open up to here, less a guard.
    lease_until: Tick,
    /// The watchdog may be petted up to here.
    pet_until: Tick,
    /// No lease now: not yet, or not any more.
    frozen: bool,
    /// [`Output::Joined`] was said.
    is_joined: bool,
    /// Wants to leave, cleanly or not, and since when.
    leaving: Option<(bool, Tick)>,
    /// In this epoch nothing is lost with it.
    has_handed_over: bool,
    past: past::Past,
    evidence: proof::Evidence,
    /// Where its claim stands that is still to be withdrawn.
    claimed: Option<u16>,
    /// Journals that this node is to recover.
    recovering: BTreeSet<NodeId>,
    /// And those it has.
    recovered: BTreeSet<NodeId>,
    lease_wanted: Option<Lease>,
    blocked: Vec<(NodeId, String)>,
    full: Option<io::Full>,
    /// [`Output::Occupied`] or [`Output::OtherVersion`] was said.
    is_occupied: bool,
    desire: desire::Clock,
    partition: partition::Partition,
    condition: Condition,
    recorder: recorder::Recorder,
    stall: stall::Stall,
    resume: resume::Resume,
    steady: steady::Steady,
    continuity: continuity::Continuity,
    token_next: u64,
    out: VecDeque<Output>,
}

impl Engine {
    /// A node that wants to join.
    #[must_use]
    pub fn new(config: Config, now: Tick) -> Self {
        let mut engine = Self {
            random: SplitMix64::seed_from_u64(config.seed),
            phase: Phase::Registering,
            nonce: Nonce(0),
            view: View::default(),
            epoch: Epoch::none(config.lease),
            epoch_since: now,
            member_since: BTreeMap::new(),
            beat: beat::Lane::new(now),
            agree: agree::Lane::new(now),
            fences: fence::Fences::default(),
            heard: BTreeMap::new(),
            answered: BTreeMap::new(),
            keepalive_at: now,
            lease_until: now,
            pet_until: now,
            frozen: true,
            is_joined: false,
            leaving: None,
            has_handed_over: false,
            past: past::Past::default(),
            evidence: proof::Evidence::default(),
            claimed: None,
            recovering: BTreeSet::new(),
            recovered: BTreeSet::new(),
            lease_wanted: None,
            blocked: Vec::new(),
            full: None,
            is_occupied: false,
            desire: desire::Clock::default(),
            partition: partition::Partition::default(),
            condition: Condition::default(),
            recorder: recorder::Recorder::default(),
            stall: stall::Stall::default(),
            resume: resume::Resume::None,
            steady: steady::Steady::default(),
            continuity: continuity::Continuity::default(),
            token_next: 0,
            out: VecDeque::new(),
            config,
        };
        engine.evidence.see_boot(engine.config.person.host.boot, now);
        engine.begin_generation();
        engine
    }

    /// Something has happened. Never blocks, never reads a clock: `now` is the caller's, and does not go back.
    pub fn handle(&mut self, input: Input, now: Tick) {
        if self.is_disk_outdated() {
            return;
        }
        self.recorder.now = now;
        // First of all: what follows may renew the lease, and nobody may take it for one that never ended.
        if now >= self.lease_until {
            self.close_gate();
        }
        match input {
            Input::DeadlinePassed => {}
            Input::Equipped { fences, watchdog, has_agent } => {
                // Later it would not be what others have read.
                if self.phase == Phase::Registering {
                    (self.config.person.fences, self.config.person.watchdog) = (fences, watchdog);
                    self.config.has_agent = has_agent;
                }
            }
            Input::Registered => {
                if self.phase == Phase::Registering {
                    self.phase = Phase::Claiming { sector: None };
                    self.beat.hurry(now);
                }
            }
            Input::Written { token, result } => self.written(token, result, now),
            Input::Read { token, result } => self.read(token, result, now),
            Input::Received { from, message } => self.received(from, message, now),
            Input::Leave { clean } => {
                self.end_resume();
                self.leaving.get_or_insert((clean || mutant!(DirtyLeaveTakenForClean), now));
                self.beat.hurry(now);
            }
            Input::HandedOver { epoch } => self.has_handed_over |= epoch == self.epoch.number,
            Input::Drained => self.drained(),
            Input::Fenced { victim, rung, proven } => self.fenced(victim, rung, proven, now),
            Input::Gone { node } => self.past.gone(node, now),
            Input::Exited { node, in_doubt } => {
                self.past.exited(node, in_doubt, now);
                self.disturb(now);
                self.beat.hurry(now);
            }
            Input::Recovered { victim } => {
                if self.recovering.contains(&victim) {
                    self.recovered.insert(victim);
                    self.record_recovered(victim);
                }
            }
            Input::ConfirmDead { slot, generation } => self.confirm_dead(slot, generation, now),
            Input::SetLease(lease) => self.lease_wanted = Some(lease),
        }
        self.go_on(now);
    }

    /// The next thing to do. To be called until there is none after every [`Engine::handle`].
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When to say [`Input::DeadlinePassed`]; changes only by [`Engine::handle`].
    #[must_use]
    pub fn next_deadline(&self) -> Option<Tick> {
        if matches!(self.phase, Phase::Gone) {
            return None;
        }
        let mut deadline = self.keepalive_at;
        let mut sooner = |at: Option<Tick>| deadline = at.map_or(deadline, |at| at.min(deadline));
        sooner(self.beat.deadline().filter(|_| self.beats()));
        sooner(self.agree.deadline());
        sooner((!self.frozen).then_some(self.lease_until));
        sooner(self.leaving.map(|(_, since)| since.after(self.times().answer())));
        Some(deadline)
    }

    /// The member that this node is, if it is one.
    #[must_use]
    pub fn member(&self) -> Option<NodeId> {
        match self.phase {
            Phase::Member { node } => Some(node),
            _ => None,
        }
    }

    /// Whether it has a lease.
    #[must_use]
    pub const fn has_lease(&self) -> bool {
        !self.frozen
    }

    /// Whether [`Output::PetWatchdog`] may still be obeyed. A driver asks right before it does so: if it was stopped in between,
    /// the others do not count on a pet that comes so late.
    #[must_use]
    pub fn may_pet(&self, now: Tick) -> bool {
        !self.frozen && (now <= self.pet_until || mutant!(LatePet))
    }

    /// The last epoch that it knows.
    #[must_use]
    pub const fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// The name under which it is known on the network and to the disk at present.
    #[must_use]
    pub const fn nonce(&self) -> Nonce {
        self.nonce
    }

    /// What another node, member or not, was last read to say about itself.
    #[must_use]
    pub fn person(&self, nonce: Nonce) -> Option<&Person> {
        self.view.person(nonce)
    }

    /// In a word, for status and timelines.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match self.phase {
            Phase::Registering => "registering",
            Phase::Claiming { .. } => "claiming",
            Phase::Founding { .. } => "founding",
            Phase::Retreating { .. } => "retreating",
            Phase::Member { .. } if self.frozen => "frozen",
            Phase::Member { .. } => "member",
            Phase::Finishing { .. } => "finishing",
            Phase::Expelled { .. } => "expelled",
            Phase::Gone => "gone",
        }
    }

    fn times(&self) -> Times {
        self.epoch.lease.times()
    }

    /// What time, or the last input, has made due.
    fn go_on(&mut self, now: Tick) {
        if self.is_disk_outdated() {
            return;
        }
        self.go_on_resuming(now);
        self.leave_if_due(now);
        self.keep_alive(now);
        self.start_recoveries();
        self.go_on_fencing(now);
        self.propose_if_due(now);
        self.beat_if_due(now);
        self.record_if_due(now);
    }

    /// Forgets what belongs to one generation, and takes a new nonce.
    fn begin_generation(&mut self) {
        self.nonce = Nonce(self.random.next_u64().max(1));
        self.agree.reset();
        self.recorder.begin_generation();
        self.stall.begin_generation();
        self.fences = fence::Fences::default();
        self.partition = partition::Partition::default();
        self.recovering.clear();
        self.recovered.clear();
        (self.frozen, self.is_joined, self.is_occupied) = (true, false, false);
        self.claimed = None;
        self.phase = Phase::Registering;
        self.out.push_back(Output::Register { nonce: self.nonce });
    }

    fn expel(&mut self, reason: ExpelReason) {
        let (Phase::Member { node } | Phase::Founding { node, .. }) = self.phase else { return };
        self.frozen = true;
        self.resume_expelled();
        self.record_own("node_lost", &format!("lost its membership: {reason}"));
        self.phase = Phase::Expelled { node, is_drained: false };
        self.out.push_back(Output::Expelled { node, reason });
    }

    /// Nothing of this generation is on its way any more, as far as the filesystem is concerned.
    fn drained(&mut self) {
        self.end_resume();
        if let Phase::Expelled { is_drained, .. } = &mut self.phase {
            *is_drained = true;
        }
    }

    /// The generation is over as soon as the engine's own requests are answered, too.
    fn bury(&mut self) {
        let Phase::Expelled { node, is_drained: true } = self.phase else { return };
        if self.beat.is_idle() && self.agree.is_idle() {
            if self.agree.is_broken() {
                self.fail_resume();
            }
            if self.is_reserved(node) && !self.agree.is_broken() && !mutant!(PredecessorDeclaredDrained) {
                return self.begin_generation();
            }
            self.past.bury(node);
            // Only now: a write of the register may have failed after everything else was answered.
            if self.agree.is_broken() && !mutant!(DoubtForgotten) {
                self.past.doubt(node);
            }
            self.begin_generation();
        }
    }

    fn leave_if_due(&mut self, now: Tick) {
        self.bury();
        let Some((clean, since)) = self.leaving else { return };
        let late = now.since(since) >= self.times().answer();
        match self.phase {
            Phase::Member { node } => {
                // Somebody does not take what this node has to hand over. So the others take it for dead, which costs them a
                // look at its journal. Not while it writes to another one.
                let gives_up =
                    now.since(since) >= self.times().hand_over() && self.is_joined && self.recovering.is_empty();
                if !clean || gives_up {
                    self.close_gate();
                    self.phase = Phase::Finishing { node, clean: false };
                    self.beat.hurry(now);
                } else if late {
                    self.close_gate();
                    self.end(false);
                }
            }
            Phase::Finishing { clean, .. } if late => self.end(clean),
            Phase::Registering if self.past.has_no_lives() => self.end(true),
            Phase::Registering
            | Phase::Claiming { .. }
            | Phase::Expelled { .. }
            | Phase::Founding { .. }
            | Phase::Retreating { .. }
                if late =>
            {
                self.end(false);
            }
            _ => {}
        }
    }

    fn close_gate(&mut self) {
        if !self.frozen {
            self.frozen = true;
            self.record_gate_closed();
            self.out.push_back(Output::Frozen);
        }
    }

    fn end(&mut self, clean: bool) {
        if self.phase != Phase::Gone {
            self.phase = Phase::Gone;
            self.out.push_back(Output::Left { clean });
        }
    }

    /// Takes notice of a decided epoch.
    fn adopt(&mut self, epoch: &Epoch, now: Tick) {
        if epoch.number <= self.epoch.number {
            return;
        }
        let before = std::mem::replace(&mut self.epoch, epoch.clone());
        self.recorder.previous = Some(before.clone());
        self.epoch_since = now;
        self.disturb(now);
        self.has_handed_over = false;
        self.record_epoch(false);
        if self.is_joined || matches!(self.phase, Phase::Founding { .. }) {
            self.notice_epoch(&before);
        }
        self.agree.abandon();
        self.desire = desire::Clock::default();
        self.member_since.retain(|node, _| epoch.has(*node));
        for node in &epoch.members {
            self.member_since.entry(*node).or_insert(now);
        }
        let is_victim = |node: &NodeId| epoch.victims.iter().any(|victim| victim.node == *node);
        self.recovering.retain(is_victim);
        self.recovered.retain(is_victim);
        self.fences.retain(is_victim);
        self.past.settle(epoch);
        if self.lease_wanted == Some(epoch.lease) {
            self.lease_wanted = None;
        }
        match self.phase {
            Phase::Member { node } if !epoch.has(node) && !mutant!(EvictionIgnored) => {
                if self.leaving.is_some_and(|(clean, _)| clean) && !is_victim(&node) {
                    self.close_gate();
                    self.phase = Phase::Finishing { node, clean: true };
                    self.beat.hurry(now);
                } else {
                    self.evicted(node, &before, now);
                }
            }
            Phase::Member { .. } if self.is_joined => {
                self.out.push_back(Output::EpochChanged { epoch: epoch.clone() });
            }
            Phase::Founding { node, .. } if epoch.has(node) => self.take_office(node, now),
            // Somebody else has its slot, and it has done nothing there.
            Phase::Founding { node, .. } if !self.has_slot(node) && self.agree.is_untouched() => {
                let may_be_fenced = epoch.generation(node.slot) >= node.generation;
                if may_be_fenced && epoch.member_called(self.nonce).is_none() {
                    self.begin_generation();
                } else {
                    self.claim_again(now);
                }
            }
            // Taken for dead, and perhaps fenced: its slot is not its own any more.
            Phase::Founding { node, .. } if epoch.generation(node.slot) >= node.generation => {
                self.expel(ExpelReason::Evicted);
            }
            Phase::Founding { node, .. } => {
                self.phase = Phase::Retreating { node };
                self.beat.hurry(now);
            }
            Phase::Claiming { .. } => self.take_office_if_let_in(now),
            _ => {}
        }
        // What is known of them is a proof from the next look on.
        if self.unproven().next().is_some() {
            self.beat.hurry(now);
        }
    }

    fn take_office_if_let_in(&mut self, now: Tick) {
        if let Some(node) = self.epoch.member_called(self.nonce) {
            self.take_office(node, now);
        }
    }

    /// This node has nothing to do with the slot any more in which it wanted to found the cluster.
    fn claim_again(&mut self, now: Tick) {
        if self.agree.is_untouched() {
            self.agree.reset();
            self.phase = Phase::Claiming { sector: None };
            self.take_office_if_let_in(now);
        } else {
            // A name that stands in a register is never let in again.
            self.begin_generation();
        }
    }

    fn take_office(&mut self, node: NodeId, now: Tick) {
        self.agree.take_slot(node.slot);
        if let Phase::Claiming { sector: Some(sector) } = self.phase {
            self.claimed = Some(sector);
        }
        self.phase = Phase::Member { node };
        self.beat.hurry(now);
    }

    fn start_recoveries(&mut self) {
        let Phase::Member { node } = self.phase else { return };
        if !self.is_joined || self.frozen {
            return;
        }
        for victim in &self.epoch.victims {
            if victim.fenced.is_some_and(|(_, by)| by == node.slot) && self.recovering.insert(victim.node) {
                self.out.push_back(Output::Recover { victim: victim.node });
            }
        }
    }

    fn written(&mut self, token: Token, result: Result<(), IoFailed>, now: Tick) {
        if self.recorder.is_waiting_for(token) {
            self.recorder.written(result);
        } else if self.beat.is_waiting_for(token) {
            self.beat_written(result, now);
        } else if self.agree.is_waiting_for(token) {
            self.register_written(result, now);
        }
    }

    fn read(&mut self, token: Token, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        if self.recorder.is_waiting_for(token) {
            self.ring_read(result);
        } else if self.beat.is_waiting_for(token) {
            self.beat_read(result, now);
        } else if self.agree.is_waiting_for(token) {
            self.registers_read(result, now);
        }
    }

    fn ask_write(&mut self, place: u64, bytes: Vec<u8>) -> Token {
        let token = self.token();
        self.out.push_back(Output::Write { token, place, bytes });
        token
    }

    fn ask_read(&mut self, pieces: Vec<Piece>) -> Token {
        let token = self.token();
        self.out.push_back(Output::Read { token, pieces });
        token
    }

    fn token(&mut self) -> Token {
        self.token_next = self.token_next.wrapping_add(1);
        Token(self.token_next)
    }

    fn random_span(&mut self, least: Span, most: Span) -> Span {
        let width = most.0.saturating_sub(least.0).max(1);
        Span(least.0.saturating_add(self.random.next_u64() % width))
    }
}
