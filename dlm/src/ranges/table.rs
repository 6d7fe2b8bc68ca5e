//! The table of byte-range locks and requests of one file. A change examines only the requests that it can affect.
//!
//! Requests for the same range and mode form a *queue*. A release makes the first request of each queue that it
//! overlaps *due* for examination. A due request that no holder blocks makes the next one of its queue due. If a holder
//! blocks it, that holder blocks the whole queue, except for its own requests.

use std::collections::{BTreeMap, BTreeSet};

use super::granted::GrantedRanges;
use super::intervals::Intervals;
use super::{ByteRange, RANGES_MAX, RangeAnswer, RangeFlags, RangeLock, RangeLockRequest, RangeOwner};
use crate::invariant::required;
use crate::name::{NodeId, RangeId};
use crate::wire::Refusal;

/// The position of a request in the order of arrival.
type Arrival = u64;

/// The requests of an owner that has more than this are searched by position.
const OWNER_SCAN_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct RangeTable {
    held: GrantedRanges,
    requests: BTreeMap<Arrival, RangeLockRequest>,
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
        self.held.iter().len() + self.requests.len()
    }

    pub(crate) const fn held(&self) -> &GrantedRanges {
        &self.held
    }

    /// The requests, in order of arrival.
    pub(crate) fn requests(&self) -> impl Iterator<Item = &RangeLockRequest> {
        self.requests.values()
    }

    /// The number of ranges that the owners on `node` hold and wait for.
    pub(crate) fn count(&self, node: NodeId) -> usize {
        self.counts.get(&node).copied().unwrap_or(0)
    }

    /// Whether this node, `me`, may make a further request. Passive requests have a limit of their own.
    pub(crate) fn admits(&self, me: NodeId, flags: RangeFlags) -> bool {
        let count = self.count(me);
        count < 2 * RANGES_MAX && (flags == RangeFlags::Test || count.saturating_sub(self.passive.len()) < RANGES_MAX)
    }

    /// Sets [`RangeLockRequest::ended`]. Returns false if there is no such request, or it has ended before.
    pub(crate) fn end_request(&mut self, node: NodeId, id: RangeId) -> bool {
        self.passive.extend(self.by_id.get(&(node, id)));
        self.request_mut(node, id).is_some_and(|request| !std::mem::replace(&mut request.ended, true))
    }

    fn add_count(&mut self, node: NodeId, change: isize) {
        match self.count(node).saturating_add_signed(change) {
            0 => self.counts.remove(&node),
            count => self.counts.insert(node, count),
        };
    }

    pub(crate) fn get(&self, node: NodeId, id: RangeId) -> Option<&RangeLockRequest> {
        required(self.requests.get(self.by_id.get(&(node, id))?), "a range request")
    }

    /// Returns a request for modification. The caller must not change its ID or its lock.
    pub(crate) fn request_mut(&mut self, node: NodeId, id: RangeId) -> Option<&mut RangeLockRequest> {
        required(self.requests.get_mut(self.by_id.get(&(node, id))?), "a range request")
    }

    pub(crate) fn push_request(&mut self, request: RangeLockRequest) {
        let at = self.requests.last_key_value().map_or(0, |(last, _)| last + 1);
        let lock = request.lock;
        self.by_id.insert((lock.owner.node, request.id), at);
        self.by_owner.insert((lock.owner, at));
        self.queues[usize::from(lock.exclusive)].insert(lock.range, at);
        self.due.insert(at);
        self.unprobed.insert(at);
        self.passive.extend((request.flags == RangeFlags::Test).then_some(at));
        self.add_count(lock.owner.node, 1);
        self.requests.insert(at, request);
    }

    pub(crate) fn take_request(&mut self, node: NodeId, id: RangeId) -> Option<RangeLockRequest> {
        let at = self.by_id.remove(&(node, id))?;
        let request = required(self.requests.remove(&at), "a range request")?;
        self.by_owner.remove(&(request.lock.owner, at));
        self.queues[usize::from(request.lock.exclusive)].remove(request.lock.range, &at);
        self.due.remove(&at);
        self.unprobed.remove(&at);
        self.passive.remove(&at);
        self.add_count(node, -1);
        self.wake_next(at, request.lock);
        if request.lock.exclusive && request.flags == RangeFlags::Wait {
            // Shared requests may have yielded to it.
            self.wake(false, request.lock.range);
        }
        Some(request)
    }

    /// Makes the next deadlock search start from this request too. Returns false if there is no such request.
    pub(crate) fn probe_again(&mut self, node: NodeId, id: RangeId) -> bool {
        self.unprobed.extend(self.by_id.get(&(node, id)));
        let Some(request) = self.request_mut(node, id) else { return false };
        request.since = None;
        true
    }

    pub(crate) fn next_unprobed(&mut self) -> Option<&mut RangeLockRequest> {
        required(self.requests.get_mut(&self.unprobed.pop_first()?), "a range request")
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
            self.requests.get(at).is_some_and(|it| it.lock.owner == owner && it.lock.range.overlaps(range))
        };
        let own = self.by_owner.range((owner, 0)..=(owner, Arrival::MAX)).map(|(_, at)| *at);
        if range == ByteRange::WHOLE || own.clone().nth(OWNER_SCAN_MAX).is_none() {
            return own.filter(matches).collect();
        }
        self.queues.iter().flat_map(|queues| queues.overlapping(range)).flatten().copied().filter(matches).collect()
    }

    pub(crate) fn requests_of(&self, owner: RangeOwner) -> impl Iterator<Item = &RangeLockRequest> {
        self.arrivals_of(owner, ByteRange::WHOLE).into_iter().filter_map(|at| self.requests.get(&at))
    }

    /// The earlier request that the one at `at` yields to.
    fn yields_to(&self, at: Arrival) -> Option<RangeLock> {
        let yields = |request: &&RangeLockRequest| {
            request.id.yields() && !request.lock.exclusive && !self.held.has_any(&request.lock)
        };
        let RangeLockRequest { lock, .. } = self.requests.get(&at).filter(yields)?;
        let [_, writers] = &self.queues;
        let mut earlier =
            writers.overlapping(lock.range).flat_map(|queue| queue.range(..at)).filter_map(|at| self.requests.get(at));
        earlier
            .find(|request| request.flags == RangeFlags::Wait && request.lock.conflicts(lock))
            .map(|request| request.lock)
    }

    /// Decides a due request and removes it. Returns `None` if it has to wait.
    fn examine(&mut self, at: Arrival) -> Option<(RangeLockRequest, RangeAnswer)> {
        let &RangeLockRequest { id, lock, flags, .. } = required(self.requests.get(&at), "a range request")?;
        let blocker = self.held.blockers(lock).filter_map(|mut sorted| sorted.next()).min().copied();
        let answer = match (flags, blocker) {
            (RangeFlags::Test, Some(blocker)) => RangeAnswer::Conflict(blocker),
            (RangeFlags::Test, None) => RangeAnswer::Free,
            (RangeFlags::Try, Some(_)) => RangeAnswer::Refused(Refusal::WouldWait),
            (RangeFlags::Try, None) => self.yields_to(at).map_or(RangeAnswer::Granted, RangeAnswer::Conflict),
            (RangeFlags::Wait, Some(blocker)) => {
                self.due.extend(self.arrivals_of(blocker.owner, lock.range).into_iter().filter(|other| *other > at));
                return None;
            }
            (RangeFlags::Wait, None) if self.yields_to(at).is_some() => {
                self.wake_next(at, lock);
                return None;
            }
            (RangeFlags::Wait, None) => RangeAnswer::Granted,
        };
        Some((required(self.take_request(lock.owner.node, id), "a range request")?, answer))
    }

    /// The next request that the master can answer now. An owner on another node than `me` keeps its exclusive ranges,
    /// because it relies on them until it has received the grant of a shared lock.
    pub(crate) fn next_answer(&mut self, me: NodeId) -> Option<(RangeLockRequest, RangeAnswer)> {
        loop {
            let at = self.due.pop_first()?;
            let Some((request, answer)) = self.examine(at) else { continue };
            let RangeLock { owner, range, exclusive, .. } = request.lock;
            if answer == RangeAnswer::Granted {
                if !self.held.has_any(&request.lock) {
                    // Once the owner holds a range, its other requests stop yielding.
                    self.due.extend(self.arrivals_of(owner, ByteRange::WHOLE));
                }
                let keeps = owner.node != me && !exclusive && !mutant!(ExclusiveRangeTakenAway);
                let kept = if keeps { self.held.exclusive_within(owner, range) } else { Vec::new() };
                self.put(&request.lock);
                for lock in &kept {
                    self.put(lock);
                }
            }
            return Some((request, answer));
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

    /// Counts a `RangeRelease` message in the `round` of each request of `owner` that overlaps `range`. Its sender and
    /// its receiver both call this.
    pub(crate) fn count_release(&mut self, owner: RangeOwner, range: ByteRange) {
        for at in self.arrivals_of(owner, range) {
            self.requests.entry(at).and_modify(|request| request.round = request.round.saturating_add(1));
        }
    }

    /// Drops the locks of the nodes that `drops_locks` selects, and the requests of those that `drops_requests`
    /// selects. Returns whether there were any.
    pub(crate) fn purge(
        &mut self,
        drops_locks: impl Fn(NodeId) -> bool,
        drops_requests: impl Fn(NodeId) -> bool,
    ) -> bool {
        let held: Vec<_> = self.held.iter().filter(|lock| drops_locks(lock.owner.node)).copied().collect();
        let requests: Vec<_> = self.by_id.keys().filter(|(node, _)| drops_requests(*node)).copied().collect();
        for (node, id) in &requests {
            self.take_request(*node, *id);
        }
        for lock in &held {
            self.carve(lock.owner, lock.range);
        }
        !held.is_empty() || !requests.is_empty()
    }

    /// Removes `range` from an owner's locks, splitting them if needed, and wakes the requests that this may unblock.
    fn carve(&mut self, owner: RangeOwner, range: ByteRange) -> bool {
        let carved: Vec<_> = self.held.of(owner, range).collect();
        for lock in &carved {
            self.remove(lock);
            let before = range.first.checked_sub(1).and_then(|last| ByteRange::new(lock.range.first, last));
            let after = range.last.checked_add(1).and_then(|first| ByteRange::new(first, lock.range.last));
            for range in before.into_iter().chain(after) {
                self.insert(RangeLock { range, ..*lock });
            }
            let released = lock.range.intersection(range).unwrap_or(range);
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
        let adjacent = self.held.of(lock.owner, lock.range.widened()).filter(|held| held.exclusive == lock.exclusive);
        let mut range = lock.range;
        for held in adjacent.collect::<Vec<_>>() {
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
