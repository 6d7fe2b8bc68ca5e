//! A deterministic simulation of nodes that use locks while streams break and nodes crash, are evicted, join and leave.
//! A phase with faults is followed by one without, after which every request must have completed. The same seed gives
//! the same run, byte for byte.
//!
//! * Each node is the production [`dlm::Lockspace`], driven by `workload.rs`.
//! * Streams (`net.rs`) delay, break and resume. Of a failed node's frames in flight, only a prefix arrives.
//! * Membership (`cluster.rs`), fencing and replay (`faults.rs`) are an oracle. Each node learns of each event after
//!   its own delay, and may skip epochs. Live nodes are evicted too, and keep running until they are fenced or learn of
//!   it.

pub mod cluster;
pub mod faults;
pub mod faulty_member;
pub mod glimpse;
pub mod invariants;
pub mod net;
pub mod random_messages;
pub mod ranges;
pub mod successor;
pub mod user;
pub mod workload;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use dlm::{EpochRecord, GlimpseId, Input, LockId, Lockspace, Mode, NodeId, Output, ResourceName, Subjects};

use cluster::Cluster;
use invariants::exclusion::HeldLock;
use invariants::glimpses::History;
use invariants::ranges::DeadlockRefusal;
use invariants::values::ExpectedValue;
use net::{Arrival, Net};
use test_kit::Rng;
use user::User;

/// The simulated time, in microseconds, until which faults are injected.
const FAULTS_END: u64 = 400_000;
/// The time by which every request must have its reply.
const END: u64 = 60_000_000;

#[derive(Debug, Clone)]
pub enum Event {
    Arrive(NodeId, NodeId),
    Drain(NodeId),
    Act(NodeId),
    Demote(NodeId, LockId),
    UseAgain(NodeId, LockId, u64),
    Notify(NodeId, Box<ClusterEvent>),
    Fault,
    Crash(NodeId),
    Evict(NodeId),
    Fence(NodeId),
    Scan(NodeId),
    Replay(NodeId),
    Retire(NodeId),
    Leave(NodeId),
    SendInvalid(NodeId),
    GlimpseCallback(NodeId, NodeId, GlimpseId, LockId),
    Close(NodeId, ResourceName, u64),
}

#[derive(Debug, Clone)]
pub enum ClusterEvent {
    Epoch(EpochRecord),
    Fenced(NodeId),
    Scanned(NodeId, Subjects),
    Recovered(NodeId),
}

pub struct Node {
    pub space: Lockspace,
    pub user: User,
    /// The node is running, and relies on the locks that it was granted.
    pub alive: bool,
}

pub struct Simulation {
    pub rng: Rng,
    pub now: u64,
    pub events: BTreeMap<(u64, u64), Event>,
    pub sequence: u64,
    pub nodes: BTreeMap<NodeId, Node>,
    pub net: Net,
    pub cluster: Cluster,
    pub names: Vec<ResourceName>,
    /// The number of consecutive grants after which a resource migrates to its sole user. It is 1 in every second run.
    pub uses_before_move: u8,
    /// Each node mostly uses a resource that few other nodes use.
    pub has_affinity: bool,
    /// The resources whose byte ranges are locked. Empty in most runs.
    pub files: Vec<ResourceName>,
    /// No waiting range request is interrupted while its node is alive.
    pub is_uninterrupted: bool,
    /// A waiting range request has been interrupted.
    pub interrupted: bool,
    /// The range requests that were refused as deadlocks, with their times.
    pub refusals: Vec<(u64, DeadlockRefusal)>,
    /// The numbers of range requests that were granted, refused as deadlocks, and answered otherwise.
    pub range_answers: [u64; 3],
    /// Created resources that peers may not know yet, with their creators.
    pub unpublished: BTreeMap<ResourceName, NodeId>,
    pub number_next: u64,
    pub unreplayed: BTreeMap<NodeId, BTreeMap<ResourceName, Mode>>,
    pub expected_values: BTreeMap<ResourceName, ExpectedValue>,
    pub history: History,
    /// The number of glimpses that returned a value.
    pub glimpsed_values: u64,
    /// Rises when a node fails, resumes or is evicted. Some checks apply only while it is 0.
    pub failures: u64,
    /// The member that also sends invalid messages. The next field says whether a peer has reported it.
    pub faulty_member: Option<NodeId>,
    pub faulty_member_reported: bool,
    /// Most nodes keep backup records, and victims stay unfenced for longer and may resume.
    pub has_successors: bool,
    /// Nodes that are reclaiming, and their predecessors.
    pub successors: BTreeMap<NodeId, NodeId>,
    /// How many reclaims have succeeded.
    pub resumed: u64,
    /// Victims whose fencing has happened.
    pub fenced: std::collections::BTreeSet<NodeId>,
    pub violation: Option<String>,
    /// A hash of all frames and outputs of the run.
    pub digest: u64,
    pub grants: u64,
    pub timeline: Option<String>,
}

