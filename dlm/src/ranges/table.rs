//! The table of byte-range locks and requests of one file. A change examines only the requests that it can affect.
//!
//! Requests for the same range and mode form a *queue*. A release makes the first request of each queue that it
//! overlaps *due* for examination. A due request that no holder blocks makes the next one of its queue due. If a holder
//! blocks it, that holder blocks the whole queue, except for its own requests.

use std::collections::{BTreeMap, BTreeSet};

use super::held::Held;
use super::intervals::Intervals;
use super::{ByteRange, RANGES_MAX, RangeAnswer, RangeLock, RangeManner, RangeOwner, RangeWish};
use crate::name::{NodeId, RangeId};
use crate::wire::Refusal;

/// The position of a request in the order of arrival.
type Arrival = u64;

/// The requests of an owner that has more than this are searched by position.
const OWNER_SCAN_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct RangeTable {
    held: Held,
    wishes: BTreeMap<Arrival, RangeWish>,
    by_id: BTreeMap<(NodeId, RangeId), Arrival>,
    by_owner: BTreeSet<(RangeOwner, Arrival)>,
    /// The queues of shared requests, then those of exclusive ones.
    queues: [Intervals<Arrival>; 2],
    due: BTreeSet<Arrival>,
    /// The requests without [`RangeLockRequest::since`], from which a deadlock probe has yet to start.
    unprobed: BTreeSet<Arrival>,
    /// Tests and cancelled requests, which add no lock.
    passive: BTreeSet<Arrival>,
    /// The number of locks and requests of each node.
    counts: BTreeMap<NodeId, usize>,
}

impl RangeTable {
    pub(crate) fn len(&self) -> usize {
        self.held.iter().len() + self.wishes.len()
    }

    pub(crate) const fn held(&self) -> &Held {
        &self.held
    }

    /// The requests, in order of arrival.
    pub(crate) fn wishes(&self) -> impl Iterator<Item = &RangeWish> {
        self.wishes.values()
    }

    /// The number of ranges that the owners on `node` hold and wait for.
    pub(crate) fn count(&self, node: NodeId) -> usize {
        self.counts.get(&node).copied().unwrap_or(0)
    }

    /// Whether this node, `me`, may make a further request. Passive requests have a limit of their own.
    pub(crate) fn admits(&self, me: NodeId, manner: RangeManner) -> bool {
        let count = self.count(me);
        count < 2 * RANGES_MAX && (manner == RangeManner::Test || count.saturating_sub(self.passive.len()) < RANGES_MAX)
    }

    /// Sets [`RangeLockRequest::ended`]. Returns false if there is no such request, or it has ended before.
    pub(crate) fn end_wish(&mut self, node: NodeId, id: RangeId) -> bool {
        self.passive.extend(self.by_id.get(&(node, id)));
        self.wish(node, id).is_some_and(|wish| !std::mem::replace(&mut wish.ended, true))
    }

    fn add_count(&mut self, node: NodeId, change: isize) {
        match self.count(node).saturating_add_signed(change) {
            0 => self.counts.remove(&node),
            count => self.counts.insert(node, count),
        };
    }

    pub(crate) fn get(&self, node: NodeId, id: RangeId) -> Option<&RangeWish> {
        self.wishes.get(self.by_id.get(&(node, id))?)
    }

    /// Returns a request for modification. The caller must not change its ID or its lock.
    pub(crate) fn wish(&mut self, node: NodeId, id: RangeId) -> Option<&mut RangeWish> {
        self.wishes.get_mut(self.by_id.get(&(node, id))?)
    }

    pub(crate) fn push_wish(&mut self, wish: RangeWish) {
        let (at, lock) = (self.wishes.last_key_value().map_or(0, |(last, _)| last + 1), wish.lock);
        self.by_id.insert((lock.owner.node, wish.id), at);
        self.by_owner.insert((lock.owner, at));
        self.queues[usize::from(lock.exclusive)].insert(lock.range, at);
        self.due.insert(at);
        self.unprobed.insert(at);
        self.passive.extend((wish.manner == RangeManner::Test).then_some(at));
        self.add_count(lock.owner.node, 1);
        self.wishes.insert(at, wish);
    }

