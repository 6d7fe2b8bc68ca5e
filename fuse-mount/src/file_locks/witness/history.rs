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

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::kernel::{Lock, LockKind, NodeId};

/// The limit on the entries of all epochs together. Beyond it, the oldest epoch is forgotten.
const USES_MAX: usize = 65_536;

/// One or more locks of the same kind on one file, with a byte range that contains them all. This is also the wire
/// format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
pub(super) struct Claim {
    inode: U64,
    start: U64,
    /// The last byte.
    end: U64,
    /// The kind of lock: a combination of `EXCLUSIVE` and `FLOCK`.
    flags: u8,
}

const EXCLUSIVE: u8 = 1;
const FLOCK: u8 = 2;

impl Claim {
    pub(super) fn of(node: NodeId, lock: Lock) -> Self {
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

    pub(super) fn node(self) -> NodeId {
        NodeId(self.inode.get())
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
pub(super) struct Claims(HashMap<(u64, u8), Claim>);

impl Claims {
    pub(super) fn add(&mut self, claim: Claim) {
        let hull = self.0.entry((claim.inode.get(), claim.flags)).or_insert(claim);
        hull.start = hull.start.min(claim.start);
        hull.end = hull.end.max(claim.end);
    }

    pub(super) fn into_vec(self) -> Vec<Claim> {
        self.0.into_values().collect()
    }

    fn conflicts(&self, claim: Claim) -> bool {
        // Only the shared and the exclusive entry for the same file and system call can conflict.
        let shared = claim.flags & FLOCK;
        let exclusive = shared | EXCLUSIVE;
        for flags in [shared, exclusive] {
            if let Some(used) = self.0.get(&(claim.inode.get(), flags))
                && used.conflicts(claim)
            {
                return true;
            }
        }
        false
    }
}

/// The number of lock uses in one query. With more, the reply would not fit into a glimpse.
pub(super) const CLAIMS_MAX: usize = 3;
/// The verdict of a node that has used no lock at all after the epoch. It needs no further query.
pub(super) const UNUSED: u8 = 0x80;

pub(super) fn question(epoch: u64, claims: &[Claim]) -> Vec<u8> {
    [&epoch.to_le_bytes(), claims.as_bytes()].concat()
}

/// The locks that this node's programs have used, by the epoch of their use.
#[derive(Debug, Default)]
pub(super) struct History {
    epochs: BTreeMap<u64, Claims>,
    /// The uses of this epoch and all earlier ones are forgotten.
    forgotten: u64,
    /// The F_GETLK calls in flight, which count as uses. Their result may be older than a query, and reach the program
    /// after the reply.
    pub(super) tests: Vec<Claim>,
}

impl History {
    pub(super) fn add(&mut self, epoch: u64, claim: Claim) {
        if epoch <= self.forgotten {
            return;
        }
        self.epochs.entry(epoch).or_default().add(claim);
        let entries: usize = self.epochs.values().map(|claims| claims.0.len()).sum();
        if entries > USES_MAX
            && let Some((oldest, _)) = self.epochs.pop_first()
        {
            self.forgotten = oldest;
        }
    }

    /// Returns the reply to a query, or `None` if the query is malformed.
    pub(super) fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        let (epoch, claims) = U64::read_from_prefix(question).ok()?;
        let claims = <[Claim]>::ref_from_bytes(claims).ok()?;
        if claims.len() > CLAIMS_MAX {
            return None;
        }
        let mut reply = question.to_vec();
        reply.push(self.verdict(epoch.get(), claims));
        Some(reply)
    }

    /// Sets bit N if the Nth of the given locks conflicts with a use after `epoch`.
    fn verdict(&self, epoch: u64, claims: &[Claim]) -> u8 {
        let later_epochs: Vec<&Claims> = self.epochs.range(epoch.saturating_add(1)..).map(|(_, used)| used).collect();
        // If a later epoch is forgotten, any lock may have been used in it.
        let has_forgotten = self.forgotten > epoch;
        if !has_forgotten && later_epochs.is_empty() && self.tests.is_empty() {
            return UNUSED;
        }
        let mut bits = 0;
        for (index, &claim) in claims.iter().enumerate() {
            let was_used = later_epochs.iter().any(|used| used.conflicts(claim));
            let is_being_tested = self.tests.iter().any(|test| test.conflicts(claim));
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

    fn claim(inode: u64, kind: LockKind, start: u64, end: u64) -> Claim {
        Claim::of(NodeId(inode), Lock { owner: 1, start, end, kind, pid: 1, flock: false })
    }

    fn verdict(history: &History, epoch: u64, claims: &[Claim]) -> u8 {
        let answer = history.answer(&question(epoch, claims)).unwrap();
        assert!(answer.len() <= dlm::VALUE_BYTES_MAX);
        *answer.last().unwrap()
    }

    #[test]
    fn only_a_conflicting_use_in_a_later_epoch_counts() {
        let (mut history, shared, exclusive) = (History::default(), LockKind::Shared, LockKind::Exclusive);
        history.add(4, claim(7, exclusive, 0, 99));
        history.add(5, claim(7, shared, 10, 19));
        let claims = [claim(7, shared, 0, 99), claim(7, exclusive, 19, 19), claim(7, exclusive, 20, 29)];
        assert_eq!([3, 4, 5].map(|epoch| verdict(&history, epoch, &claims)), [0b111, 0b010, UNUSED]);
        history.tests.push(claim(7, exclusive, 25, 25));
        assert_eq!(verdict(&history, 5, &claims), 0b101);
    }

    #[test]
    fn everything_conflicts_with_a_forgotten_epoch() {
        let mut history = History::default();
        (0..=USES_MAX as u64).for_each(|inode| history.add(5, claim(inode + 10, LockKind::Shared, 0, 0)));
        let claims = [claim(7, LockKind::Shared, 0, 0)];
        assert_eq!([4, 5].map(|epoch| verdict(&history, epoch, &claims)), [1, UNUSED]);
        assert!(history.epochs.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn only_whole_questions_are_answered(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
            let mut history = History::default();
            history.add(u64::MAX, claim(7, LockKind::Exclusive, 0, 0));
            prop_assert_eq!(history.answer(&bytes).is_some(), [8, 33, 58, 83].contains(&bytes.len()));
        }
    }
}
