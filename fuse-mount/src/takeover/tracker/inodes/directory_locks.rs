//! Records [directory locks](daemon::server::directory_locks) in the ledger.

use std::collections::HashSet;

use fuse::{AdvisoryLock, Errno, FuseNodeId};

use super::super::{Tracker, locks};
use super::{FLAGS, ID, IS_DIRECTORY, STALE, listed_inodes, untagged};
use crate::takeover::DIRECTORY_LOCK;
use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable};

fn node_of(inode: LedgerRecord) -> FuseNodeId {
    untagged(FuseNodeId(inode.get(ID)))
}

impl Ledger {
    /// Each locked directory, with the holder of the lock.
    pub fn directory_locks(&self) -> impl Iterator<Item = (FuseNodeId, u64)> {
        locks::of_directories(self).map(|(_, id, holder)| (untagged(id), holder))
    }

    /// The kernel's inodes except the root, in two lists: directories and open files, and closed files.
    pub fn used_and_closed(&self) -> [Vec<FuseNodeId>; 2] {
        let open = listed_inodes(self).open;
        let inodes = self.records(LedgerTable::Inodes).into_iter();
        let is_used = |it: &LedgerRecord| {
            it.get(FLAGS) & IS_DIRECTORY != 0 || open.binary_search(&FuseNodeId(it.get(ID))).is_ok()
        };
        let (used, closed): (Vec<_>, _) = inodes.filter(|it| it.get(ID) != FuseNodeId::ROOT.0).partition(is_used);
        [used, closed].map(|records| records.into_iter().map(node_of).collect())
    }

    /// Marks the inodes `stale`, and then removes the directory locks that are `lost`. Call it before
    /// [`Tracker::inherit`].
    pub fn revoke_directories(&self, lost: &HashSet<FuseNodeId>, stale: &HashSet<FuseNodeId>) {
        let inodes = self.records(LedgerTable::Inodes).into_iter();
        for it in inodes.filter(|it| stale.contains(&node_of(*it))) {
            it.mark(FLAGS, STALE, true);
        }
        let records = locks::of_directories(self).filter(|(_, id, _)| lost.contains(&untagged(*id)));
        self.free_all(LedgerTable::Locks, records.map(|(record, ..)| record));
    }
}

impl Tracker {
    /// Fails with ESTALE unless the kernel holds `node` as a directory, and with EAGAIN if this daemon is exiting.
    pub fn record_directory_lock(&self, node: FuseNodeId, lock: AdvisoryLock) -> Result<(), Errno> {
        let recorded = self.update(|inodes| {
            let id = inodes.id_of(node).filter(|id| inodes.is_directory(*id)).ok_or(Errno::STALE)?;
            locks::record(&self.ledger, id, DIRECTORY_LOCK, lock);
            Ok(())
        });
        recorded.unwrap_or(Err(Errno::AGAIN))
    }

    pub fn remove_directory_lock(&self, node: FuseNodeId, holder: u64) -> Result<(), Errno> {
        let records = || locks::of_directories(&self.ledger).filter(|it| (untagged(it.1), it.2) == (node, holder));
        self.update(|_| self.ledger.free_all(LedgerTable::Locks, records().map(|it| it.0))).ok_or(Errno::AGAIN)
    }
}
