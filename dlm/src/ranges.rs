//! fcntl(2) locks of one file: which owner holds which bytes, by the rules of POSIX.
//!
//! * An owner has each byte once: shared, exclusive or not at all. A new lock replaces what the owner had there; what is left
//!   on both sides stays, and neighbours of the same kind are one.
//! * Two owners' ranges overlap only if both are shared.
//! * Who waits is served in the order in which it came, but nobody waits for somebody who only waits: as the kernel does it.
//!   The exception is a shared request that [yields](RangeId::with_flag).
//!
//! One structure serves both ends, as in `table.rs`: the master's table is that of all nodes, another node's that of its own
//! owners. Who sends what to whom is `lockspace/ranges.rs`, and who waits for itself `lockspace/circles.rs`.

use std::collections::BTreeSet;

use crate::name::{NodeId, RangeId};
use crate::wire::{Probe, Refusal};

/// Most ranges of one file that the owners of one node may hold and wait for.
pub const RANGES_MAX: usize = 10_000;

/// Whose lock it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeOwner {
    /// Its node.
    pub node: NodeId,
    /// Which owner of that node (of FUSE: the lock owner of the request).
    pub owner: u64,
}

/// Bytes of a file, from `first` to `last`, both included. `last` of [`u64::MAX`]: to its end, wherever that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteRange {
    first: u64,
    last: u64,
}

impl ByteRange {
    /// All bytes that a file may have.
    pub const WHOLE: Self = Self { first: 0, last: u64::MAX };

    /// `None` if `first` is behind `last`.
    #[must_use]
    pub const fn new(first: u64, last: u64) -> Option<Self> {
        if first <= last { Some(Self { first, last }) } else { None }
    }

    /// The first byte.
    #[must_use]
    pub const fn first(self) -> u64 {
        self.first
    }

    /// The last byte.
    #[must_use]
    pub const fn last(self) -> u64 {
        self.last
    }

    pub(crate) const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// They overlap, or nothing is between them.
    const fn touches(self, other: Self) -> bool {
        self.first <= other.last.saturating_add(1) && other.first <= self.last.saturating_add(1)
    }

    /// What both have.
    fn common(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }
}

/// A range as somebody holds it, or wants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeLock {
    /// Which bytes.
    pub range: ByteRange,
    /// Whose.
    pub owner: RangeOwner,
    /// `F_WRLCK`; otherwise `F_RDLCK`.
    pub exclusive: bool,
    /// The process that has asked, for `F_GETLK`. 0: the lock is that of an open file description (`F_OFD_SETLK`), which no
    /// process alone can wait for, so that no circle goes over it.
    pub process: u32,
}

impl RangeLock {
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        self.owner != other.owner && (self.exclusive || other.exclusive) && self.range.overlaps(other.range)
    }
}

/// What to do with a wish for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RangeManner {
    /// Only say whether it could be had (`F_GETLK`).
    Test = 0,
    /// Refuse it rather than let it wait (`F_SETLK`).
    Try = 1,
    /// Let it wait (`F_SETLKW`).
    Wait = 2,
}

impl RangeManner {
    pub(crate) const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            0 => Self::Test,
            1 => Self::Try,
            2 => Self::Wait,
            _ => return None,
        })
    }
}

/// What becomes of a wish for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangeAnswer {
    /// The owner has it.
    Granted,
    /// The owner has what it had before. `EAGAIN`, `EINTR` or `EDEADLK`.
    Refused(Refusal),
    /// To a test: it could be had.
    Free,
    /// To a test: this one is in the way, and perhaps others behind it.
    InTheWay(RangeLock),
}

/// A wish without an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RangeWish {
    pub(crate) id: RangeId,
    pub(crate) lock: RangeLock,
    pub(crate) manner: RangeManner,
    /// At the master: since when it waits, by the clock of `circles.rs`. `None`: nobody has looked for circles yet.
    pub(crate) since: Option<u64>,
    /// At the master: the probes that have come by.
    pub(crate) probes: BTreeSet<Probe>,
    /// Rises when its owner gives up some of these bytes, and when it is sent anew. Both ends count.
    pub(crate) round: u64,
    /// At its owner's node: `round` when it was sent.
    pub(crate) asked: u64,
    /// At its owner's node, while another one is the master: its owner has an answer, and does not want another one.
    pub(crate) ended: bool,
}

