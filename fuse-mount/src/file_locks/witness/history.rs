//! Remembers which file locks this node's programs have used in each epoch, and answers the queries of peers about
//! them.
//!
//! A peer that reclaims locks after a crash sends a *query*: the last epoch in which it held them, and a few of the
//! locks. The *verdict* in the reply says which of them conflict with a lock that was used here in a later epoch. The
//! history is approximate, but only ever reports too many conflicts.
//!
//! ```text
//! query:  epoch (8 bytes, little-endian), 0 to 3 `LockUse`s (25 bytes each)
//! reply:  the query, verdict (1 byte: bit N is set if `LockUse` N conflicts; or `NO_LATER_USE`)
//! ```

use std::collections::{BTreeMap, HashMap};

use fuse::{AdvisoryLock, FuseNodeId, LockKind};
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The limit on the entries of all epochs together. Beyond it, the oldest epoch is forgotten.
const USES_MAX: usize = 65_536;

/// One or more locks of the same kind on one file, with a byte range that contains them all. This is also the wire
/// format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
pub(super) struct LockUse {
    inode: U64,
    start: U64,
    /// The last byte.
    end: U64,
    /// The kind of lock: a combination of `EXCLUSIVE` and `FLOCK`.
    flags: u8,
}

const EXCLUSIVE: u8 = 1;
const FLOCK: u8 = 2;

impl LockUse {
    pub(super) fn of(node: FuseNodeId, lock: AdvisoryLock) -> Self {
        let mut flags = 0;
        if lock.kind == LockKind::Exclusive {
            flags |= EXCLUSIVE;
        }
        if lock.flock {
            flags |= FLOCK;
        }
        let (start, end) = if lock.flock { (0, u64::MAX) } else { (lock.start, lock.end) };
        Self { inode: node.0.into(), start: start.into(), end: end.into(), flags }
    }

    pub(super) fn node(self) -> FuseNodeId {
        FuseNodeId(self.inode.get())
    }

    fn conflicts(self, other: Self) -> bool {
        // flock(2) and fcntl(2) locks never conflict with each other.
        let is_same_call = (self.flags & FLOCK) == (other.flags & FLOCK);
        let is_either_exclusive = (self.flags | other.flags) & EXCLUSIVE != 0;
        let overlaps = self.start <= other.end && other.start <= self.end;
        self.inode == other.inode && is_same_call && is_either_exclusive && overlaps
    }
}

/// A set of lock uses, keyed by inode and flags. Uses with the same key are merged into one.
#[derive(Debug, Default)]
pub(super) struct LockUses(HashMap<(u64, u8), LockUse>);

impl LockUses {
    pub(super) fn add(&mut self, lock_use: LockUse) {
        let merged = self.0.entry((lock_use.inode.get(), lock_use.flags)).or_insert(lock_use);
        merged.start = merged.start.min(lock_use.start);
        merged.end = merged.end.max(lock_use.end);
    }

    pub(super) fn into_vec(self) -> Vec<LockUse> {
        self.0.into_values().collect()
    }

    fn conflicts(&self, lock_use: LockUse) -> bool {
        // Only the shared and the exclusive entry for the same file and system call can conflict.
        let shared = lock_use.flags & FLOCK;
        let exclusive = shared | EXCLUSIVE;
        let used = [shared, exclusive].map(|flags| self.0.get(&(lock_use.inode.get(), flags)));
        used.into_iter().flatten().any(|used| used.conflicts(lock_use))
    }
}

/// The most lock uses in one query. With more, the reply would not fit into a glimpse.
pub(super) const QUERY_USES_MAX: usize = 3;
/// The verdict of a node that has used no lock at all after the epoch. It needs no further query.
pub(super) const NO_LATER_USE: u8 = 0x80;

pub(super) fn encode_query(epoch: u64, uses: &[LockUse]) -> Vec<u8> {
    [&epoch.to_le_bytes(), uses.as_bytes()].concat()
}

/// The locks that this node's programs have used, by the epoch of their use.
#[derive(Debug, Default)]
pub(super) struct UseHistory {
    epochs: BTreeMap<u64, LockUses>,
    /// The uses of this epoch and all earlier ones are forgotten.
    forgotten_epoch: u64,
    /// The F_GETLK calls in flight, which count as uses. Their result may be older than a query, and reach the program
    /// after the reply.
    pub(super) pending_tests: Vec<LockUse>,
}

