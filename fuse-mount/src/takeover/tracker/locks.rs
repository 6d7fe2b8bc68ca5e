//! Records the granted file locks in the ledger, merging and splitting ranges as fcntl(2) and flock(2) do.
//!
//! A lock is recorded before its reply and removed before its release is executed. A crash in between leaves the
//! request to the next daemon, which repeats it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use fuse::{AdvisoryLock, FuseNodeId, LockKind};

use crate::takeover::DIRECTORY_LOCK;
use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable};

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

fn lock_of(record: LedgerRecord) -> AdvisoryLock {
    AdvisoryLock {
        owner: record.get(OWNER),
        start: record.get(START),
        end: record.get(END),
        kind: if record.get(FLAGS) & EXCLUSIVE == 0 { LockKind::Shared } else { LockKind::Exclusive },
        pid: u32::try_from(record.get(PID)).unwrap_or(0),
        flock: record.get(FLAGS) & FLOCK != 0,
    }
}

/// The locks in a ledger, each with its inode and handle.
pub(super) fn recorded(ledger: &Ledger) -> impl Iterator<Item = (FuseNodeId, u64, AdvisoryLock)> {
    ledger.records(LedgerTable::Locks).into_iter().map(|it| (FuseNodeId(it.get(NODE)), it.get(HANDLE), lock_of(it)))
}

/// The records of directory locks, each with its inode and holder. [`RecordedLocks`] does not load them.
pub(super) fn of_directories(ledger: &Ledger) -> impl Iterator<Item = (LedgerRecord, FuseNodeId, u64)> {
    let records = ledger.records(LedgerTable::Locks).into_iter().filter(|it| it.get(HANDLE) == DIRECTORY_LOCK);
    records.map(|it| (it, FuseNodeId(it.get(NODE)), it.get(OWNER)))
}

pub(super) fn record(ledger: &Ledger, id: FuseNodeId, handle: u64, lock: AdvisoryLock) -> LedgerRecord {
    let flags = u64::from(lock.kind == LockKind::Exclusive) * EXCLUSIVE + u64::from(lock.flock) * FLOCK;
    ledger.insert(LedgerTable::Locks, &[handle, id.0, lock.owner, lock.start, lock.end, flags, lock.pid.into()])
}

/// The inode, whether the lock is one of flock(2), its holder, and its last byte. A holder's ranges are disjoint.
type RecordedLockKey = (FuseNodeId, bool, u64, u64);
const KEY_MIN: RecordedLockKey = (FuseNodeId(0), false, 0, 0);

const fn key(id: FuseNodeId, handle: u64, lock: AdvisoryLock, end: u64) -> RecordedLockKey {
    // The kernel reuses the owner of a flock(2) lock before it has sent the RELEASE that ends that lock.
    (id, lock.flock, if lock.flock { handle } else { lock.owner }, end)
}

#[derive(Debug)]
pub(super) struct RecordedLocks {
    ledger: Arc<Ledger>,
    records: BTreeMap<RecordedLockKey, LedgerRecord>,
    by_handle: BTreeSet<(u64, RecordedLockKey)>,
}

impl RecordedLocks {
    pub(super) fn load(ledger: Arc<Ledger>) -> Self {
        let mut found = ledger.records(LedgerTable::Locks);
        found.retain(|record| record.get(HANDLE) != DIRECTORY_LOCK);
        let mut locks = Self { ledger, records: BTreeMap::new(), by_handle: BTreeSet::new() };
        // A crash during a change leaves records that overlap. The exclusive one counts until the request is repeated.
        found.sort_by_key(|record| record.get(FLAGS) & EXCLUSIVE);
        for record in found {
            locks.set(FuseNodeId(record.get(NODE)), record.get(HANDLE), lock_of(record));
            locks.ledger.free(LedgerTable::Locks, record);
        }
        locks
    }

    pub(super) fn files(&self) -> BTreeSet<FuseNodeId> {
        self.records.keys().map(|key| key.0).collect()
    }

    /// The handles through which an inode is locked, with repetitions.
    pub(super) fn handles(&self, id: FuseNodeId) -> impl Iterator<Item = u64> {
        self.records.range((id, false, 0, 0)..=(id, true, u64::MAX, u64::MAX)).map(|(_, record)| record.get(HANDLE))
    }

    fn keys_through(&self, handle: u64) -> impl Iterator<Item = RecordedLockKey> {
        self.by_handle.range((handle, KEY_MIN)..).take_while(move |it| it.0 == handle).map(|it| it.1)
    }