impl RangeWish {
    pub(crate) const fn new(id: RangeId, lock: RangeLock, manner: RangeManner) -> Self {
        Self { id, lock, manner, since: None, probes: BTreeSet::new(), round: 0, asked: 0, ended: false }
    }

    /// A process waits, as far as its node knows.
    pub(crate) fn blocks_a_process(&self) -> bool {
        self.manner == RangeManner::Wait && self.lock.process != 0 && !self.ended
    }
}

/// The locks of one file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RangeTable {
    /// By rising first byte.
    held: Vec<RangeLock>,
    /// In the order in which they came.
    pub(crate) wishes: Vec<RangeWish>,
}

impl RangeTable {
    pub(crate) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.wishes.is_empty()
    }

    pub(crate) fn held(&self) -> &[RangeLock] {
        &self.held
    }

    /// How much the owners of a node hold and wait for.
    pub(crate) fn count(&self, node: NodeId) -> usize {
        let held = self.held.iter().filter(|lock| lock.owner.node == node).count();
        held + self.wishes.iter().filter(|wish| wish.lock.owner.node == node).count()
    }

    pub(crate) fn wish(&mut self, node: NodeId, id: RangeId) -> Option<&mut RangeWish> {
        self.wishes.iter_mut().find(|wish| wish.id == id && wish.lock.owner.node == node)
    }

    pub(crate) fn take_wish(&mut self, node: NodeId, id: RangeId) -> Option<RangeWish> {
        let at = self.wishes.iter().position(|wish| wish.id == id && wish.lock.owner.node == node)?;
        Some(self.wishes.remove(at))
    }

    /// Those who are in the way of a lock.
    pub(crate) fn blockers(&self, lock: &RangeLock) -> impl Iterator<Item = &RangeLock> {
        self.held.iter().filter(move |held| held.conflicts(lock))
    }

    /// The earlier request that `wishes[at]` yields to.
    fn precedes(&self, at: usize) -> Option<RangeLock> {
        let RangeWish { lock, .. } = self.wishes.get(at).filter(|wish| wish.id.yields() && !wish.lock.exclusive)?;
        let mut earlier = self.wishes.iter().take(at);
        let writer = earlier.find(|wish| wish.manner == RangeManner::Wait && wish.lock.conflicts(lock))?;
        let is_own = |held: &RangeLock| {
            held.owner == lock.owner
                || held.owner.node == lock.owner.node && held.process == lock.process && lock.process != 0
        };
        (!self.held.iter().any(is_own)).then_some(writer.lock)
    }

    /// The next wish that can be answered now, by the master. What an owner of another node than `me` has exclusively, it keeps
    /// so: until it hears that the shared lock is granted, it believes in the exclusive one.
    pub(crate) fn next_answer(&mut self, me: NodeId) -> Option<(RangeWish, RangeAnswer)> {
        let (at, answer) = self.wishes.iter().enumerate().find_map(|(at, wish)| {
            let blocker = self.blockers(&wish.lock).next();
            let answer = match (wish.manner, blocker) {
                (RangeManner::Test, Some(blocker)) => RangeAnswer::InTheWay(*blocker),
                (RangeManner::Test, None) => RangeAnswer::Free,
                (RangeManner::Try, Some(_)) => RangeAnswer::Refused(Refusal::WouldWait),
                (RangeManner::Wait, Some(_)) => return None,
                (RangeManner::Try, None) => self.precedes(at).map_or(RangeAnswer::Granted, RangeAnswer::InTheWay),
                (RangeManner::Wait, None) if self.precedes(at).is_some() => return None,
                (RangeManner::Wait, None) => RangeAnswer::Granted,
            };
            Some((at, answer))
        })?;
        let wish = self.wishes.remove(at);
        if answer == RangeAnswer::Granted {
            let keeps = wish.lock.owner.node != me && !wish.lock.exclusive && !mutant!(ExclusiveRangeTakenAway);
            let kept = if keeps { self.exclusive_within(wish.lock.owner, wish.lock.range) } else { Vec::new() };
            self.put(&wish.lock);
            for lock in kept {
                self.put(&lock);
            }
        }
        Some((wish, answer))
    }

    /// What an owner holds exclusively within a range.
    pub(crate) fn exclusive_within(&self, owner: RangeOwner, range: ByteRange) -> Vec<RangeLock> {
        let own = self.held.iter().filter(|held| held.owner == owner && held.exclusive);
        own.filter_map(|held| Some(RangeLock { range: held.range.common(range)?, ..*held })).collect()
    }

    /// The owner has all of this already, or more.
    pub(crate) fn has(&self, lock: &RangeLock) -> bool {
        let mut next = lock.range.first;
        for held in self.held.iter().filter(|held| held.owner == lock.owner && (held.exclusive || !lock.exclusive)) {
            if held.range.first <= next && next <= held.range.last {
                if held.range.last >= lock.range.last {
                    return true;
                }
                next = held.range.last + 1;
            }
        }
        false
    }

    /// The parts of a range that an owner does not hold exclusively; true: it has a shared lock there.
    pub(crate) fn less_than_exclusive(&self, owner: RangeOwner, range: ByteRange) -> Vec<(ByteRange, bool)> {
        let (mut parts, mut next) = (Vec::new(), Some(range.first));
        for held in self.held.iter().filter(|held| held.owner == owner) {
            let (Some(first), Some(common)) = (next, held.range.common(range)) else { continue };
            let gap = common.first.checked_sub(1).and_then(|last| ByteRange::new(first, last));
            parts.extend(gap.map(|gap| (gap, false)));
            parts.extend((!held.exclusive).then_some((common, true)));
            next = common.last.checked_add(1);
        }
        parts.extend(next.and_then(|first| ByteRange::new(first, range.last)).map(|gap| (gap, false)));
        parts
    }

    /// An owner has no more than a shared lock in a range from now on, or nothing at all. False if that changes nothing.
    pub(crate) fn reduce(&mut self, owner: RangeOwner, range: ByteRange, shared: bool) -> bool {
        if !shared {
            return self.carve(owner, range);
        }
        let exclusive = self.exclusive_within(owner, range);
        for lock in &exclusive {
            self.put(&RangeLock { exclusive: false, ..*lock });
        }
        !exclusive.is_empty()
    }

    /// One node tells the other that an owner has given up something.
    pub(crate) fn count_give(&mut self, owner: RangeOwner, range: ByteRange) {
        for wish in self.wishes.iter_mut().filter(|wish| wish.lock.owner == owner && wish.lock.range.overlaps(range)) {
            wish.round = wish.round.saturating_add(1);
        }
    }

    /// Forgets what nodes have held, and what they have wanted. False if there was nothing.
    pub(crate) fn forget(&mut self, holder: impl Fn(NodeId) -> bool, asker: impl Fn(NodeId) -> bool) -> bool {
        let before = (self.held.len(), self.wishes.len());
        self.held.retain(|lock| !holder(lock.owner.node));
        self.wishes.retain(|wish| !asker(wish.lock.owner.node));
        before != (self.held.len(), self.wishes.len())
    }

    /// Takes a range away from what an owner holds; what is left on both sides stays.
    fn carve(&mut self, owner: RangeOwner, range: ByteRange) -> bool {
        let mut left = Vec::new();
        let before = self.held.len();
        self.held.retain(|lock| {
            if lock.owner != owner || !lock.range.overlaps(range) {
                return true;
            }
            let before = range.first.checked_sub(1).and_then(|last| ByteRange::new(lock.range.first, last));
            let behind = range.last.checked_add(1).and_then(|first| ByteRange::new(first, lock.range.last));
            left.extend(before.into_iter().chain(behind).map(|range| RangeLock { range, ..*lock }));
            false
        });
        let carved = self.held.len() != before;
        for lock in left {
            self.insert(lock);
        }
        carved
    }

    /// Gives an owner a range, instead of what it had there, and joins it with its neighbours.
    pub(crate) fn put(&mut self, lock: &RangeLock) {
        self.carve(lock.owner, lock.range);
        let mut whole = *lock;
        self.held.retain(|held| {
            let joins = held.owner == lock.owner && held.exclusive == lock.exclusive && held.range.touches(lock.range);
            if joins {
                whole.range.first = whole.range.first.min(held.range.first);
                whole.range.last = whole.range.last.max(held.range.last);
            }
            !joins
        });
        self.insert(whole);
    }

    fn insert(&mut self, lock: RangeLock) {
        let at = self.held.partition_point(|held| *held < lock);
        self.held.insert(at, lock);
    }
}
