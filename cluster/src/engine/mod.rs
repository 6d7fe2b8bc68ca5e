//! The membership engine of one node: a state machine that joins the cluster, renews the lease, and evicts and fences
//! failed peers.
//!
//! It does no I/O. A driver passes it the inputs of [`io`] and performs its outputs. This file has the [`Engine`], its
//! phases, and the handling of a new epoch and of a leave. The other files add methods to `Engine`.
//!
//! ```text
//!  Registering ──▶ Joining ──▶ Member ──▶ Finishing ──▶ Left
//!       ▲           │    ▲      ▲  │
//!       │           ▼    │      │  │ membership lost
//!       │        Bootstrapping ─┘  ▼
//!       └────────────────────── Draining
//! ```
//! A member without a lease is *suspended*. Each pass through `Registering` begins a new *incarnation*.
//!
//! | Folder | File | Subject |
//! | --- | --- | --- |
//! | `heartbeat` | `write` | The disk heartbeat: write, read, renew the lease. Start here. |
//! | | `view` | The cluster area as last read, and how long each record has been unchanged |
//! | | `steady` | Shorter reads while the cluster is unchanged |
//! | | `continuity` | Detection of a disk that was rolled back |
//! | | `network` | Datagrams, and which peers are reachable |
//! | `membership` | `join` | Join requests, bootstrap and slot reuse |
//! | | `proposal` | The content of the next epoch: evictions, admissions, recoverers |
//! | | `paxos` | The vote on that epoch through this node's register |
//! | | `partition` | The members that survive a network failure |
//! | | `stall` | How long a stalled node is tolerated, and the deadline for its services |
//! | | `resume` | An evicted but unfenced node continues as a new incarnation |
//! | `fencing` | `actions` | Fencing methods that the driver performs |
//! | | `confirmations` | Fencing confirmations that follow from observation alone |
//! | | `incarnations` | Incarnations on this host that are known to have ended |
//! | `reports` | `recorder` | The event log on the disk |
//! | | `notice` | Events for the driver |
//! | | `status` | The state of each node, for status output |
//!
//! The heartbeat, the register and the event log each have at most one disk request in flight. The heartbeat and the
//! register never time theirs out.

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

/// The phase of this node's current incarnation.
#[derive(Debug, Clone, PartialEq)]
enum Phase {
    /// Waits until its nonce is registered with the disk.
    Registering,
    /// Waits to be admitted. `sector`: the index of its join request sector, once chosen.
    Claiming { sector: Option<u16> },
    /// Has found no live node, has taken a slot and proposes an epoch with itself as the only member.
    Founding { node: NodeId, hold: Hold },
    /// Has met a rival while bootstrapping, or is to leave, and frees its slot.
    Retreating { node: NodeId },
    /// Is a member, with or without a lease.
    Member { node: NodeId },
    /// Writes its final heartbeat. `clean`: no peer has to recover it.
    Finishing { node: NodeId, clean: bool },
    /// Has lost its membership and waits for its I/O in flight. `is_drained`: the filesystem has none left.
    Expelled { node: NodeId, is_drained: bool },
    /// Has left; the engine has stopped.
    Gone,
}

/// The progress of a bootstrapping node in acquiring its slot. A rival may have found the same slot free, and two nodes
/// that share a register could both have their epoch chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hold {
    /// The slot was free in the full read that began at `read_began`. The heartbeat that takes it is not written yet.
    Taking { read_began: Tick },
    /// The heartbeat is on the disk. By `until`, a rival that found the slot free has overwritten it, or knows that its
    /// own write was slow.
    Settling { until: Tick },
    /// The heartbeat was still there afterwards, so the slot belongs to this node.
    Held,
}

/// The membership engine. Each mount has one.
#[derive(Debug)]
pub struct Engine {
    config: Config,
    random: SplitMix64,
    phase: Phase,
    nonce: Nonce,
    view: View,
    /// The last epoch known to be decided.
    epoch: Epoch,
    /// When this node learned of it.
    epoch_since: Tick,
    /// When this node first saw each member in an epoch.
    member_since: BTreeMap<NodeId, Tick>,
    beat: beat::Lane,
    agree: agree::Lane,
    fences: fence::Fences,
    /// When the last datagram of each node arrived.
    heard: BTreeMap<Nonce, Tick>,
    /// When the last `Pong` of each node arrived, which shows that the link works in both directions.
    answered: BTreeMap<Nonce, Tick>,
    keepalive_at: Tick,
    /// The end of the lease. The lease gate closes a guard time earlier.
    lease_until: Tick,
    /// The watchdog may be petted until then.
    pet_until: Tick,
    /// This node has no lease: not yet, or not any more.
    frozen: bool,
    /// [`Output::Joined`] was reported for this incarnation.
    is_joined: bool,
    /// Set once this node is to leave: whether cleanly, and since when.
    leaving: Option<(bool, Tick)>,
    /// This leaving node has transferred its lock state in the current epoch.
    has_handed_over: bool,
    past: past::Past,
    evidence: proof::Evidence,
    /// The sector of this node's join request, while that still has to be withdrawn.
    claimed: Option<u16>,
    /// The victims for which this node has issued [`Output::Recover`].
    recovering: BTreeSet<NodeId>,
    /// Those of them whose recovery is complete.
    recovered: BTreeSet<NodeId>,
    lease_wanted: Option<Lease>,
    blocked: Vec<(NodeId, String)>,
    full: Option<io::Full>,
    /// [`Output::Occupied`] or [`Output::OtherVersion`] was reported for this incarnation.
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
    /// Creates the engine of a node that is about to join.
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

