//! Revokes the handles of [shared memory](super::super::mappings), and records the programs that hold them.

use std::collections::{BTreeMap, BTreeSet};

use fuse::{AdvisoryLock, FuseNodeId, LockKind};

use super::super::authors;
use super::{FLAGS, Handle, ID, Inodes, LOCKED, REVOKED_MAPPING, UNCONFIRMED, untagged};
use crate::programs::{Author, ProgramId};

impl Inodes {
    /// Revokes the handles that hold a lock of the file. Removes their shared locks, and returns those with their
    /// handles.
    pub(in super::super) fn end_shared_locks(&mut self, id: FuseNodeId) -> Vec<(u64, AdvisoryLock)> {
        let holders = self.revoke_holders(id);
        // An idle SQLite connection holds one lock of the file. Further locks protect work in progress.
        self.revoke_dependants(&holders.iter().copied().filter(|it| self.locks.through(*it).count() > 1).collect());
        let locks = holders.iter().flat_map(|number| self.locks.through(*number).map(|lock| (*number, lock)));
        let mut shared: Vec<_> = locks.filter(|(_, lock)| lock.kind == LockKind::Shared).collect();
        // A simulation needs a fixed order.
        shared.sort_by_key(|(number, _)| *number);
        for (number, lock) in &shared {
            self.lock(*number, AdvisoryLock { kind: LockKind::Unlock, ..*lock });
        }
        shared
    }

    /// The inode numbers of those `files` that are locked through a handle whose program is not on record.
    pub(in super::super) fn with_unknown_holders(&self, files: &[FuseNodeId]) -> BTreeSet<u64> {
        let is_unknown = |id: &&FuseNodeId| self.handles_of(**id).any(|it| it.has(LOCKED) && it.mapper.is_empty());
        files.iter().filter(is_unknown).map(|id| untagged(*id).0).collect()
    }

    /// Marks the handles that hold a lock of the file or can map it for writing. Call it before their locks end.
    /// `users` are the processes that use the file, by PID.
    pub(in super::super) fn refuse_holders(&mut self, id: FuseNodeId, users: &BTreeMap<u32, Author>) {
        // The kernel may never release an unconfirmed handle.
        let is_held = |it: &&Handle| it.has(LOCKED) || !it.mapper.is_empty() && !it.has(UNCONFIRMED);
        for number in Vec::from_iter(self.handles_of(id).filter(is_held).map(|it| it.record.get(ID))) {
            let locker = self.locks.through(number).find_map(|lock| users.get(&lock.pid));
            let Some(handle) = self.handles.get_mut(&number) else { continue };
            if handle.mapper.is_empty() {
                // A locker that has exited, as flock(1) does, has left the description to one of the users.
                let holders = locker.map_or_else(|| users.values().collect(), |locker| vec![locker]);
                let record = |holder| authors::record_all(&self.ledger, holder, authors::MAPPER, number);
                handle.mapper = holders.into_iter().flat_map(record).collect();
            }
            handle.record.mark(FLAGS, REVOKED_MAPPING, true);
            self.revoked_mappings.insert(number);
        }
    }

    fn revoked_mappings(&self) -> impl Iterator<Item = &Handle> {
        self.revoked_mappings.iter().filter_map(|number| self.handles.get(number))
    }

    /// The files that have a marked handle.
    pub(in super::super) fn revoked_files(&self) -> BTreeSet<FuseNodeId> {
        self.revoked_mappings().map(Handle::node).collect()
    }

    pub(in super::super) fn has_revoked_mapping(&self, id: FuseNodeId) -> bool {
        self.revoked_mappings().any(|handle| handle.node() == id)
    }

    /// Whether the process belongs to a program that has a marked handle, or descends from one.
    pub(in super::super) fn is_holder(&self, process: &Author) -> bool {
        let is_own = |id: &ProgramId| {
            process.program.contains(id) || matches!(id, ProgramId::Process(pid) if process.ancestry.contains(pid))
        };
        self.revoked_mappings().flat_map(|it| &it.mapper).any(|it| authors::read(*it).program.iter().any(is_own))
    }

    /// Removes the marks. The handles stay revoked.
    pub(in super::super) fn admit_holders(&mut self) {
        for handle in self.revoked_mappings() {
            handle.record.mark(FLAGS, REVOKED_MAPPING, false);
        }
        self.revoked_mappings.clear();
    }
}
