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
//! | `heartbeat` | `disk` | The disk heartbeat: write, read, renew the lease. Start here. |
//! | | `view` | The cluster area as last read, and how long each record has been unchanged |
//! | | `steady` | Shorter reads while the cluster is unchanged |
//! | | `continuity` | Detection of a disk that was rolled back |
//! | | `network` | Datagrams, and which peers are reachable |
//! | `membership` | `join` | Join requests, bootstrap and slot reuse |
//! | | `proposal` | The content of the next epoch: evictions, admissions, recoverers |
//! | | `releases` | The refusal of nodes of unsupported releases |
//! | | `paxos` | The vote on that epoch through this node's register |
//! | | `partition` | The members that survive a network failure |
//! | | `settings` | The volume's `dead_after` and drain time |
//! | | `stall` | How long a stalled node is tolerated, and the deadline for its services |
//! | | `resume` | An evicted but unfenced node continues as a new incarnation |
//! | `fencing` | `actions` | Fencing methods that the driver performs |
//! | | `confirmations` | Fencing confirmations that follow from observation alone |
//! | | `incarnations` | Incarnations on this host that are known to have ended |
//! | | `power` | Early eviction of a node whose machine is off |
//! | | `stop_reports` | Confirmations from a node that has lost the disk but not the network |
//! | `reports` | `recorder` | The event log on the disk |
//! | | `notice` | Events for the driver |
//! | | `status` | The state of each node, for status output |
//!
//! The heartbeat, the register and the event log each have at most one disk request in flight. The heartbeat and the
//! register never time theirs out.

mod fencing;
mod heartbeat;
pub mod io;
mod membership;
mod reports;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use heartbeat::view::AreaView;
use io::{Config, Input, IoFailed, MembershipLossReason, Output, Piece, Token};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

pub use heartbeat::steady;
pub use membership::partition;
pub use membership::resume;
pub use membership::stall;
pub use reports::notice;
pub use reports::status;

use crate::area::descriptor::{Fences, NodeDescriptor};
use crate::area::heartbeat::TieBreakFlags;
use crate::area::tolerance::Settings;
use crate::epoch::Epoch;
use crate::id::{NodeId, Nonce, Span, Tick};
use crate::times::{Lease, Times};

/// The phase of this node's current incarnation.
#[derive(Debug, Clone, PartialEq)]
enum Phase {
    /// Waits until its nonce is registered with the disk.
    Registering,
    /// Waits to be admitted. `sector`: the index of its join request sector, once chosen.
    Joining { sector: Option<u16> },
    /// Has found no live node, has taken a slot and proposes an epoch with itself as the only member.
    Bootstrapping { node: NodeId, acquisition: SlotAcquisition },
    /// Has met a rival while bootstrapping, or is to leave, and frees its slot.
    AbortingBootstrap { node: NodeId },
    /// Is a member, with or without a lease.
    Member { node: NodeId },
    /// Writes its final heartbeat. `clean`: no peer has to recover it.
    Finishing { node: NodeId, clean: bool },
    /// Has lost its membership and waits for its I/O in flight. `is_drained`: the filesystem has none left.
    Draining { node: NodeId, is_drained: bool },
    /// Has left; the engine has stopped.
    Left,
}