    pub(crate) fn take_wish(&mut self, node: NodeId, id: RangeId) -> Option<RangeWish> {
        let at = self.by_id.remove(&(node, id))?;
        let wish = self.wishes.remove(&at)?;
        self.by_owner.remove(&(wish.lock.owner, at));
        self.queues[usize::from(wish.lock.exclusive)].remove(wish.lock.range, &at);
        self.due.remove(&at);
        self.unprobed.remove(&at);
        self.passive.remove(&at);
        self.add_count(node, -1);
        self.wake_next(at, wish.lock);
        if wish.lock.exclusive && wish.manner == RangeManner::Wait {
            // Shared requests may have yielded to it.
            self.wake(false, wish.lock.range);
        }
        Some(wish)
    }

    /// Makes the next deadlock search start from this request too. Returns false if there is no such request.
    pub(crate) fn probe_again(&mut self, node: NodeId, id: RangeId) -> bool {
        self.unprobed.extend(self.by_id.get(&(node, id)));
        let Some(wish) = self.wish(node, id) else { return false };
        wish.since = None;
        true
    }

    pub(crate) fn next_unprobed(&mut self) -> Option<&mut RangeWish> {
        self.wishes.get_mut(&self.unprobed.pop_first()?)
    }

    fn wake(&mut self, exclusive: bool, range: ByteRange) {
        self.due.extend(self.queues[usize::from(exclusive)].overlapping(range).filter_map(BTreeSet::first));
    }

    fn wake_next(&mut self, at: Arrival, lock: RangeLock) {
        let queue = self.queues[usize::from(lock.exclusive)].get(lock.range);
        self.due.extend(queue.and_then(|queue| queue.range(at + 1..).next()));
    }

    /// The requests of `owner` that overlap `range`.
    fn arrivals_of(&self, owner: RangeOwner, range: ByteRange) -> Vec<Arrival> {
        let matches = |at: &Arrival| {
            self.wishes.get(at).is_some_and(|it| it.lock.owner == owner && it.lock.range.overlaps(range))
        };
        let own = self.by_owner.range((owner, 0)..=(owner, Arrival::MAX)).map(|(_, at)| *at);
        if range == ByteRange::WHOLE || own.clone().nth(OWNER_SCAN_MAX).is_none() {
            return own.filter(matches).collect();
        }
        self.queues.iter().flat_map(|queues| queues.overlapping(range)).flatten().copied().filter(matches).collect()
    }

    pub(crate) fn wishes_of(&self, owner: RangeOwner) -> impl Iterator<Item = &RangeWish> {
        self.arrivals_of(owner, ByteRange::WHOLE).into_iter().filter_map(|at| self.wishes.get(&at))
    }

    /// The earlier request that the one at `at` yields to.
    fn precedes(&self, at: Arrival) -> Option<RangeLock> {
        let yields = |wish: &&RangeWish| wish.id.yields() && !wish.lock.exclusive && !self.held.has_any(&wish.lock);
        let (RangeWish { lock, .. }, [_, writers]) = (self.wishes.get(&at).filter(yields)?, &self.queues);
        let mut earlier =
            writers.overlapping(lock.range).flat_map(|queue| queue.range(..at)).filter_map(|at| self.wishes.get(at));
        earlier.find(|wish| wish.manner == RangeManner::Wait && wish.lock.conflicts(lock)).map(|wish| wish.lock)
    }

    /// Decides a due request and removes it. Returns `None` if it has to wait.
    fn examine(&mut self, at: Arrival) -> Option<(RangeWish, RangeAnswer)> {
        let &RangeWish { id, lock, manner, .. } = self.wishes.get(&at)?;
        let blocker = self.held.blockers(lock).filter_map(|mut sorted| sorted.next()).min().copied();
        let answer = match (manner, blocker) {
            (RangeManner::Test, Some(blocker)) => RangeAnswer::InTheWay(blocker),
            (RangeManner::Test, None) => RangeAnswer::Free,
            (RangeManner::Try, Some(_)) => RangeAnswer::Refused(Refusal::WouldWait),
            (RangeManner::Try, None) => self.precedes(at).map_or(RangeAnswer::Granted, RangeAnswer::InTheWay),
            (RangeManner::Wait, Some(blocker)) => {
                self.due.extend(self.arrivals_of(blocker.owner, lock.range).into_iter().filter(|other| *other > at));
                return None;
            }
            (RangeManner::Wait, None) if self.precedes(at).is_some() => {
                self.wake_next(at, lock);
                return None;
            }
            (RangeManner::Wait, None) => RangeAnswer::Granted,
        };
        Some((self.take_wish(lock.owner.node, id)?, answer))
    }