/// The result of a run.
pub struct Run {
    pub violation: Option<String>,
    pub digest: u64,
    pub grants: u64,
    pub glimpsed_values: u64,
    pub range_answers: [u64; 3],
    /// A peer has reported the faulty member.
    pub faulty_member_reported: bool,
    pub resumed: u64,
    pub timeline: String,
}

/// Performs one run. With `traced`, it records a timeline.
pub fn run(seed: u64, traced: bool) -> Run {
    Simulation::new(seed, traced, false).run()
}

/// One run with backup records and successors.
pub fn run_extended(seed: u64, traced: bool) -> Run {
    Simulation::new(seed, traced, true).run()
}

/// One run in which a member also sends invalid messages.
pub fn run_with_faulty_member(seed: u64, traced: bool) -> Run {
    let mut simulation = Simulation::new(seed, traced, false);
    let members: Vec<NodeId> = simulation.cluster.members.iter().copied().collect();
    let faulty_member = *simulation.rng.pick(&members);
    simulation.faulty_member = Some(faulty_member);
    simulation.at(1_000, Event::SendInvalid(faulty_member));
    simulation.run()
}

impl Simulation {
    fn run(mut self) -> Run {
        self.run_events();
        Run {
            violation: self.violation,
            digest: self.digest,
            grants: self.grants,
            glimpsed_values: self.glimpsed_values,
            range_answers: self.range_answers,
            faulty_member_reported: self.faulty_member_reported,
            resumed: self.resumed,
            timeline: self.timeline.unwrap_or_default(),
        }
    }

