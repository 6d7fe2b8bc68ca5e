//! The granted ranges of one file, indexed by owner and by position.

use std::collections::{BTreeMap, BTreeSet};

use super::intervals::Intervals;
use super::{ByteRange, RangeLock, RangeOwner};
use crate::name::NodeId;

#[derive(Debug, Default)]
pub(crate) struct GrantedRanges {
    /// Keyed by owner and last byte. The ranges of one owner are disjoint.
    by_owner: BTreeMap<(RangeOwner, u64), RangeLock>,
    /// Sorted by node, process, owner and last byte.
    by_process: BTreeSet<(NodeId, u32, u64, u64)>,
    /// The shared locks, then the exclusive ones.
    by_range: [Intervals<RangeLock>; 2],
}

const fn process_key(lock: &RangeLock) -> (NodeId, u32, u64, u64) {
    (lock.owner.node, lock.process, lock.owner.owner, lock.range.last)
}

impl GrantedRanges {
    pub(super) fn insert(&mut self, lock: RangeLock) {
        self.by_owner.insert((lock.owner, lock.range.last), lock);
        self.by_process.insert(process_key(&lock));
        self.by_range[usize::from(lock.exclusive)].insert(lock.range, lock);
    }

    pub(super) fn remove(&mut self, lock: &RangeLock) {
        self.by_owner.remove(&(lock.owner, lock.range.last));
        self.by_process.remove(&process_key(lock));
        self.by_range[usize::from(lock.exclusive)].remove(lock.range, lock);
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &RangeLock> {
        self.by_owner.values()
    }

    /// All locks, sorted by first byte.
    pub(crate) fn to_vec(&self) -> Vec<RangeLock> {
        let mut locks: Vec<_> = self.iter().copied().collect();
        locks.sort_unstable();
        locks
    }

    /// The locks of `owner` that overlap `range`, in order.
    pub(crate) fn of(&self, owner: RangeOwner, range: ByteRange) -> impl Iterator<Item = RangeLock> {
        let own = self.by_owner.range((owner, range.first)..=(owner, u64::MAX)).map(|(_, lock)| *lock);
        own.take_while(move |lock| lock.range.first <= range.last)
    }

    /// Whether the owner of `lock`, or its process, holds anything.
    pub(super) fn has_any(&self, lock: &RangeLock) -> bool {
        let key = |rest| (lock.owner.node, lock.process, rest, rest);
        self.of(lock.owner, ByteRange::WHOLE).next().is_some()
            || lock.process != 0 && self.by_process.range(key(0)..=key(u64::MAX)).next().is_some()
    }

    /// The locks that conflict with `lock`, in several sorted sequences.
    pub(crate) fn blockers(&self, lock: RangeLock) -> impl Iterator<Item = impl Iterator<Item = &RangeLock>> {
        let classes =
            self.by_range.iter().skip(usize::from(!lock.exclusive)).flat_map(move |it| it.by_class(lock.range));
        classes.map(move |class| class.flatten().filter(move |held| held.conflicts(&lock)))
    }

    /// The parts of `range` that `owner` holds exclusively.
    pub(crate) fn exclusive_within(&self, owner: RangeOwner, range: ByteRange) -> Vec<RangeLock> {
        let own = self.of(owner, range).filter(|held| held.exclusive);
        own.filter_map(|held| Some(RangeLock { range: held.range.intersection(range)?, ..held })).collect()
    }

    /// Whether the owner of `lock` already holds its whole range, in the same or a stronger mode.
    pub(crate) fn covers(&self, lock: &RangeLock) -> bool {
        self.less_than_exclusive(lock.owner, lock.range).iter().all(|(_, is_shared)| *is_shared && !lock.exclusive)
    }

    /// The parts of `range` that `owner` does not hold exclusively, each with whether it holds that part shared.
    pub(crate) fn less_than_exclusive(&self, owner: RangeOwner, range: ByteRange) -> Vec<(ByteRange, bool)> {
        let mut parts = Vec::new();
        let mut next = Some(range.first);
        for held in self.of(owner, range) {
            let (Some(first), Some(common)) = (next, held.range.intersection(range)) else { continue };
            let gap = common.first.checked_sub(1).and_then(|last| ByteRange::new(first, last));
            parts.extend(gap.map(|gap| (gap, false)));
            parts.extend((!held.exclusive).then_some((common, true)));
            next = common.last.checked_add(1);
        }
        parts.extend(next.and_then(|first| ByteRange::new(first, range.last)).map(|gap| (gap, false)));
        parts
    }
}
