//! The file locks that the kernel has been granted, with the rules of fcntl(2) and flock(2).
//!
//! A lock is recorded before its reply and removed before its release is executed. A crash in between leaves the
//! request to the next daemon, which repeats it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::super::super::{Lock, LockKind, NodeId};
use super::super::ledger::{Ledger, Record, Table};

/// The words of a record.
const HANDLE: usize = 0;
const NODE: usize = 1;
const OWNER: usize = 2;
const START: usize = 3;
const END: usize = 4;
const FLAGS: usize = 5;
const PID: usize = 6;

const EXCLUSIVE: u64 = 1;
const FLOCK: u64 = 2;

fn lock_of(record: Record) -> Lock {
    Lock {
        owner: record.get(OWNER),
        start: record.get(START),
        end: record.get(END),
        kind: if record.get(FLAGS) & EXCLUSIVE == 0 { LockKind::Shared } else { LockKind::Exclusive },
        pid: u32::try_from(record.get(PID)).unwrap_or(0),
        flock: record.get(FLAGS) & FLOCK != 0,
    }
}

/// The locks in a ledger, each with its inode and handle.
pub(super) fn recorded(ledger: &Ledger) -> impl Iterator<Item = (NodeId, u64, Lock)> {
    ledger.records(Table::Locks).into_iter().map(|it| (NodeId(it.get(NODE)), it.get(HANDLE), lock_of(it)))
}

#[derive(Debug)]
pub(super) struct Locks {
    ledger: Arc<Ledger>,
    of: HashMap<NodeId, Vec<Record>>,
}

impl Locks {
    pub(super) fn load(ledger: Arc<Ledger>) -> Self {
        let mut of = HashMap::<_, Vec<_>>::new();
        ledger.records(Table::Locks).into_iter().for_each(|it| of.entry(NodeId(it.get(NODE))).or_default().push(it));
        Self { ledger, of }
    }

    pub(super) fn files(&self) -> impl Iterator<Item = NodeId> {
        self.of.keys().copied()
    }

    /// The handles through which an inode is locked, with repetitions.
    pub(super) fn handles(&self, id: NodeId) -> impl Iterator<Item = u64> {
        self.of.get(&id).into_iter().flatten().map(|record| record.get(HANDLE))
    }

    /// The handles, on any file, with a byte-range lock of a process that has one through `handles`.
    pub(super) fn handles_of_owners(&self, handles: &HashSet<u64>) -> Vec<u64> {
        let ranges = || self.of.values().flatten().filter(|record| record.get(FLAGS) & FLOCK == 0);
        let owners: HashSet<u64> =
            ranges().filter(|it| handles.contains(&it.get(HANDLE))).map(|it| it.get(OWNER)).collect();
        ranges().filter(|record| owners.contains(&record.get(OWNER))).map(|record| record.get(HANDLE)).collect()
    }

    pub(super) fn is_exclusive(&self, id: NodeId, handle: u64) -> bool {
        self.of.get(&id).into_iter().flatten().any(|it| it.get(HANDLE) == handle && it.get(FLAGS) & EXCLUSIVE != 0)
    }

    /// Replaces what the owner holds in the range of `lock`, which may be an unlock.
    pub(super) fn set(&mut self, id: NodeId, handle: u64, mut lock: Lock) {
        if lock.flock {
            (lock.start, lock.end) = (0, u64::MAX);
        }
        let (start, end) = (lock.start, lock.end);
        let replaced = self.extract(id, |held, through| {
            let reach = u64::from(held.kind == lock.kind);
            // The kernel reuses the owner of a flock(2) lock before it has sent the RELEASE that ends that lock.
            let is_own = if lock.flock { through == handle } else { held.owner == lock.owner };
            (is_own && held.flock == lock.flock)
                && held.start <= end.saturating_add(reach)
                && start <= held.end.saturating_add(reach)
        });
        for record in &replaced {
            let held = lock_of(*record);
            if held.kind == lock.kind {
                (lock.start, lock.end) = (lock.start.min(held.start), lock.end.max(held.end));
                continue;
            }
            if held.start < start {
                self.add(id, record.get(HANDLE), Lock { end: start - 1, ..held });
            }
            if held.end > end {
                self.add(id, record.get(HANDLE), Lock { start: end + 1, ..held });
            }
        }
        if lock.kind != LockKind::Unlock {
            self.add(id, handle, lock);
        }
        // Last, so that no crash loses the rest of a range.
        replaced.into_iter().for_each(|record| self.ledger.free(Table::Locks, record));
    }

    /// Removes the locks of an inode for which `ends(lock, handle)` holds.
    pub(super) fn remove(&mut self, id: NodeId, ends: impl Fn(Lock, u64) -> bool) {
        self.extract(id, ends).into_iter().for_each(|record| self.ledger.free(Table::Locks, record));
    }

    fn extract(&mut self, id: NodeId, matches: impl Fn(Lock, u64) -> bool) -> Vec<Record> {
        let Some(records) = self.of.get_mut(&id) else { return Vec::new() };
        let extracted = records.extract_if(.., |record| matches(lock_of(*record), record.get(HANDLE))).collect();
        if records.is_empty() {
            self.of.remove(&id);
        }
        extracted
    }

    fn add(&mut self, id: NodeId, handle: u64, lock: Lock) {
        let flags = u64::from(lock.kind == LockKind::Exclusive) * EXCLUSIVE + u64::from(lock.flock) * FLOCK;
        let words = [handle, id.0, lock.owner, lock.start, lock.end, flags, lock.pid.into()];
        self.of.entry(id).or_default().push(self.ledger.insert(Table::Locks, &words));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_records_are_the_merged_ranges_of_each_owner(
            requests in prop::collection::vec((0_usize..2, 0_usize..12, 0_usize..12, 0_usize..3), 1..30),
        ) {
            let ledger = Arc::new(Ledger::create().unwrap());
            let (mut locks, mut bytes) = (Locks::load(Arc::clone(&ledger)), [[LockKind::Unlock; 12]; 2]);
            for (owner, a, b, kind) in requests {
                let (start, end) = (a.min(b), a.max(b));
                let kind = [LockKind::Shared, LockKind::Exclusive, LockKind::Unlock][kind];
                bytes[owner][start..=end].fill(kind);
                let [owner, start, end] = [owner, start, end].map(|it| it as u64);
                locks.set(NodeId(9), 8, Lock { owner, start, end, kind, pid: 1, flock: false });
            }
            let mut expected = Vec::new();
            for (owner, bytes) in (0..).zip(bytes) {
                let mut start = 0;
                for run in bytes.chunk_by(|a, b| a == b) {
                    let end = start + run.len() as u64 - 1;
                    expected.push(Lock { owner, start, end, kind: run[0], pid: 1, flock: false });
                    start = end + 1;
                }
            }
            expected.retain(|lock| lock.kind != LockKind::Unlock);
            let mut found: Vec<Lock> = recorded(&ledger).map(|(_, _, lock)| lock).collect();
            found.sort_by_key(|lock| (lock.owner, lock.start));
            prop_assert_eq!(found, expected);
        }
    }
}
