//! Tracks which directory entries have uncommitted changes, so that a peer's lookup of another entry needs no commit.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::dirent;
use crate::types::InodeNo;

const BUCKETS: usize = 1024;

/// The hash of a directory and a name in it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryHash(usize);

impl EntryHash {
    pub(crate) fn of(dir: InodeNo, name: &[u8]) -> Self {
        let hash = dir.get().wrapping_mul(0x9e37_79b9).wrapping_add(dirent::hash(name).into());
        Self(usize::try_from(hash % BUCKETS as u64).unwrap_or(0))
    }

    /// Stands for all extended attributes of an inode.
    pub(crate) fn of_attributes(ino: InodeNo) -> Self {
        Self::of(ino, b"")
    }
}

/// By [`EntryHash`], the last transaction that has changed a directory entry. A collision only costs a commit.
pub(crate) struct EntryChanges(Box<[AtomicU64]>);

impl Default for EntryChanges {
    fn default() -> Self {
        Self(std::iter::repeat_with(AtomicU64::default).take(BUCKETS).collect())
    }
}

impl EntryChanges {
    /// Records that `transaction` changes an entry. The caller still holds the directory's glock.
    pub(crate) fn note(&self, entry: EntryHash, transaction: u64) {
        if let Some(last) = self.0.get(entry.0) {
            last.fetch_max(transaction, Ordering::SeqCst);
        }
    }

    /// A transaction that includes the last change of an entry.
    pub(crate) fn last(&self, entry: EntryHash) -> u64 {
        self.0.get(entry.0).map_or(0, |last| last.load(Ordering::SeqCst))
    }
}
