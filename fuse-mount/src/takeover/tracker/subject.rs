//! Defines the ledger's record of a *subject*: a file or directory entry whose changes or locks could be lost, or have
//! been.

use fuse::FuseNodeId;

use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable};

/// The words of a record.
const NODE: usize = 0;
const FLAGS: usize = 1;
const DETAIL: usize = 2;
const PATH: usize = 3;

/// The subject is an entry of the directory, and the detail is the hash of its name.
pub(super) const ENTRY: u64 = 1;
/// A change has been acknowledged and is not on the disk.
pub(super) const PENDING: u64 = 2;
/// Flags of a loss. Its node ID has no tag, and the detail of a file is its generation.
pub(super) const LOST_CHANGES: u64 = 4;
pub(super) const LOST_LOCKS: u64 = 8;
/// The refusal covers the subject, so refused programs get EIO for it.
pub(super) const ENFORCED: u64 = 16;
/// A change of the entry was lost, so fsyncs fail. Older daemons discard such a subject.
pub(super) const UNREPORTED: u64 = 32;
/// The latest change of the entry has removed it.
pub(super) const REMOVED: u64 = 64;

#[derive(Debug, Clone, Copy)]
pub(super) struct LossSubject(LedgerRecord);

/// FNV-1a, which is the same in every release. A collision only widens a refusal.
pub(super) fn hash(name: &[u8]) -> u64 {
    name.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

impl LossSubject {
    pub(super) fn all(ledger: &Ledger) -> impl Iterator<Item = Self> {
        ledger.records(LedgerTable::Subjects).into_iter().map(Self)
    }

    pub(super) fn new(ledger: &Ledger, node: FuseNodeId, flags: u64, detail: u64, path: &[u8]) -> Self {
        let record = ledger.allocate(LedgerTable::Subjects);
        record.set_bytes(PATH, path);
        for (word, value) in [(FLAGS, flags), (DETAIL, detail), (NODE, node.0)] {
            record.set(word, value);
        }
        Self(record)
    }

    pub(super) fn free(self, ledger: &Ledger) {
        ledger.free(LedgerTable::Subjects, self.0);
    }

    pub(super) fn node(self) -> FuseNodeId {
        FuseNodeId(self.0.get(NODE))
    }

    pub(super) fn detail(self) -> u64 {
        self.0.get(DETAIL)
    }

    pub(super) fn has(self, flags: u64) -> bool {
        self.0.get(FLAGS) & flags != 0
    }

    pub(super) fn mark(self, flags: u64, is_set: bool) {
        self.0.mark(FLAGS, flags, is_set);
    }

    /// The path, or its end if it is long; empty if it is unknown.
    pub(super) fn path(self) -> Vec<u8> {
        self.0.bytes(PATH)
    }

    pub(super) fn set_path(self, path: &[u8]) {
        self.0.set_bytes(PATH, path);
    }
}
