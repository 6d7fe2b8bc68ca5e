//! The simulated byte-range workload: processes lock ranges of a few files, keep them while they wait for more, and
//! sometimes deadlock.

use std::collections::BTreeMap;

use dlm::{
    ByteRange, Class, Input, LockId, Mode, NodeId, RangeAnswer, RangeFlags, RangeId, RangeInput, Refusal, RequestFlags,
    ResourceName,
};

use super::invariants::ranges::{self, BYTES, Bytes, DeadlockRefusal, Process, WaitingRange};
use super::user::UserLock;
use super::{Event, Simulation};

/// The owner on each node that is an open file description.
const DESCRIPTION: u64 = 4;
/// The longest time that a deadlock probe is in flight, in microseconds.
const PROBE_MICROS: u64 = 150_000;

/// The held and requested ranges of one node's owners.
#[derive(Debug, Default)]
pub struct Owners {
    pub held: BTreeMap<(ResourceName, u64), Bytes>,
    pub requests: BTreeMap<RangeId, (WaitingRange, RangeFlags)>,
    request_next: u64,
}

impl Owners {
    fn waits(&self, owner: u64) -> Option<RangeId> {
        let mut requests = self.requests.iter().filter(|(_, (request, _))| request.owner == owner);
        requests.next().map(|(id, _)| *id)
    }
}

impl Simulation {
    pub fn add_files(&mut self) {
        for number in 0..self.rng.between(1, 3) {
            self.files.push(ResourceName { class: Class(3), number, generation: 1 });
        }
    }

    fn range_input(&mut self, id: NodeId, input: RangeInput) {
        self.input(id, Input::Range(input));
    }

    /// The node's lock on a file, if it has one.
    fn opened(&self, id: NodeId, name: ResourceName) -> Option<LockId> {
        let locks = &self.nodes.get(&id).filter(|node| node.alive)?.user.locks;
        locks.iter().find(|(_, used)| used.name == name && used.held.is_some()).map(|(lock, _)| *lock)
    }

    /// Performs one random range operation for a random owner.
    pub fn use_ranges(&mut self, id: NodeId) {
        let (mut name, owner) = (*self.rng.pick(&self.files), self.rng.between(1, DESCRIPTION));
        if self.has_affinity && self.rng.chance(85) {
            name = self.files[usize::from(id.slot) % self.files.len()];
        }
        let Some(lock) = self.opened(id, name) else {
            if self.nodes[&id].user.locks.values().all(|used| used.name != name) {
                self.open(id, name);
            }
            return;
        };
        if let Some(request) = self.nodes[&id].user.owners.waits(owner) {
            if self.is_uninterrupted || owner == DESCRIPTION || self.rng.chance(60) {
                return;
            }
            self.interrupted = true;
            match self.rng.below(3) {
                0 => return self.range_input(id, RangeInput::Cancel { range_id: request }),
                // Another thread of the process closes the file, or makes a further call.
                1 => return self.unlock_range(id, name, owner, ByteRange::WHOLE),
                _ => (),
            }
        }
        match self.rng.below(100) {
            0..65 => self.request_range(id, name, owner),
            65..80 => {
                let range = self.some_range();
                self.unlock_range(id, name, owner, range);
            }
            80..85 => {
                self.forget_ranges(id, name, Some(owner));
                self.range_input(id, RangeInput::Release { name, owner });
            }
            // The node unlocks the file's resource, usually only if no owner uses it.
            _ => {
                let owners = &self.nodes[&id].user.owners;
                let used = owners.held.keys().any(|(held, _)| *held == name)
                    || owners.requests.values().any(|(request, _)| request.name == name);
                if !used || !self.is_uninterrupted && self.rng.chance(20) {
                    self.unlock(id, lock);
                }
            }
        }
    }