    fn new(seed: u64, traced: bool, has_successors: bool) -> Self {
        let mut simulation = Self {
            // With another mapping, the rarest mutants need more seeds than their limit.
            rng: Rng::from_state(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1)),
            now: 0,
            events: BTreeMap::new(),
            sequence: 0,
            nodes: BTreeMap::new(),
            net: Net::default(),
            cluster: Cluster::default(),
            names: Vec::new(),
            uses_before_move: if seed.is_multiple_of(2) { 4 } else { 1 },
            has_affinity: false,
            files: Vec::new(),
            is_uninterrupted: false,
            interrupted: false,
            refusals: Vec::new(),
            range_answers: [0; 3],
            unpublished: BTreeMap::new(),
            number_next: 100,
            unreplayed: BTreeMap::new(),
            expected_values: BTreeMap::new(),
            history: History::default(),
            glimpsed_values: 0,
            failures: 0,
            faulty_member: None,
            faulty_member_reported: false,
            has_successors,
            successors: BTreeMap::new(),
            resumed: 0,
            fenced: Default::default(),
            violation: None,
            digest: 0,
            grants: 0,
            timeline: traced.then(String::new),
        };
        simulation.has_affinity = simulation.rng.chance(40);
        if simulation.rng.chance(30) {
            simulation.is_uninterrupted = simulation.rng.chance(50);
            simulation.add_files();
        }
        for number in 0..simulation.rng.between(2, 6) {
            for generation in 0..=simulation.rng.below(2) {
                simulation.names.push(ResourceName { class: dlm::Class(1), number, generation });
            }
        }
        let slots = simulation.rng.between(2, 6);
        simulation.cluster.generations = vec![0; usize::try_from(slots).unwrap()];
        for _ in 0..simulation.rng.between(1, slots) {
            simulation.admit();
        }
        let record = simulation.cluster.decide();
        simulation.announce(&record);
        // Deadlock refusals can be checked exactly only until a node fails, so delay the first fault.
        let first = if simulation.is_uninterrupted {
            simulation.rng.between(100_000, 300_000)
        } else {
            simulation.rng.between(5_000, 40_000)
        };
        simulation.at(first, Event::Fault);
        simulation
    }

    fn run_events(&mut self) {
        let mut healed = false;
        while self.violation.is_none() {
            let Some(((time, _), event)) = self.events.pop_first() else { break };
            if time > END {
                break;
            }
            self.now = time;
            if !healed && time > FAULTS_END {
                healed = true;
                self.trace(|| "faults are over".to_owned());
                self.net.heal();
            }
            self.handle_event(event);
        }
        if self.violation.is_none() {
            self.check_final_state();
        }
    }

    pub fn at(&mut self, after: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + after, self.sequence), event);
    }

    pub fn faults_over(&self) -> bool {
        self.now > FAULTS_END
    }

    pub fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(timeline) = &mut self.timeline {
            writeln!(timeline, "{:>5}.{:03} ms  {}", self.now / 1000, self.now % 1000, line()).unwrap();
        }
    }

    pub fn record_check(&mut self, outcome: Result<(), String>) {
        if let Err(outcome) = outcome
            && self.violation.is_none()
        {
            self.trace(|| format!("VIOLATION {outcome}"));
            self.violation = Some(outcome);
        }
    }

    fn add_to_digest(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.digest = (self.digest ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3).rotate_left(5);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Arrive(from, to) => match self.net.arrive(from, to, self.now) {
                Arrival::Nothing => (),
                Arrival::Later(at) => self.at(at - self.now, Event::Arrive(from, to)),
                Arrival::Frame(bytes) => self.input(to, Input::Frame { from, bytes }),
            },
            Event::Drain(node) => self.drain(node),
            Event::Act(node) => self.act(node),
            Event::UseAgain(node, lock, times) => self.use_again(node, lock, times),
            Event::Demote(node, lock) => self.demote(node, lock),
            Event::Notify(node, cluster_event) => self.notify(node, *cluster_event),
            Event::Fault => self.fault(),
            Event::Crash(node) => self.crash(node),
            Event::Evict(node) => self.evict(node),
            Event::Fence(node) => self.fence(node),
            Event::Scan(node) => self.scan(node),
            Event::Replay(node) => self.replay(node),
            Event::Retire(node) => self.retire(node),
            Event::Leave(node) => self.leave(node),
            Event::SendInvalid(node) => self.send_invalid_messages(node),
            Event::Close(node, name, owner) => self.close(node, name, owner),
            Event::GlimpseCallback(node, requester, glimpse, lock) => self.show(node, requester, glimpse, lock),
        }
    }

    /// Passes an input to a node's lockspace.
    pub fn input(&mut self, id: NodeId, input: Input) {
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
        let what = self.timeline.is_some().then(|| match &input {
            Input::Frame { from, bytes } => {
                format!("node {id} <- {from}: {:?}", dlm::wire::decode(bytes).unwrap_or_default())
            }
            other => format!("node {id}: {other:?}"),
        });
        let result = node.space.handle(input);
        if let Some(what) = what {
            self.trace(|| what);
        }
        // `Outside` is expected if the node has been evicted and has not polled that output yet.
        if let Err(misuse) = result
            && misuse != dlm::Misuse::Outside
        {
            self.record_check(Err(format!("misuse by node {id}: {misuse}")));
        }
        // Sometimes delay the polling, so that the messages of several inputs share a frame.
        if self.rng.chance(75) {
            self.drain(id);
        } else {
            let after = self.rng.between(10, 2_000);
            self.at(after, Event::Drain(id));
        }
    }

    pub fn drain(&mut self, id: NodeId) {
        loop {
            let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
            let Some(output) = node.space.poll_output() else { return self.follow_reclaim(id) };
            self.output(id, output);
        }
    }

    pub fn output(&mut self, id: NodeId, output: Output) {
        if let Output::Send { to, frame } = output {
            self.add_to_digest(&frame);
            let delay = match self.rng.below(20) {
                0 => self.rng.between(1_000, 30_000),
                _ => self.rng.between(20, 400),
            };
            let at = self.net.send(id, to, frame, self.now + delay);
            self.at(at - self.now, Event::Arrive(id, to));
            return;
        }
        let line = format!("node {id} -> {output:?}");
        self.add_to_digest(line.as_bytes());
        self.trace(|| line);
        match output {
            Output::Granted { lock, mode, value } => self.granted(id, lock, mode, value.as_ref()),
            Output::Refused { lock, held, .. } => self.refused(id, lock, held),
            Output::Blocking { lock, wanted } => self.blocking(id, lock, wanted),
            Output::Glimpsed { glimpse, value } => self.glimpsed(id, glimpse, value.as_deref()),
            Output::Holders { glimpse, holders } => self.check_holders_reply(id, glimpse, &holders),
            Output::GlimpseCallback { requester, glimpse, lock } => {
                self.schedule_glimpse_callback(id, requester, glimpse, lock)
            }
            Output::Range { range_id: request, answer } => self.range_answered(id, request, answer),
            Output::Registered { name } => {
                self.unpublished.remove(&name);
                self.names.push(name);
            }
            Output::Fault { .. } if self.faulty_member == Some(id) => (),
            Output::Fault { peer, .. } if self.faulty_member == Some(peer) => self.on_fault_reported(peer),
            Output::Fault { peer, fault } => self.record_check(Err(format!("fault of {peer} at node {id}: {fault}"))),
            Output::Evicted => self.stop(id),
            Output::Send { .. } => (),
        }
    }

    pub fn held_locks(&self) -> Vec<HeldLock> {
        let alive = self.nodes.iter().filter(|(_, node)| node.alive);
        let locks =
            alive.flat_map(|(id, node)| node.user.locks.iter().map(move |(lock, user_lock)| (*id, *lock, user_lock)));
        locks
            .filter_map(|(node, lock, user_lock)| {
                Some(HeldLock { node, lock, name: user_lock.name, mode: user_lock.effective()? })
            })
            .collect()
    }

    /// Checks liveness once the faults are over and all events have run, then unlocks everything and checks for leaks.
    fn check_final_state(&mut self) {
        let mut waiting = Vec::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.alive) {
            for (lock, user_lock) in &node.user.locks {
                if let Some(wanted) = user_lock.wanted {
                    waiting.push(invariants::answers::WaitingLock {
                        node: *id,
                        lock: *lock,
                        name: user_lock.name,
                        wanted,
                    });
                }
            }
        }
        self.record_check(invariants::answers::check(&waiting));
        let unanswered = self.nodes.iter().filter(|(_, node)| node.alive);
        let unanswered =
            unanswered.filter_map(|(id, node)| Some((*id, *node.user.glimpses.first_key_value()?.0))).next();
        if let Some((id, glimpse)) = unanswered {
            self.record_check(Err(format!("answers: node {id} is never told of glimpse {}", glimpse.0)));
        }
        let open = self.nodes.iter().filter(|(_, node)| node.alive);
        let open = open.filter_map(|(id, node)| Some((*id, node.user.owners.requests.values().next()?.0))).next();
        if let Some((id, request)) = open {
            self.record_check(Err(format!("answers: node {id} waits for ever for {request:?}")));
        }
        let members: Vec<NodeId> = self.cluster.members.iter().copied().collect();
        for id in &members {
            if !self.nodes[id].space.is_settled() {
                self.record_check(Err(format!("answers: node {id} has not settled its epoch")));
            }
            for lock in self.nodes[id].user.idle() {
                self.unlock(*id, lock);
            }
        }
        while let Some(((time, _), event)) = self.events.pop_first() {
            self.now = time;
            if self.violation.is_some() {
                return;
            }
            self.handle_event(event);
        }
        for id in &members {
            let counts = self.nodes[id].space.counts();
            self.record_check(invariants::leaks::check(*id, counts));
        }
    }
}
