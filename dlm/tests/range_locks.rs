//! Tests byte-range locks on several nodes, with immediate delivery, against a model that tracks the holders of each
//! byte. Scripted tests cover cases that the simulation rarely reaches.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::{BTreeMap, BTreeSet};

use dlm::ranges::RANGES_MAX;
use dlm::{
    ByteRange, Class, Epoch, EpochRecord, Input, LockId, Lockspace, Misuse, Mode, NodeId, Output, RangeAnswer,
    RangeFlags, RangeId, RangeInput, RangeLock, RangeOwner, Refusal, RequestFlags, ResourceName,
};
use proptest::prelude::*;

const BYTES: u64 = 12;
const DEADLOCK: RangeAnswer = RangeAnswer::Refused(Refusal::Deadlock);

fn file(number: u64) -> ResourceName {
    ResourceName { class: Class(3), number, generation: 1 }
}

/// A cluster in which each node holds an NL lock on each of the first files.
struct Nodes {
    spaces: Vec<Lockspace>,
    lock_next: u64,
    request_next: u64,
    replies: BTreeMap<RangeId, RangeAnswer>,
}

impl Nodes {
    fn new(count: u16, files: u64) -> Self {
        let ids: Vec<NodeId> = (0..count).map(|slot| NodeId { slot, generation: 1 }).collect();
        let spaces = ids.iter().map(|id| Lockspace::new(*id)).collect();
        let mut nodes = Self { spaces, lock_next: 0, request_next: 0, replies: BTreeMap::new() };
        for node in &mut nodes.spaces {
            let members = ids.clone();
            let record = EpochRecord { epoch: Epoch(1), members, ..EpochRecord::default() };
            node.handle(Input::Epoch(record)).unwrap();
        }
        nodes.run();
        for number in 0..files {
            // Each file gets a different master.
            for node in 0..count {
                nodes.open((node + u16::try_from(number).unwrap()) % count, file(number));
            }
        }
        nodes
    }

    fn run(&mut self) {
        while let Some((at, output)) = (0..self.spaces.len()).find_map(|at| Some((at, self.spaces[at].poll_output()?)))
        {
            match output {
                Output::Send { to, frame } => {
                    let from = self.spaces[at].me();
                    self.spaces[usize::from(to.slot)].handle(Input::Frame { from, bytes: frame }).unwrap();
                }
                Output::Range { range_id: id, answer } => assert_eq!(self.replies.insert(id, answer), None),
                Output::Granted { .. } => (),
                other => panic!("{other:?}"),
            }
        }
    }

    fn open(&mut self, node: u16, name: ResourceName) -> LockId {
        self.lock_next += 1;
        let lock = LockId(self.lock_next);
        self.input(node, Input::Request { lock, name, mode: Mode::Null, flags: RequestFlags::default() }).unwrap();
        lock
    }

    fn input(&mut self, node: u16, input: Input) -> Result<(), Misuse> {
        let result = self.spaces[usize::from(node)].handle(input);
        self.run();
        result
    }

    fn request(&mut self, name: ResourceName, lock: RangeLock, flags: RangeFlags) -> Result<RangeId, Misuse> {
        self.request_next += 1;
        let (id, RangeLock { range, owner: RangeOwner { node, owner }, exclusive, process }) =
            (RangeId(self.request_next), lock);
        let input = RangeInput::Lock { range_id: id, name, owner, process, range, exclusive, flags };
        self.input(node.slot, Input::Range(input)).map(|()| id)
    }

    /// Requests a range and returns the reply, or `None` if the request waits.
    fn lock(&mut self, name: ResourceName, lock: RangeLock, flags: RangeFlags) -> Option<RangeAnswer> {
        let id = self.request(name, lock, flags).unwrap();
        self.replies.remove(&id)
    }

    fn unlock(&mut self, name: ResourceName, owner: RangeOwner, range: ByteRange) {
        let input = RangeInput::Unlock { name, owner: owner.owner, range };
        self.input(owner.node.slot, Input::Range(input)).unwrap();
    }

    /// The granted ranges of a file according to its master.
    fn held(&self, name: ResourceName) -> Vec<RangeLock> {
        let mut listings = self.spaces.iter().flat_map(Lockspace::ranges);
        listings.find(|listing| listing.name == name && listing.mastered).map_or(Vec::new(), |listing| listing.held)
    }

    /// The granted ranges of a file according to their owners' nodes.
    fn held_by_owners(&self, name: ResourceName) -> Vec<RangeLock> {
        let own = |space: &Lockspace| {
            let me = space.me();
            let listings: Vec<_> = space.ranges().filter(|listing| listing.name == name).collect();
            listings.into_iter().flat_map(|listing| listing.held).filter(move |lock| lock.owner.node == me)
        };
        let mut all: Vec<RangeLock> = self.spaces.iter().flat_map(own).collect();
        all.sort_unstable();
        all
    }
}