    fn open(&mut self, id: NodeId, name: ResourceName) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let (lock, mode) = (node.user.next_lock_id(), Mode::Null);
        node.user
            .locks
            .insert(lock, UserLock { name, held: None, wanted: Some(mode), blocked_mode: None, cancelled: false });
        self.input(id, Input::Request { lock, name, mode, flags: RequestFlags::default() });
    }

    fn some_range(&mut self) -> ByteRange {
        let first = self.rng.below(BYTES);
        let last = self.rng.between(first, BYTES - 1);
        ByteRange::new(first, last).unwrap()
    }

    fn request_range(&mut self, id: NodeId, name: ResourceName, owner: u64) {
        let (range, exclusive) = (self.some_range(), self.rng.chance(60));
        let holds = |node: &super::Node| node.user.owners.held.keys().any(|(_, holder)| *holder == owner);
        // An open file description that holds a range must not wait, because its deadlocks would not be detected.
        let must_not_wait = owner == DESCRIPTION && self.nodes.get(&id).is_some_and(holds);
        let flags = match self.rng.below(10) {
            0 => RangeFlags::Test,
            1..3 => RangeFlags::Try,
            _ if must_not_wait => RangeFlags::Try,
            _ => RangeFlags::Wait,
        };
        let process = if owner == DESCRIPTION { 0 } else { 100 };
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.user.owners.request_next += 1;
        let request = RangeId(node.user.owners.request_next);
        node.user.owners.requests.insert(request, (WaitingRange { name, owner, range, exclusive }, flags));
        self.range_input(id, RangeInput::Lock { range_id: request, name, owner, process, range, exclusive, flags });
    }

    fn unlock_range(&mut self, id: NodeId, name: ResourceName, owner: u64, range: ByteRange) {
        // Poll first, because the unlock also releases ranges whose grants have not been polled yet.
        self.drain(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if let Some(bytes) = node.user.owners.held.get_mut(&(name, owner)) {
            ranges::set(bytes, range, None);
        }
        node.user.owners.held.retain(|_, bytes| *bytes != Bytes::default());
        self.range_input(id, RangeInput::Unlock { name, owner, range });
    }

    /// Drops the ranges of one owner from the model or, if the node has unlocked the file's resource, those of all its
    /// owners.
    pub fn forget_ranges(&mut self, id: NodeId, name: ResourceName, owner: Option<u64>) {
        if !self.files.contains(&name) {
            return;
        }
        self.drain(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let is_gone = |of: ResourceName, holder: u64| of == name && owner.is_none_or(|owner| owner == holder);
        node.user.owners.held.retain(|(of, holder), _| !is_gone(*of, *holder));
        self.interrupted |= node.user.owners.requests.values().any(|(request, _)| is_gone(request.name, request.owner));
    }

    pub fn range_answered(&mut self, id: NodeId, request: RangeId, answer: RangeAnswer) {
        let processes = self.processes();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.alive) else { return };
        let Some((asked, flags)) = node.user.owners.requests.remove(&request) else {
            return self.record_check(Err(format!("node {id} has no answer to come for range {}", request.0)));
        };
        let WaitingRange { name, owner, range, exclusive } = asked;
        self.range_answers[match answer {
            RangeAnswer::Granted => 0,
            RangeAnswer::Refused(Refusal::Deadlock) => 1,
            _ => 2,
        }] += 1;
        let fits = match answer {
            RangeAnswer::Granted => flags != RangeFlags::Test,
            RangeAnswer::Refused(Refusal::WouldWait) => flags == RangeFlags::Try,
            RangeAnswer::Refused(Refusal::Deadlock) => flags == RangeFlags::Wait && owner != DESCRIPTION,
            RangeAnswer::Refused(Refusal::Cancelled) => self.interrupted,
            RangeAnswer::Free | RangeAnswer::Conflict(_) => flags == RangeFlags::Test,
        };
        if answer == RangeAnswer::Granted {
            let bytes = node.user.owners.held.entry((name, owner)).or_default();
            ranges::set(bytes, range, Some(exclusive));
            let processes = self.processes();
            self.record_check(ranges::check_exclusion(&processes, name));
        }
        if !fits {
            self.record_check(Err(format!("ranges: node {id} is told {answer:?} for {asked:?} ({flags:?})")));
        }
        if answer == RangeAnswer::Refused(Refusal::Deadlock) {
            // An owner that has stopped waiting since may have been in the cycle, so check only runs without such
            // owners.
            if !self.interrupted && self.failures == 0 {
                let recent = self.refusals.iter().filter(|(at, _)| at + PROBE_MICROS > self.now);
                let recent: Vec<&DeadlockRefusal> = recent.map(|(_, refused)| refused).collect();
                self.record_check(ranges::check_cycle(&processes, (id, owner), &asked, &recent));
            }
            self.refusals.push((self.now, DeadlockRefusal { owner_id: (id, owner), wanted: asked, processes }));
        }
        if self.faults_over() {
            self.release_ranges(id, owner);
        }
    }

    /// The owners on all live nodes.
    fn processes(&self) -> Vec<Process> {
        let mut processes = Vec::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.alive) {
            for owner in 1..=DESCRIPTION {
                let owners = &node.user.owners;
                let held = owners.held.iter().filter(|((_, holder), _)| *holder == owner);
                let waits = owners.requests.values().filter(|(request, flags)| {
                    request.owner == owner && *flags == RangeFlags::Wait && owner != DESCRIPTION
                });
                processes.push(Process {
                    owner_id: (*id, owner),
                    is_process: owner != DESCRIPTION,
                    held: held.map(|((name, _), bytes)| (*name, *bytes)).collect(),
                    waits: waits.map(|(request, _)| *request).collect(),
                });
            }
        }
        processes
    }

    /// Once the faults are over, each owner that is not waiting releases its ranges, so that all requests can be
    /// granted.
    pub fn finish_ranges(&mut self, id: NodeId) {
        for owner in 1..=DESCRIPTION {
            self.release_ranges(id, owner);
        }
    }

    fn release_ranges(&mut self, id: NodeId, owner: u64) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.alive) else { return };
        if node.user.owners.waits(owner).is_some() {
            return;
        }
        let held = node.user.owners.held.keys().filter(|(_, holder)| *holder == owner);
        let names: Vec<ResourceName> = held.map(|(name, _)| *name).collect();
        for name in names {
            self.at(0, Event::Close(id, name, owner));
        }
    }

    pub fn close(&mut self, id: NodeId, name: ResourceName, owner: u64) {
        if self.opened(id, name).is_some() {
            self.unlock_range(id, name, owner, ByteRange::WHOLE);
        }
    }
}