    /// The next request that the master can answer now. An owner on another node than `me` keeps its exclusive ranges,
    /// because it relies on them until it has received the grant of a shared lock.
    pub(crate) fn next_answer(&mut self, me: NodeId) -> Option<(RangeWish, RangeAnswer)> {
        loop {
            let at = self.due.pop_first()?;
            let Some((wish, answer)) = self.examine(at) else { continue };
            let RangeLock { owner, range, exclusive, .. } = wish.lock;
            if answer == RangeAnswer::Granted {
                if !self.held.has_any(&wish.lock) {
                    // Once the owner holds a range, its other requests stop yielding.
                    self.due.extend(self.arrivals_of(owner, ByteRange::WHOLE));
                }
                let keeps = owner.node != me && !exclusive && !mutant!(ExclusiveRangeTakenAway);
                let kept = if keeps { self.held.exclusive_within(owner, range) } else { Vec::new() };
                self.put(&wish.lock);
                kept.iter().for_each(|lock| self.put(lock));
            }
            return Some((wish, answer));
        }
    }

    /// Releases an owner's locks within `range`, or only downgrades them if `shared`. Returns whether anything changed.
    pub(crate) fn reduce(&mut self, owner: RangeOwner, range: ByteRange, shared: bool) -> bool {
        if !shared {
            return self.carve(owner, range);
        }
        let exclusive = self.held.exclusive_within(owner, range);
        for lock in &exclusive {
            self.put(&RangeLock { exclusive: false, ..*lock });
        }
        !exclusive.is_empty()
    }

    /// Counts a `RangeGiven` message in the `round` of each request of `owner` that overlaps `range`. Its sender and
    /// its receiver both call this.
    pub(crate) fn count_give(&mut self, owner: RangeOwner, range: ByteRange) {
        for at in self.arrivals_of(owner, range) {
            self.wishes.entry(at).and_modify(|wish| wish.round = wish.round.saturating_add(1));
        }
    }

    /// Drops the locks of the nodes that `drops_locks` selects, and the requests of those that `drops_requests`
    /// selects. Returns whether there were any.
    pub(crate) fn forget(&mut self, holder: impl Fn(NodeId) -> bool, asker: impl Fn(NodeId) -> bool) -> bool {
        let held: Vec<_> = self.held.iter().filter(|lock| holder(lock.owner.node)).copied().collect();
        let wishes: Vec<_> = self.by_id.keys().filter(|(node, _)| asker(*node)).copied().collect();
        wishes.iter().for_each(|(node, id)| _ = self.take_wish(*node, *id));
        held.iter().for_each(|lock| _ = self.carve(lock.owner, lock.range));
        !held.is_empty() || !wishes.is_empty()
    }

    /// Removes `range` from an owner's locks, splitting them if needed, and wakes the requests that this may unblock.
    fn carve(&mut self, owner: RangeOwner, range: ByteRange) -> bool {
        let carved: Vec<_> = self.held.of(owner, range).collect();
        for lock in &carved {
            self.remove(lock);
            let before = range.first.checked_sub(1).and_then(|last| ByteRange::new(lock.range.first, last));
            let behind = range.last.checked_add(1).and_then(|first| ByteRange::new(first, lock.range.last));
            before.into_iter().chain(behind).for_each(|range| self.insert(RangeLock { range, ..*lock }));
            let released = lock.range.common(range).unwrap_or(range);
            self.wake(true, released);
            if lock.exclusive {
                self.wake(false, released);
            }
        }
        !carved.is_empty()
    }

    /// Adds a lock, replacing its owner's locks within the range, and merges it with adjacent locks of the same type.
    pub(crate) fn put(&mut self, lock: &RangeLock) {
        self.carve(lock.owner, lock.range);
        let neighbours = self.held.of(lock.owner, lock.range.widened()).filter(|held| held.exclusive == lock.exclusive);
        let mut range = lock.range;
        for held in neighbours.collect::<Vec<_>>() {
            self.remove(&held);
            range = ByteRange { first: range.first.min(held.range.first), last: range.last.max(held.range.last) };
        }
        self.insert(RangeLock { range, ..*lock });
    }

    fn insert(&mut self, lock: RangeLock) {
        self.add_count(lock.owner.node, 1);
        self.held.insert(lock);
    }

    fn remove(&mut self, lock: &RangeLock) {
        self.add_count(lock.owner.node, -1);
        self.held.remove(lock);
    }
}