#[derive(Debug, Clone)]
enum Op {
    Lock { lock: RangeLock, flags: RangeFlags },
    Unlock { owner: RangeOwner, range: ByteRange },
    Cancel { owner: RangeOwner },
    Release { owner: RangeOwner },
    NodeGone { node: u16 },
}

fn node(slot: u16) -> NodeId {
    NodeId { slot, generation: 1 }
}

fn owner() -> impl Strategy<Value = RangeOwner> {
    (0..2_u16, 0..2_u64).prop_map(|(slot, owner)| RangeOwner { node: node(slot), owner })
}

fn range() -> impl Strategy<Value = ByteRange> {
    (0..BYTES, 0..BYTES).prop_map(|(a, b)| ByteRange::new(a.min(b), a.max(b)).unwrap())
}

fn op() -> impl Strategy<Value = Op> {
    let flags = prop_oneof![
        1 => Just(RangeFlags::Test), 2 => Just(RangeFlags::Try), 4 => Just(RangeFlags::Wait)
    ];
    prop_oneof![
        8 => (owner(), range(), any::<bool>(), flags).prop_map(|(owner, range, exclusive, flags)| {
            Op::Lock { lock: RangeLock { range, owner, exclusive, process: 7 }, flags }
        }),
        4 => (owner(), range()).prop_map(|(owner, range)| Op::Unlock { owner, range }),
        1 => owner().prop_map(|owner| Op::Cancel { owner }),
        1 => owner().prop_map(|owner| Op::Release { owner }),
        1 => (0..2_u16).prop_map(|node| Op::NodeGone { node }),
    ]
}

/// The reference model: the holders of each byte with their modes, and the waiting requests.
#[derive(Debug, Default)]
struct Model {
    bytes: BTreeMap<(u64, RangeOwner), bool>,
    waiting: Vec<(RangeId, RangeLock)>,
}

impl Model {
    fn blockers(&self, lock: &RangeLock) -> BTreeSet<RangeOwner> {
        let within = |byte: u64| (lock.range.first()..=lock.range.last()).contains(&byte);
        let others = self.bytes.iter().filter(|((byte, owner), _)| within(*byte) && *owner != lock.owner);
        others.filter(|(_, exclusive)| **exclusive || lock.exclusive).map(|((_, owner), _)| *owner).collect()
    }

    /// Whether `owner` waits for `end`, directly or through other owners.
    fn leads_to(&self, owner: RangeOwner, end: RangeOwner, depth: u32) -> bool {
        let requests = self.waiting.iter().filter(|(_, lock)| lock.owner == owner);
        let next: BTreeSet<RangeOwner> = requests.flat_map(|(_, lock)| self.blockers(lock)).collect();
        depth > 0 && next.into_iter().any(|next| next == end || self.leads_to(next, end, depth - 1))
    }

    fn grant(&mut self) -> BTreeMap<RangeId, RangeAnswer> {
        let mut granted = BTreeMap::new();
        while let Some(at) = (0..self.waiting.len()).find(|at| self.blockers(&self.waiting[*at].1).is_empty()) {
            let (id, lock) = self.waiting.remove(at);
            for byte in lock.range.first()..=lock.range.last() {
                self.bytes.insert((byte, lock.owner), lock.exclusive);
            }
            granted.insert(id, RangeAnswer::Granted);
        }
        granted
    }

    fn lock(&mut self, lock: RangeLock, flags: RangeFlags, id: RangeId) -> BTreeMap<RangeId, RangeAnswer> {
        let blockers = self.blockers(&lock);
        let answer = match flags {
            RangeFlags::Test if blockers.is_empty() => RangeAnswer::Free,
            RangeFlags::Try if !blockers.is_empty() => RangeAnswer::Refused(Refusal::WouldWait),
            RangeFlags::Wait if blockers.iter().any(|blocker| self.leads_to(*blocker, lock.owner, 5)) => DEADLOCK,
            RangeFlags::Test => return BTreeMap::new(),
            _ => {
                self.waiting.push((id, lock));
                return self.grant();
            }
        };
        BTreeMap::from([(id, answer)])
    }
}