    /// Handles an input. It never blocks or reads a clock: `now` comes from the caller and must not decrease.
    pub fn handle(&mut self, input: Input, now: Tick) {
        if self.is_disk_outdated() {
            return;
        }
        self.recorder.now = now;
        // This comes first: the input may renew the lease, and the driver must learn that it had expired.
        if now >= self.lease_until {
            self.close_gate();
        }
        match input {
            Input::DeadlinePassed => {}
            Input::Equipped { fences, watchdog, has_agent } => {
                // A later change would differ from the descriptor that peers have read.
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

    /// The next output. After each [`Engine::handle`], call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When to report [`Input::DeadlinePassed`]. Only [`Engine::handle`] changes it.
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

    /// This node's incarnation, if it is a member.
    #[must_use]
    pub fn member(&self) -> Option<NodeId> {
        match self.phase {
            Phase::Member { node } => Some(node),
            _ => None,
        }
    }

    /// Whether this node has a lease.
    #[must_use]
    pub const fn has_lease(&self) -> bool {
        !self.frozen
    }

    /// Whether [`Output::PetWatchdog`] may still be performed. The driver asks immediately before it pets, because it
    /// may have been paused since that output, and peers do not allow for so late a pet.
    #[must_use]
    pub fn may_pet(&self, now: Tick) -> bool {
        !self.frozen && (now <= self.pet_until || mutant!(LatePet))
    }

    /// The last epoch that this node knows to be decided.
    #[must_use]
    pub const fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// The nonce of the current incarnation, which identifies this node on the network and to the disk.
    #[must_use]
    pub const fn nonce(&self) -> Nonce {
        self.nonce
    }

    /// The descriptor that a member or joining node has published, as last read.
    #[must_use]
    pub fn person(&self, nonce: Nonce) -> Option<&Person> {
        self.view.person(nonce)
    }

    /// The phase in one word, for status output and timelines.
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

    /// Does the work that the time or the last input has made due.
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

    /// Discards the state of the current incarnation and begins a new one with a new nonce.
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

    /// Notes that the filesystem of the ended incarnation has no I/O in flight any more.
    fn drained(&mut self) {
        self.end_resume();
        if let Phase::Expelled { is_drained, .. } = &mut self.phase {
            *is_drained = true;
        }
    }

    /// Begins a new incarnation once the filesystem has drained and the engine's own requests have completed too.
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
            // This is checked only here, because a register write may fail after the filesystem has drained.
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
                // A peer does not accept this node's lock state in time. This node then leaves uncleanly, and its peers
                // evict it and scan its journal. It must not do so while it writes to a victim's journal.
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

    /// Switches to a decided epoch, if it is newer than the current one, and changes the phase accordingly.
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
            // A rival has taken the slot, and this node has not written the register there.
            Phase::Founding { node, .. } if !self.has_slot(node) && self.agree.is_untouched() => {
                let may_be_fenced = epoch.generation(node.slot) >= node.generation;
                if may_be_fenced && epoch.member_called(self.nonce).is_none() {
                    self.begin_generation();
                } else {
                    self.claim_again(now);
                }
            }
            // The epoch has ended this generation of the slot, so this node may be fenced and has lost the slot.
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
        // A fencing confirmation requires a read that began after this epoch was known.
        if self.unproven().next().is_some() {
            self.beat.hurry(now);
        }
    }

    fn take_office_if_let_in(&mut self, now: Tick) {
        if let Some(node) = self.epoch.member_called(self.nonce) {
            self.take_office(node, now);
        }
    }

    /// Returns to joining after a bootstrap whose slot this node has lost or freed.
    fn claim_again(&mut self, now: Tick) {
        if self.agree.is_untouched() {
            self.agree.reset();
            self.phase = Phase::Claiming { sector: None };
            self.take_office_if_let_in(now);
        } else {
            // A nonce that appears in a register is never admitted again.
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