/// The progress of a bootstrapping node in acquiring its slot. A rival may have found the same slot free, and two nodes
/// that share a register could both have their epoch chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotAcquisition {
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
    view: AreaView,
    /// The last epoch known to be decided.
    epoch: Epoch,
    /// When this node learned of it.
    epoch_since: Tick,
    /// When this node first saw each member in an epoch.
    member_since: BTreeMap<NodeId, Tick>,
    heartbeat: heartbeat::disk::HeartbeatState,
    paxos: membership::paxos::PaxosState,
    fencing: fencing::actions::FencingState,
    /// When the last datagram of each node arrived.
    received_at: BTreeMap<Nonce, Tick>,
    /// When the last `Pong` of each node arrived, which shows that the link works in both directions.
    replied_at: BTreeMap<Nonce, Tick>,
    keepalive_at: Tick,
    /// The end of the lease. The lease gate closes a guard time earlier.
    lease_until: Tick,
    /// The watchdog may be petted until then.
    pet_until: Tick,
    /// This node has no lease: not yet, or not any more.
    is_suspended: bool,
    /// [`Output::Joined`] was reported for this incarnation.
    is_joined: bool,
    /// Set once this node is to leave: whether cleanly, and since when.
    leaving: Option<(bool, Tick)>,
    /// This leaving node has transferred its lock state in the current epoch.
    has_transferred_locks: bool,
    incarnations: fencing::incarnations::EndedIncarnations,
    evidence: fencing::confirmations::Evidence,
    machines: fencing::power::Machines,
    stop_reports: fencing::stop_reports::StopReports,
    /// The sector of this node's join request, while that still has to be withdrawn.
    request_to_withdraw: Option<u16>,
    /// The victims for which this node has issued [`Output::Recover`].
    recovering: BTreeSet<NodeId>,
    /// Those of them whose recovery is complete.
    recovered: BTreeSet<NodeId>,
    requested_lease: Option<Lease>,
    blocked: Vec<(NodeId, String)>,
    full: Option<io::Full>,
    /// A conflict with the members, such as [`Output::Occupied`], was reported for this incarnation.
    has_reported_conflict: bool,
    applicants: membership::releases::Applicants,
    proposal: membership::proposal::ProposalState,
    partition: partition::Partition,
    tie_break: TieBreakFlags,
    recorder: reports::recorder::EventRecorder,
    settings: Settings,
    stall: stall::StallState,
    resume: resume::Resume,
    steady: steady::Steady,
    continuity: heartbeat::continuity::Continuity,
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
            view: AreaView::default(),
            epoch: Epoch::none(config.lease),
            epoch_since: now,
            member_since: BTreeMap::new(),
            heartbeat: heartbeat::disk::HeartbeatState::new(now),
            paxos: membership::paxos::PaxosState::new(now),
            fencing: fencing::actions::FencingState::default(),
            received_at: BTreeMap::new(),
            replied_at: BTreeMap::new(),
            keepalive_at: now,
            lease_until: now,
            pet_until: now,
            is_suspended: true,
            is_joined: false,
            leaving: None,
            has_transferred_locks: false,
            incarnations: fencing::incarnations::EndedIncarnations::default(),
            evidence: fencing::confirmations::Evidence::default(),
            machines: fencing::power::Machines::default(),
            stop_reports: fencing::stop_reports::StopReports::default(),
            request_to_withdraw: None,
            recovering: BTreeSet::new(),
            recovered: BTreeSet::new(),
            requested_lease: None,
            blocked: Vec::new(),
            full: None,
            has_reported_conflict: false,
            applicants: membership::releases::Applicants::default(),
            proposal: membership::proposal::ProposalState::default(),
            partition: partition::Partition::default(),
            tie_break: TieBreakFlags::default(),
            recorder: reports::recorder::EventRecorder::default(),
            settings: Settings::default(),
            stall: stall::StallState::default(),
            resume: resume::Resume::None,
            steady: steady::Steady::default(),
            continuity: heartbeat::continuity::Continuity::default(),
            token_next: 0,
            out: VecDeque::new(),
            config,
        };
        engine.evidence.note_boot(engine.config.descriptor.host.boot, now);
        engine.begin_incarnation();
        engine
    }

    /// Handles an input. It never blocks or reads a clock: `now` comes from the caller and must not decrease.
    pub fn handle(&mut self, input: Input, now: Tick) {
        if self.has_abandoned_disk() {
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
                    self.config.descriptor.fences = fences;
                    self.config.descriptor.watchdog = watchdog;
                    self.config.has_agent = has_agent;
                }
            }
            Input::Registered => {
                if self.phase == Phase::Registering {
                    self.phase = Phase::Joining { sector: None };
                    self.heartbeat.schedule_by(now);
                }
            }
            Input::Written { token, result } => self.handle_write_result(token, result, now),
            Input::Read { token, result } => self.handle_read_result(token, result, now),
            Input::Received { from, message } => self.handle_datagram(from, message, now),
            Input::Leave { clean } => {
                self.end_resume();
                self.leaving.get_or_insert((clean || mutant!(UncleanLeaveCountsAsClean), now));
                self.heartbeat.schedule_by(now);
            }
            Input::LocksTransferred { epoch } => self.has_transferred_locks |= epoch == self.epoch.number,
            Input::Drained => self.handle_drained(),
            Input::Fenced { victim, method, is_confirmed: succeeded } => {
                self.handle_fence_result(victim, method, succeeded, now)
            }
            Input::Power { node, state } => self.handle_power_state(node, state, now),
            Input::AgentChanged => self.machines.forget_replies(),
            Input::Resign => self.resign(now),
            Input::Gone { node } => self.incarnations.record_queried_exit(node, now),
            Input::Exited { node, in_doubt } => {
                self.incarnations.record_exit(node, in_doubt, now);
                self.interrupt_steady_reads(now);
                self.heartbeat.schedule_by(now);
            }
            Input::Recovered { victim } => {
                if self.recovering.contains(&victim) {
                    self.recovered.insert(victim);
                    self.record_recovered(victim);
                }
            }
            Input::ConfirmDead { slot, generation } => self.confirm_dead(slot, generation, now),
            Input::SetLease(lease) => self.requested_lease = Some(lease),
            Input::SetDeadAfter(dead_after) => self.set_dead_after(dead_after, now),
            Input::SetDrain(drain) => self.set_drain(drain, now),
            Input::RunsServices(runs) => self.set_runs_services(runs, now),
            Input::HasLink(has_link) => self.tie_break.lacks_link = !has_link,
            Input::Unmounting => self.tie_break.is_unmounting = true,
            Input::Resume => self.begin_resume(now),
            Input::Reclaimed(true) => self.handle_reclaimed(now),
            Input::Reclaimed(false) => self.fail_resume(),
            Input::Probed { from, probe } => self.probe_received(from, probe, now),
            Input::FencingChanged { has_agent, trusts_silence, watchdog } => {
                self.announce(Fences::AGENT, has_agent);
                self.config.descriptor.watchdog = watchdog;
                self.config.has_agent = has_agent;
                self.config.trusts_silence = trusts_silence;
            }
        }
        self.advance(now);
    }

    /// The next output. After each [`Engine::handle`], call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When to report [`Input::DeadlinePassed`]. Only [`Engine::handle`] changes it.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Tick> {
        if matches!(self.phase, Phase::Left) {
            return None;
        }
        let mut deadline = self.keepalive_at;
        let mut sooner = |at: Option<Tick>| deadline = at.map_or(deadline, |at| at.min(deadline));
        sooner(self.heartbeat.deadline().filter(|_| self.has_heartbeats()));
        sooner(self.paxos.deadline());
        sooner((!self.is_suspended).then_some(self.lease_until));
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
        !self.is_suspended
    }

    /// Whether [`Output::PetWatchdog`] may still be performed. The driver asks immediately before it pets, because it
    /// may have been paused since that output, and peers do not allow for so late a pet.
    #[must_use]
    pub fn may_pet(&self, now: Tick) -> bool {
        !self.is_suspended && (now <= self.pet_until || mutant!(LatePet))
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
    pub fn descriptor(&self, nonce: Nonce) -> Option<&NodeDescriptor> {
        self.view.descriptor(nonce)
    }

    /// The phase in one word, for status output and timelines.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match self.phase {
            Phase::Registering => "registering",
            Phase::Joining { .. } => "claiming",
            Phase::Bootstrapping { .. } => "founding",
            Phase::AbortingBootstrap { .. } => "retreating",
            Phase::Member { .. } if self.is_suspended => "frozen",
            Phase::Member { .. } => "member",
            Phase::Finishing { .. } => "finishing",
            Phase::Draining { .. } => "expelled",
            Phase::Left => "gone",
        }
    }

    fn times(&self) -> Times {
        self.epoch.lease.times()
    }

    /// Does the work that the time or the last input has made due.
    fn advance(&mut self, now: Tick) {
        if self.has_abandoned_disk() {
            return;
        }
        self.advance_resume(now);
        self.leave_if_due(now);
        self.keep_alive(now);
        self.start_recoveries();
        self.advance_fencing(now);
        self.propose_if_due(now);
        self.heartbeat_if_due(now);
        self.record_if_due(now);
    }

    /// Discards the state of the current incarnation and begins a new one with a new nonce.
    fn begin_incarnation(&mut self) {
        self.nonce = Nonce(self.random.next_u64().max(1));
        self.paxos.reset();
        self.recorder.begin_incarnation();
        self.stall.begin_incarnation();
        self.fencing = fencing::actions::FencingState::default();
        self.machines = fencing::power::Machines::default();
        self.stop_reports = fencing::stop_reports::StopReports::default();
        self.partition = partition::Partition::default();
        self.recovering.clear();
        self.recovered.clear();
        self.is_suspended = true;
        self.is_joined = false;
        self.has_reported_conflict = false;
        self.request_to_withdraw = None;
        self.phase = Phase::Registering;
        self.out.push_back(Output::Register { nonce: self.nonce });
    }

    fn lose_membership(&mut self, reason: MembershipLossReason) {
        let (Phase::Member { node } | Phase::Bootstrapping { node, .. }) = self.phase else { return };
        self.is_suspended = true;
        self.mark_resume_failed();
        self.record_own("node_lost", &format!("lost its membership: {reason}"));
        self.phase = Phase::Draining { node, is_drained: false };
        self.out.push_back(Output::Evicted { node, reason });
    }

    /// Notes that the filesystem of the ended incarnation has no I/O in flight any more.
    fn handle_drained(&mut self) {
        self.end_resume();
        if let Phase::Draining { is_drained, .. } = &mut self.phase {
            *is_drained = true;
        }
    }

    /// Begins a new incarnation once the filesystem has drained and the engine's own requests have completed too.
    fn finish_draining(&mut self) {
        let Phase::Draining { node, is_drained: true } = self.phase else { return };
        if self.heartbeat.is_idle() && self.paxos.is_idle() {
            if self.paxos.has_failed() {
                self.fail_resume();
            }
            if self.is_reserved_for_resume(node) && !self.paxos.has_failed() && !mutant!(PredecessorDeclaredDrained) {
                return self.begin_incarnation();
            }
            self.incarnations.record_drained(node);
            // This is checked only here, because a register write may fail after the filesystem has drained.
            if self.paxos.has_failed() && !mutant!(FailedRegisterWriteNotReported) {
                self.incarnations.mark_in_doubt(node);
            }
            self.begin_incarnation();
        }
    }

    fn leave_if_due(&mut self, now: Tick) {
        self.finish_draining();
        let Some((clean, since)) = self.leaving else { return };
        let late = now.since(since) >= self.times().answer();
        match self.phase {
            Phase::Member { node } => {
                // A peer does not accept this node's lock state in time. This node then leaves uncleanly, and its peers
                // evict it and scan its journal. It must not do so while it writes to a victim's journal.
                let gives_up =
                    now.since(since) >= self.times().transfer_limit() && self.is_joined && self.recovering.is_empty();
                if !clean || gives_up {
                    self.close_gate();
                    self.phase = Phase::Finishing { node, clean: false };
                    self.heartbeat.schedule_by(now);
                } else if late {
                    self.close_gate();
                    self.terminate(false);
                }
            }
            Phase::Finishing { clean, .. } if late => self.terminate(clean),
            Phase::Registering if self.incarnations.has_no_own_incarnations() => self.terminate(true),
            Phase::Registering
            | Phase::Joining { .. }
            | Phase::Draining { .. }
            | Phase::Bootstrapping { .. }
            | Phase::AbortingBootstrap { .. }
                if late =>
            {
                self.terminate(false);
            }
            _ => {}
        }
    }

    fn close_gate(&mut self) {
        if !self.is_suspended {
            self.is_suspended = true;
            self.record_gate_closed();
            self.out.push_back(Output::Suspended);
        }
    }

    fn terminate(&mut self, clean: bool) {
        if self.phase != Phase::Left {
            self.phase = Phase::Left;
            self.out.push_back(Output::Left { clean });
        }
    }

    /// Switches to a decided epoch, if it is newer than the current one, and changes the phase accordingly.
    fn adopt_epoch(&mut self, epoch: &Epoch, now: Tick) {
        if epoch.number <= self.epoch.number {
            return;
        }
        let before = std::mem::replace(&mut self.epoch, epoch.clone());
        self.recorder.previous = Some(before.clone());
        self.epoch_since = now;
        self.interrupt_steady_reads(now);
        self.has_transferred_locks = false;
        self.record_epoch(false);
        if self.is_joined || matches!(self.phase, Phase::Bootstrapping { .. }) {
            self.push_epoch_notices(&before);
        }
        self.paxos.abandon();
        self.proposal = membership::proposal::ProposalState::default();
        self.member_since.retain(|node, _| epoch.has(*node));
        for node in &epoch.members {
            self.member_since.entry(*node).or_insert(now);
        }
        let is_victim = |node: &NodeId| epoch.has_victim(*node);
        self.recovering.retain(is_victim);
        self.recovered.retain(is_victim);
        self.fencing.retain(is_victim);
        self.incarnations.prune(epoch);
        self.machines.prune(epoch);
        self.stop_reports.prune(epoch);
        if self.requested_lease == Some(epoch.lease) {
            self.requested_lease = None;
        }
        match self.phase {
            Phase::Member { node } if !epoch.has(node) && !mutant!(EvictionIgnored) => {
                if self.leaving.is_some_and(|(clean, _)| clean) && !is_victim(&node) {
                    self.close_gate();
                    self.phase = Phase::Finishing { node, clean: true };
                    self.heartbeat.schedule_by(now);
                } else {
                    self.handle_eviction(node, &before, now);
                }
            }
            Phase::Member { .. } if self.is_joined => {
                self.out.push_back(Output::EpochChanged { epoch: epoch.clone() });
            }
            Phase::Bootstrapping { node, .. } if epoch.has(node) => self.become_member(node, now),
            // A rival has taken the slot, and this node has not written the register there.
            Phase::Bootstrapping { node, .. } if !self.has_slot(node) && self.paxos.is_untouched() => {
                let may_be_fenced = epoch.generation(node.slot) >= node.generation;
                if may_be_fenced && epoch.member_by_nonce(self.nonce).is_none() {
                    self.begin_incarnation();
                } else {
                    self.join_again(now);
                }
            }
            // The epoch has ended this generation of the slot, so this node may be fenced and has lost the slot.
            Phase::Bootstrapping { node, .. } if epoch.generation(node.slot) >= node.generation => {
                self.lose_membership(MembershipLossReason::Evicted);
            }
            Phase::Bootstrapping { node, .. } => {
                self.phase = Phase::AbortingBootstrap { node };
                self.heartbeat.schedule_by(now);
            }
            Phase::Joining { .. } => self.become_member_if_admitted(now),
            _ => {}
        }
        // A fencing confirmation requires a read that began after this epoch was known.
        if self.unconfirmed_victims().next().is_some() {
            self.heartbeat.schedule_by(now);
        }
    }

    fn become_member_if_admitted(&mut self, now: Tick) {
        if let Some(node) = self.epoch.member_by_nonce(self.nonce) {
            self.become_member(node, now);
        }
    }

    /// Returns to joining after a bootstrap whose slot this node has lost or freed.
    fn join_again(&mut self, now: Tick) {
        if self.paxos.is_untouched() {
            self.paxos.reset();
            self.phase = Phase::Joining { sector: None };
            self.become_member_if_admitted(now);
        } else {
            // A nonce that appears in a register is never admitted again.
            self.begin_incarnation();
        }
    }

    fn become_member(&mut self, node: NodeId, now: Tick) {
        self.paxos.take_slot(node.slot);
        if let Phase::Joining { sector: Some(sector) } = self.phase {
            self.request_to_withdraw = Some(sector);
        }
        self.phase = Phase::Member { node };
        self.heartbeat.schedule_by(now);
    }

    fn start_recoveries(&mut self) {
        let Phase::Member { node } = self.phase else { return };
        if !self.is_joined || self.is_suspended {
            return;
        }
        for victim in &self.epoch.victims {
            if victim.fenced.is_some_and(|(_, by)| by == node.slot) && self.recovering.insert(victim.node) {
                self.out.push_back(Output::Recover { victim: victim.node });
            }
        }
    }

    fn handle_write_result(&mut self, token: Token, result: Result<(), IoFailed>, now: Tick) {
        if self.recorder.is_waiting_for(token) {
            self.recorder.written(result);
        } else if self.heartbeat.is_waiting_for(token) {
            self.heartbeat_written(result, now);
        } else if self.paxos.is_waiting_for(token) {
            self.register_written(result, now);
        }
    }

    fn handle_read_result(&mut self, token: Token, result: Result<Vec<Vec<u8>>, IoFailed>, now: Tick) {
        if self.recorder.is_waiting_for(token) {
            self.ring_read(result);
        } else if self.heartbeat.is_waiting_for(token) {
            self.heartbeat_read(result, now);
        } else if self.paxos.is_waiting_for(token) {
            self.registers_read(result, now);
        }
    }

    fn request_write(&mut self, offset: u64, bytes: Vec<u8>) -> Token {
        let token = self.token();
        self.out.push_back(Output::Write { token, place: offset, bytes });
        token
    }

    fn request_read(&mut self, pieces: Vec<Piece>) -> Token {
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