/// Checks that each byte is held as in the model, that all nodes agree, and that ranges of one owner and type neither
/// overlap nor touch. By the model, ranges of different owners overlap only if shared.
fn check(nodes: &Nodes, model: &Model) {
    let held = nodes.held(file(0));
    let mut bytes = BTreeMap::new();
    for lock in &held {
        for byte in lock.range.first()..=lock.range.last() {
            assert_eq!(bytes.insert((byte, lock.owner), lock.exclusive), None, "{held:?}");
        }
    }
    assert_eq!(bytes, model.bytes);
    assert_eq!(held, nodes.held_by_owners(file(0)));
    for (at, one) in held.iter().enumerate() {
        for other in &held[at + 1..] {
            let joined = one.owner == other.owner && one.exclusive == other.exclusive;
            assert!(!joined || one.range.last() + 1 < other.range.first(), "{held:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn ranges_match_the_model(ops in proptest::collection::vec(op(), 1..40)) {
        let (mut nodes, mut model) = (Nodes::new(2, 0), Model::default());
        let mut open = [0, 1].map(|slot| nodes.open(slot, file(0)));
        for op in ops {
            let mut expected = BTreeMap::new();
            match op {
                Op::Lock { lock, flags } => {
                    // A waiting owner makes no further request.
                    if model.waiting.iter().any(|(_, waiting)| waiting.owner == lock.owner) {
                        continue;
                    }
                    let id = nodes.request(file(0), lock, flags).unwrap();
                    expected = model.lock(lock, flags, id);
                    if flags == RangeFlags::Test && expected.is_empty() {
                        let Some(RangeAnswer::Conflict(found)) = nodes.replies.remove(&id) else { panic!("no answer") };
                        prop_assert!(model.blockers(&lock).contains(&found.owner));
                    }
                }
                Op::Unlock { owner, range } => {
                    model.bytes.retain(|(byte, holder), _| {
                        *holder != owner || !(range.first()..=range.last()).contains(byte)
                    });
                    nodes.unlock(file(0), owner, range);
                }
                Op::Cancel { owner } => {
                    let Some(at) = model.waiting.iter().position(|(_, lock)| lock.owner == owner) else { continue };
                    let (id, _) = model.waiting.remove(at);
                    expected.insert(id, RangeAnswer::Refused(Refusal::Cancelled));
                    for _ in 0..2 {
                        nodes.input(owner.node.slot, Input::Range(RangeInput::Cancel { range_id: id })).unwrap();
                    }
                }
                Op::Release { owner } => {
                    let release = RangeInput::Release { name: file(0), owner: owner.owner };
                    nodes.input(owner.node.slot, Input::Range(release)).unwrap();
                    let (gone, stay) = model.waiting.into_iter().partition(|(_, lock)| lock.owner == owner);
                    model.waiting = stay;
                    let gone: Vec<(RangeId, RangeLock)> = gone;
                    expected.extend(gone.into_iter().map(|(id, _)| (id, RangeAnswer::Refused(Refusal::Cancelled))));
                    model.bytes.retain(|(_, holder), _| *holder != owner);
                }
                Op::NodeGone { node: slot } => {
                    let lock = open[usize::from(slot)];
                    nodes.input(slot, Input::Unlock { lock, value: None, payload: None }).unwrap();
                    open[usize::from(slot)] = nodes.open(slot, file(0));
                    let (gone, stay) = model.waiting.into_iter().partition(|(_, lock)| lock.owner.node == node(slot));
                    model.waiting = stay;
                    let gone: Vec<(RangeId, RangeLock)> = gone;
                    expected.extend(gone.into_iter().map(|(id, _)| (id, RangeAnswer::Refused(Refusal::Cancelled))));
                    // The node releases its owners' ranges one owner at a time.
                    for gone in [0, 1].map(|owner| RangeOwner { node: node(slot), owner }) {
                        model.bytes.retain(|(_, owner), _| *owner != gone);
                        expected.extend(model.grant());
                    }
                }
            }
            expected.extend(model.grant());
            prop_assert_eq!(std::mem::take(&mut nodes.replies), expected);
            check(&nodes, &model);
        }
    }
}

fn process(slot: u16, owner: u64) -> RangeOwner {
    RangeOwner { node: node(slot), owner }
}

fn exclusive(owner: RangeOwner, range: ByteRange) -> RangeLock {
    RangeLock { range, owner, exclusive: true, process: 7 }
}

#[test]
fn ranges_split_and_merge_at_offset_limits() {
    let mut nodes = Nodes::new(2, 1);
    let range = |first, last| ByteRange::new(first, last).unwrap();
    for owner in [process(0, 1), process(1, 1)] {
        let lock = |first, last, exclusive| RangeLock { range: range(first, last), owner, exclusive, process: 7 };
        let mut put = |lock| assert_eq!(nodes.lock(file(0), lock, RangeFlags::Try), Some(RangeAnswer::Granted));
        put(lock(0, u64::MAX, true));
        put(lock(10, 19, false));
        assert_eq!(nodes.held(file(0)), [lock(0, 9, true), lock(10, 19, false), lock(20, u64::MAX, true)]);
        nodes.unlock(file(0), owner, range(u64::MAX, u64::MAX));
        nodes.unlock(file(0), owner, range(0, 0));
        assert_eq!(nodes.held(file(0)), [lock(1, 9, true), lock(10, 19, false), lock(20, u64::MAX - 1, true)]);
        assert_eq!(nodes.lock(file(0), lock(5, 25, true), RangeFlags::Try), Some(RangeAnswer::Granted));
        assert_eq!(nodes.held(file(0)), [lock(1, u64::MAX - 1, true)]);
        assert_eq!(nodes.held(file(0)), nodes.held_by_owners(file(0)));
        nodes.unlock(file(0), owner, ByteRange::WHOLE);
    }
    assert_eq!(ByteRange::new(2, 1), None);
}

/// Each process holds one file and requests the next. The processes are on different nodes, and so are the masters.
#[test]
fn only_the_request_that_closes_a_cycle_is_refused() {
    let mut nodes = Nodes::new(5, 5);
    let whole = |slot| exclusive(process(slot, 1), ByteRange::WHOLE);
    for slot in 0..5 {
        assert_eq!(nodes.lock(file(slot.into()), whole(slot), RangeFlags::Wait), Some(RangeAnswer::Granted));
    }
    // The requests are not made in the order of the cycle.
    for slot in [3, 0, 2, 4] {
        assert_eq!(nodes.lock(file((u64::from(slot) + 1) % 5), whole(slot), RangeFlags::Wait), None);
    }
    assert_eq!(nodes.lock(file(2), whole(1), RangeFlags::Wait), Some(DEADLOCK));
    assert_eq!(nodes.replies, BTreeMap::new());
    // The refused process keeps its lock. Once it unlocks, the other requests are granted one after another.
    for slot in [1, 0, 4, 3] {
        nodes.unlock(file(slot.into()), process(slot, 1), ByteRange::WHOLE);
        assert_eq!(std::mem::take(&mut nodes.replies).into_values().collect::<Vec<_>>(), [RangeAnswer::Granted]);
    }
}

#[test]
fn ofd_locks_are_exempt_from_deadlock_detection() {
    let mut nodes = Nodes::new(2, 2);
    let of = |slot, process| RangeLock { process, ..exclusive(self::process(slot, 1), ByteRange::WHOLE) };
    for (one, other) in [(0, 7), (7, 0), (0, 0)] {
        assert_eq!(nodes.lock(file(0), of(0, one), RangeFlags::Wait), Some(RangeAnswer::Granted));
        assert_eq!(nodes.lock(file(1), of(1, other), RangeFlags::Wait), Some(RangeAnswer::Granted));
        assert_eq!(nodes.lock(file(1), of(0, one), RangeFlags::Wait), None);
        assert_eq!(nodes.lock(file(0), of(1, other), RangeFlags::Wait), None);
        for (slot, name) in [(0, file(0)), (0, file(1)), (1, file(0)), (1, file(1))] {
            nodes.input(slot, Input::Range(RangeInput::Release { name, owner: 1 })).unwrap();
        }
        nodes.replies.clear();
    }
}

/// One thread of a process waits for a holder, while another thread is granted a range that this holder waits for.
#[test]
fn cycle_closed_by_a_grant_is_detected() {
    let mut nodes = Nodes::new(3, 3);
    let [a, b, c] = [0, 1, 2].map(|slot| exclusive(process(slot, 1), ByteRange::WHOLE));
    nodes.lock(file(0), a, RangeFlags::Wait);
    nodes.lock(file(1), b, RangeFlags::Wait);
    // Both c and a request the file of b, with c first. Then c also requests the file of a.
    assert_eq!(nodes.lock(file(1), c, RangeFlags::Wait), None);
    assert_eq!(nodes.lock(file(1), a, RangeFlags::Wait), None);
    assert_eq!(nodes.lock(file(0), c, RangeFlags::Wait), None);
    nodes.unlock(file(1), b.owner, ByteRange::WHOLE);
    let answers: Vec<RangeAnswer> = nodes.replies.values().copied().collect();
    assert_eq!(answers, [RangeAnswer::Granted, DEADLOCK]);
}

#[test]
fn request_beyond_range_limit_is_rejected() {
    let mut nodes = Nodes::new(2, 1);
    for owner in [process(0, 1), process(1, 1)] {
        let one = |at: usize| ByteRange::new(2 * at as u64, 2 * at as u64).unwrap();
        for at in 0..RANGES_MAX {
            nodes.request(file(0), exclusive(owner, one(at)), RangeFlags::Try).unwrap();
        }
        let more = nodes.request(file(0), exclusive(owner, one(RANGES_MAX)), RangeFlags::Try);
        assert_eq!(more, Err(Misuse::TooMany));
        nodes.unlock(file(0), owner, ByteRange::WHOLE);
        nodes.request(file(0), exclusive(owner, ByteRange::WHOLE), RangeFlags::Try).unwrap();
        nodes.unlock(file(0), owner, ByteRange::WHOLE);
    }
}
