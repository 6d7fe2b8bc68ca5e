//! Checks the inode table against the ledger, and against its own indexes.

use fuse::FuseNodeId;

use super::{HAS_LOSS, ID, Inodes, LOCKED, LOOKUPS, LOST_LOCK, NEW, REVOKED, REVOKED_MAPPING, STALE, UNSYNCED};
use crate::takeover::ledger::LedgerTable;

#[allow(clippy::iter_over_hash_type)] // The order does not matter.
impl Inodes {
    /// The time is proportional to the number of inodes and handles.
    pub(in super::super) fn check_invariants(&self) {
        // Each entry has a record with its key, so equal numbers show that the ledger has no further records.
        for (table, count) in [(LedgerTable::Inodes, self.inodes.len()), (LedgerTable::Handles, self.handles.len())] {
            invariant!(self.ledger.count(table) == count, "the ledger does not have {count} records in {table:?}");
        }
        self.check_inodes();
        self.check_handles();
    }

    pub(in super::super) fn has_aliases(&self) -> bool {
        !self.aliases.is_empty()
    }

    fn check_inodes(&self) {
        invariant!(self.inodes.contains_key(&FuseNodeId::ROOT), "the root has no record");
        for (id @ FuseNodeId(number), inode) in &self.inodes {
            let lookups = inode.record.get(LOOKUPS);
            invariant!(inode.record.get(ID) == *number, "inode {number} has the record of another");
            invariant!(inode.inherited <= lookups, "inode {number} has more inherited references than references");
            invariant!(lookups > 0 || inode.has(UNSYNCED | HAS_LOSS), "the record of inode {number} has leaked");
            invariant!(
                inode.has(UNSYNCED) == self.unsynced.contains(id),
                "reviews have a wrong view of inode {number}"
            );
            invariant!(
                inode.has(UNSYNCED) || inode.changing == 0 && !inode.has(NEW),
                "a crash would not report the changes of inode {number}"
            );
            let is_own = |handle| self.handles.get(handle).is_some_and(|it| it.node() == *id);
            invariant!(inode.handles.iter().all(is_own), "inode {number} lists a handle that is not open on it");
            invariant!(
                self.handles_of(*id).filter(|it| it.has(REVOKED)).count() <= inode.revoked,
                "the kernel may cache inode {number} for a revoked handle"
            );
        }
        invariant!(self.unsynced.iter().all(|id| self.inodes.contains_key(id)), "an unsynced inode has no record");
        for (node, alias) in &self.aliases {
            let exists = self.inodes.get(alias).is_some_and(|it| !it.has(STALE));
            invariant!(exists && alias != node, "the alias of inode {} is stale", node.0);
        }
    }

    fn check_handles(&self) {
        for (number, handle) in &self.handles {
            invariant!(handle.record.get(ID) == *number, "handle {number} has the record of another");
        }
        let has = |number: &u64, flag| self.handles.get(number).is_some_and(|it| it.has(flag));
        let count = |flag| self.handles.values().filter(|it| it.has(flag)).count();
        invariant!(
            self.lost_locks.len() == count(LOST_LOCK) && self.lost_locks.iter().all(|it| has(it, LOST_LOCK)),
            "the next daemon would find other handles with lost locks"
        );
        invariant!(
            self.revoked_mappings.len() == count(REVOKED_MAPPING)
                && self.revoked_mappings.iter().all(|it| has(it, REVOKED_MAPPING)),
            "the next daemon would find other revoked mappings"
        );
        for number in self.locks.files().into_iter().flat_map(|id| self.locks.handles(id)) {
            invariant!(has(&number, LOCKED), "a crash would not report the locks of handle {number}");
        }
    }
}
