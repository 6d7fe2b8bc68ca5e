//! Reports which changes of an inode exist only in memory.

use std::sync::atomic::Ordering;

use super::log::Journal;
use super::pending::{Scope, owner_of};
use crate::types::InodeNo;

/// The changes of an inode that the end of the process would lose.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unsynced {
    /// The last transaction with such a change; 0 if there is none.
    pub transaction: u64,
    /// The same, for changes of more than timestamps.
    pub content: u64,
    /// The inode has dirty data, or is shared memory that may refer to unwritten changes, or the node has withdrawn and
    /// the answer is unknown.
    pub has_data: bool,
    /// The last transaction that is committed.
    pub durable: u64,
    /// The number of the last sync of the whole node that has begun.
    pub syncs_begun: u64,
    /// The highest number of one that has succeeded. It has written all changes that precede its beginning.
    pub syncs_done: u64,
}

impl Journal {
    /// A write in deferred mode has no transaction. Until a flush it counts as part of the running one, as the
    /// timestamps of other overwrites do.
    pub(crate) fn unsynced(&self, ino: InodeNo, is_written_deferred: bool) -> Unsynced {
        let state = self.state.lock();
        Unsynced {
            transaction: if is_written_deferred && self.has_unflushed_data() {
                state.running.number
            } else {
                state.uncommitted(owner_of(ino), |entry| !entry.is_waived)
            },
            content: state.uncommitted(owner_of(ino), |entry| entry.scope > Scope::Times),
            has_data: state.dirty.contains_key(&ino)
                || state.syncs.shared_memory.contains_key(&ino)
                || self.disk.health.cause().is_some(),
            durable: self.durable.load(Ordering::Acquire),
            syncs_begun: state.syncs.begun,
            syncs_done: state.syncs.done,
        }
    }
}