impl UseHistory {
    pub(super) fn add(&mut self, epoch: u64, lock_use: LockUse) {
        if epoch <= self.forgotten_epoch {
            return;
        }
        self.epochs.entry(epoch).or_default().add(lock_use);
        let entries: usize = self.epochs.values().map(|uses| uses.0.len()).sum();
        if entries > USES_MAX
            && let Some((oldest, _)) = self.epochs.pop_first()
        {
            self.forgotten_epoch = oldest;
        }
    }

    /// Returns the reply to a query, or `None` if the query is malformed.
    pub(super) fn reply_to(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (epoch, uses) = U64::read_from_prefix(query).ok()?;
        let uses = <[LockUse]>::ref_from_bytes(uses).ok()?;
        if uses.len() > QUERY_USES_MAX {
            return None;
        }
        let mut reply = query.to_vec();
        reply.push(self.verdict(epoch.get(), uses));
        Some(reply)
    }

    /// Sets bit N if the Nth of the given locks conflicts with a use after `epoch`.
    fn verdict(&self, epoch: u64, uses: &[LockUse]) -> u8 {
        let later_epochs: Vec<&LockUses> = self.epochs.range(epoch.saturating_add(1)..).map(|(_, used)| used).collect();
        // If a later epoch is forgotten, any lock may have been used in it.
        let has_forgotten = self.forgotten_epoch > epoch;
        if !has_forgotten && later_epochs.is_empty() && self.pending_tests.is_empty() {
            return NO_LATER_USE;
        }
        let mut bits = 0;
        for (index, &lock_use) in uses.iter().enumerate() {
            let was_used = later_epochs.iter().any(|used| used.conflicts(lock_use));
            let is_being_tested = self.pending_tests.iter().any(|test| test.conflicts(lock_use));
            if has_forgotten || was_used || is_being_tested {
                bits |= 1 << index;
            }
        }
        bits
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lock_use(inode: u64, kind: LockKind, start: u64, end: u64) -> LockUse {
        LockUse::of(FuseNodeId(inode), AdvisoryLock { owner: 1, start, end, kind, pid: 1, flock: false })
    }

    fn verdict(history: &UseHistory, epoch: u64, uses: &[LockUse]) -> u8 {
        let reply = history.reply_to(&encode_query(epoch, uses)).unwrap();
        assert!(reply.len() <= dlm::VALUE_BYTES_MAX);
        *reply.last().unwrap()
    }

    #[test]
    fn only_a_conflicting_use_in_a_later_epoch_counts() {
        let (mut history, shared, exclusive) = (UseHistory::default(), LockKind::Shared, LockKind::Exclusive);
        history.add(4, lock_use(7, exclusive, 0, 99));
        history.add(5, lock_use(7, shared, 10, 19));
        let uses = [lock_use(7, shared, 0, 99), lock_use(7, exclusive, 19, 19), lock_use(7, exclusive, 20, 29)];
        assert_eq!([3, 4, 5].map(|epoch| verdict(&history, epoch, &uses)), [0b111, 0b010, NO_LATER_USE]);
        history.pending_tests.push(lock_use(7, exclusive, 25, 25));
        assert_eq!(verdict(&history, 5, &uses), 0b101);
    }

    #[test]
    fn everything_conflicts_with_a_forgotten_epoch() {
        let mut history = UseHistory::default();
        (0..=USES_MAX as u64).for_each(|inode| history.add(5, lock_use(inode + 10, LockKind::Shared, 0, 0)));
        let uses = [lock_use(7, LockKind::Shared, 0, 0)];
        assert_eq!([4, 5].map(|epoch| verdict(&history, epoch, &uses)), [1, NO_LATER_USE]);
        assert!(history.epochs.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn only_well_formed_queries_get_a_reply(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let mut history = UseHistory::default();
            history.add(u64::MAX, lock_use(7, LockKind::Exclusive, 0, 0));
            prop_assert_eq!(history.reply_to(&bytes).is_some(), [8, 33, 58, 83].contains(&bytes.len()));
        }
    }
}