    /// The locks that were taken through a handle.
    pub(super) fn through(&self, handle: u64) -> impl Iterator<Item = AdvisoryLock> {
        self.keys_through(handle).filter_map(|key| self.records.get(&key)).copied().map(lock_of)
    }

    /// The handles, on any file, with a byte-range lock of a process that has one through `handles`.
    pub(super) fn handles_of_owners(&self, handles: &HashSet<u64>) -> Vec<u64> {
        let ranges = || self.records.values().filter(|record| record.get(FLAGS) & FLOCK == 0);
        let owners: HashSet<u64> =
            ranges().filter(|it| handles.contains(&it.get(HANDLE))).map(|it| it.get(OWNER)).collect();
        ranges().filter(|record| owners.contains(&record.get(OWNER))).map(|record| record.get(HANDLE)).collect()
    }

    /// Replaces what the owner holds in the range of `lock`, which may be an unlock. Returns the handles
    /// that may have lost a lock.
    pub(super) fn set(&mut self, id: FuseNodeId, handle: u64, mut lock: AdvisoryLock) -> Vec<u64> {
        if lock.flock {
            lock.start = 0;
            lock.end = u64::MAX;
        }
        let (start, end) = (lock.start, lock.end);
        let own = self.records.range(key(id, handle, lock, start.saturating_sub(1))..=key(id, handle, lock, u64::MAX));
        let near = own
            .map(|(key, record)| (*key, lock_of(*record)))
            .take_while(|(_, held)| held.start <= end.saturating_add(1));
        let keys = near.filter(|(_, held)| held.kind == lock.kind || held.start <= end && start <= held.end);
        let replaced = self.extract(keys.map(|(key, _)| key).collect());
        let handles = replaced.iter().map(|record| record.get(HANDLE)).collect();
        for record in &replaced {
            let held = lock_of(*record);
            if held.kind == lock.kind {
                lock.start = lock.start.min(held.start);
                lock.end = lock.end.max(held.end);
                continue;
            }
            if held.start < start {
                self.add(id, record.get(HANDLE), AdvisoryLock { end: start - 1, ..held });
            }
            if held.end > end {
                self.add(id, record.get(HANDLE), AdvisoryLock { start: end + 1, ..held });
            }
        }
        if lock.kind != LockKind::Unlock {
            self.add(id, handle, lock);
        }
        // Free the old records last, so that a crash cannot lose the rest of a range.
        self.ledger.free_all(LedgerTable::Locks, replaced);
        handles
    }

    /// Removes the locks that were taken through a handle.
    pub(super) fn remove(&mut self, handle: u64) {
        let removed = self.extract(self.keys_through(handle).collect());
        self.ledger.free_all(LedgerTable::Locks, removed);
    }

    fn extract(&mut self, keys: Vec<RecordedLockKey>) -> Vec<LedgerRecord> {
        let remove =
            |key| self.records.remove(&key).inspect(|record| _ = self.by_handle.remove(&(record.get(HANDLE), key)));
        keys.into_iter().filter_map(remove).collect()
    }

    fn add(&mut self, id: FuseNodeId, handle: u64, lock: AdvisoryLock) {
        let key = key(id, handle, lock, lock.end);
        self.by_handle.insert((handle, key));
        self.records.insert(key, record(&self.ledger, id, handle, lock));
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
            let (mut locks, mut bytes) = (RecordedLocks::load(Arc::clone(&ledger)), [[LockKind::Unlock; 12]; 2]);
            for (owner, a, b, kind) in requests {
                let (start, end) = (a.min(b), a.max(b));
                let kind = [LockKind::Shared, LockKind::Exclusive, LockKind::Unlock][kind];
                bytes[owner][start..=end].fill(kind);
                let [owner, start, end] = [owner, start, end].map(|it| it as u64);
                locks.set(FuseNodeId(9), 8, AdvisoryLock { owner, start, end, kind, pid: 1, flock: false });
            }
            let mut expected = Vec::new();
            for (owner, bytes) in (0..).zip(bytes) {
                let mut start = 0;
                for run in bytes.chunk_by(|a, b| a == b) {
                    let end = start + run.len() as u64 - 1;
                    expected.push(AdvisoryLock { owner, start, end, kind: run[0], pid: 1, flock: false });
                    start = end + 1;
                }
            }
            expected.retain(|lock| lock.kind != LockKind::Unlock);
            let mut found: Vec<AdvisoryLock> = recorded(&ledger).map(|(_, _, lock)| lock).collect();
            found.sort_by_key(|lock| (lock.owner, lock.start));
            prop_assert_eq!(found, expected);
        }
    }
}
