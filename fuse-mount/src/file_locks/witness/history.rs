//! The file locks that this node's programs have used, by epoch, and the questions that peers ask about them.

use std::collections::{BTreeMap, HashMap};

use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::kernel::{Lock, LockKind, NodeId};

/// Beyond this many uses, the oldest epoch is forgotten.
const USES_MAX: usize = 65_536;

/// Locks of one kind on one file, with a range that contains them all. It is also their form on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
pub(super) struct Claim {
    inode: U64,
    start: U64,
    end: U64,
    flags: u8,
}

const EXCLUSIVE: u8 = 1;
const FLOCK: u8 = 2;

impl Claim {
    pub(super) fn of(node: NodeId, lock: Lock) -> Self {
        let flags = u8::from(lock.kind == LockKind::Exclusive) * EXCLUSIVE + u8::from(lock.flock) * FLOCK;
        let (start, end) = if lock.flock { (0, u64::MAX) } else { (lock.start, lock.end) };
        Self { inode: node.0.into(), start: start.into(), end: end.into(), flags }
    }

    pub(super) fn node(self) -> NodeId {
        NodeId(self.inode.get())
    }

    fn conflicts(self, other: Self) -> bool {
        (self.inode, self.flags & FLOCK) == (other.inode, other.flags & FLOCK)
            && (self.flags | other.flags) & EXCLUSIVE != 0
            && self.start <= other.end
            && other.start <= self.end
    }
}

/// At most one claim for each file and kind of lock.
#[derive(Debug, Default)]
pub(super) struct Claims(HashMap<(u64, u8), Claim>);

impl Claims {
    pub(super) fn add(&mut self, claim: Claim) {
        let hull = self.0.entry((claim.inode.get(), claim.flags)).or_insert(claim);
        (hull.start, hull.end) = (hull.start.min(claim.start), hull.end.max(claim.end));
    }

    pub(super) fn into_vec(self) -> Vec<Claim> {
        self.0.into_values().collect()
    }

    fn conflicts(&self, claim: Claim) -> bool {
        let kinds = [claim.flags & FLOCK, claim.flags & FLOCK | EXCLUSIVE];
        kinds.iter().filter_map(|flags| self.0.get(&(claim.inode.get(), *flags))).any(|used| used.conflicts(claim))
    }
}

/// A question is an epoch and at most this many claims. The answer repeats it, and adds a byte with one bit for each
/// claim that conflicts with a later use. Both fit into a glimpse.
pub(super) const CLAIMS_MAX: usize = 3;
/// In that byte: no lock at all was used after the epoch.
pub(super) const UNUSED: u8 = 0x80;

pub(super) fn question(epoch: u64, claims: &[Claim]) -> Vec<u8> {
    [&epoch.to_le_bytes(), claims.as_bytes()].concat()
}

#[derive(Debug, Default)]
pub(super) struct History {
    epochs: BTreeMap<u64, Claims>,
    /// Uses up to this epoch are forgotten.
    forgotten: u64,
    /// Tests in flight. Their result may be older than a question, and reach the program after the answer.
    pub(super) tests: Vec<Claim>,
}

impl History {
    pub(super) fn add(&mut self, epoch: u64, claim: Claim) {
        if epoch <= self.forgotten {
            return;
        }
        self.epochs.entry(epoch).or_default().add(claim);
        if self.epochs.values().map(|claims| claims.0.len()).sum::<usize>() > USES_MAX {
            self.forgotten = self.epochs.pop_first().map_or(epoch, |(oldest, _)| oldest);
        }
    }

    /// `None`: the question is malformed.
    pub(super) fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        let (epoch, claims) = U64::read_from_prefix(question).ok()?;
        let claims = <[Claim]>::ref_from_bytes(claims).ok().filter(|claims| claims.len() <= CLAIMS_MAX)?;
        let later = || self.epochs.range(epoch.get().saturating_add(1)..).map(|(_, claims)| claims);
        let is_forgotten = self.forgotten > epoch.get();
        let conflicts = |claim: Claim| {
            is_forgotten || later().any(|used| used.conflicts(claim)) || self.tests.iter().any(|it| it.conflicts(claim))
        };
        let verdict = if is_forgotten || later().next().is_some() || !self.tests.is_empty() {
            claims.iter().rev().fold(0, |bits, claim| bits << 1 | u8::from(conflicts(*claim)))
        } else {
            UNUSED
        };
        Some([question, &[verdict]].concat())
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
