//! Loads the tables of the previous daemon, and determines what it has lost.
//!
//! Each loss is recorded before its evidence is removed, so the next daemon finds it if this one dies meanwhile.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use fuse::FuseNodeId;

use super::super::authors;
use super::super::changes::Changes;
use super::super::locks::RecordedLocks;
use super::super::losses::Losses;
use super::super::subject::{ENFORCED, ENTRY, LOST_CHANGES, LOST_LOCKS, REMOVED, hash};
use super::sync_errors::SyncErrors;
use super::{
    AT_LOSS, CREATED, FLAGS, GENERATION, HAS_LOSS, Handle, ID, Inodes, LOCKED, LOOKUPS, LOST_LOCK, NEW, STALE,
    TrackedInode, UNSYNCED, WRITABLE, untagged,
};
use crate::takeover::ledger::{HeaderField, Ledger, LedgerRecord, LedgerTable};
use crate::takeover::previous_release;

impl Inodes {
    /// Loads what `ledger` holds. `is_synced`: the previous daemon has written all its changes.
    pub(in super::super) fn load(ledger: Arc<Ledger>, is_synced: bool) -> Self {
        let mut all = Self {
            inodes: Default::default(),
            handles: Default::default(),
            aliases: Default::default(),
            unsynced: HashSet::new(),
            lost_locks: HashSet::new(),
            revoked_mappings: BTreeSet::new(),
            locks: RecordedLocks::load(Arc::clone(&ledger)),
            changes: Changes::load(Arc::clone(&ledger)),
            losses: Losses::load(Arc::clone(&ledger)),
            sync_errors: SyncErrors::load(&ledger),
            ledger,
        };
        for record in all.ledger.records(LedgerTable::Inodes) {
            let id = FuseNodeId(record.get(ID));
            let inherited = record.get(LOOKUPS);
            if !is_synced && record.get(FLAGS) & NEW != 0 {
                record.mark(FLAGS, STALE, true);
            }
            if id != untagged(id) && record.get(FLAGS) & STALE == 0 {
                all.aliases.insert(untagged(id), id);
            }
            all.inodes.insert(
                id,
                Box::new(TrackedInode { inherited, is_adopted: inherited == 0, ..TrackedInode::new(record) }),
            );
        }
        all.load_handles();
        if previous_release::may_have_cleared_sync_errors(&all.ledger) {
            all.clear_sync_errors();
        }
        all.settle_changes(is_synced);
        if !all.inodes.contains_key(&FuseNodeId::ROOT) {
            all.bind(FuseNodeId::ROOT, 0, None);
        }
        all
    }

    fn load_handles(&mut self) {
        let mut mappers = HashMap::<u64, Vec<LedgerRecord>>::new();
        for (handle, record) in authors::with_role(&self.ledger, authors::MAPPER) {
            mappers.entry(handle).or_default().push(record);
        }
        for record in self.ledger.records(LedgerTable::Handles) {
            let mapper = mappers.remove(&record.get(ID)).unwrap_or_default();
            self.insert_handle(Handle::new(record, mapper));
        }
        self.ledger.free_all(LedgerTable::Processes, mappers.into_values().flatten());
    }

    fn settle_changes(&mut self, is_synced: bool) {
        let pending = if is_synced { Vec::new() } else { self.changes.pending() };
        let may_have_lost_disk_cache = !is_synced && self.ledger.get(HeaderField::DiskCacheMayBeLost) != 0;
        let unsynced = self.inodes.iter().filter(|(id, inode)| inode.has(UNSYNCED) && !self.is_directory(**id));
        let unflushed: Vec<FuseNodeId> = unsynced.filter(|_| may_have_lost_disk_cache).map(|(id, _)| *id).collect();
        authors::settle(&self.ledger, &pending.iter().map(|it| it.node()).chain(unflushed.iter().copied()).collect());
        for subject in &pending {
            let id = subject.node();
            if subject.has(ENTRY) {
                tracing::debug!(inode = untagged(id).0, path = %subject.path().escape_ascii(), "lost entry found");
                self.losses.begin_refusal();
                self.losses.add(untagged(id), subject.detail(), ENTRY | LOST_CHANGES | ENFORCED, &subject.path());
                self.fail_syncs_of_entry(id, subject.detail(), &subject.path(), subject.has(REMOVED));
            } else {
                self.lose_changes(id);
            }
        }
        // A peer may have made the same change since, and the kernel would then keep answering from its dentry.
        if self.losses.is_refusing() {
            self.ledger.mark_dentries_stale(|parent, name| self.losses.has_entry(parent, name));
        }
        for id in unflushed {
            self.lose_changes(id);
        }
        for id in self.inodes.keys().copied().collect::<Vec<_>>() {
            if !is_synced && self.inodes.get(&id).is_some_and(|inode| inode.has(NEW)) {
                self.revoke(id, WRITABLE);
            }
            self.mark(id, UNSYNCED | NEW, false);
            if self.inodes.get(&id).is_some_and(|inode| !inode.has(HAS_LOSS)) {
                self.remove_if_forgotten(id);
            }
        }
        self.ledger.set(HeaderField::DiskCacheMayBeLost, 0);
        self.changes.settle(|id| self.inodes.get(&id).is_some_and(|inode| !inode.handles.is_empty()));
    }

    /// Records that acknowledged changes of a file may have been lost, and begins a refusal.
    pub(in super::super) fn lose_changes(&mut self, id: FuseNodeId) {
        self.losses.begin_refusal();
        self.lose_stores(id);
    }

    /// Records, within the current refusal, that the stores in a failed writeback of the file are lost.
    pub(in super::super) fn lose_stores(&mut self, id: FuseNodeId) {
        self.fail_syncs(id);
        self.record_loss(id, LOST_CHANGES);
        self.revoke(id, WRITABLE);
    }

    pub(super) fn record_loss(&mut self, id: FuseNodeId, loss_flags: u64) {
        for handle in self.handles_of(id).filter(|_| id != FuseNodeId::ROOT) {
            handle.record.mark(FLAGS, AT_LOSS, true);
        }
        let path = self.changes.path(id);
        let lost = if loss_flags == LOST_LOCKS { "locks" } else { "changes" };
        tracing::debug!(inode = untagged(id).0, path = %path.escape_ascii(), lost, "loss found");
        match self.inodes.get(&id).filter(|inode| !inode.has(STALE)) {
            // Every path leads through the root, including that of `lunfs clear`, so it cannot be a lost file.
            _ if id == FuseNodeId::ROOT => self.losses.add(id, hash(b""), ENTRY | loss_flags | ENFORCED, b"/"),
            Some(inode) => self.losses.add(untagged(id), inode.record.get(GENERATION), loss_flags | ENFORCED, &path),
            // A stale inode fails anyway, and another file may get its number and generation.
            None => self.losses.add(untagged(id), u64::MAX, loss_flags, &path),
        }
    }

    /// Ends the file locks of the previous daemon, except on the files of the `restored` handles. Returns the number of
    /// files that have lost locks.
    pub(in super::super) fn settle_locks(&mut self, restored: &[u64]) -> usize {
        let kept: HashSet<FuseNodeId> =
            restored.iter().filter_map(|handle| self.handles.get(handle).map(Handle::node)).collect();
        let is_locked = |handle: &&Handle| handle.has(LOCKED) || self.has_locks(handle.node());
        let locked: HashSet<FuseNodeId> = self.handles.values().filter(is_locked).map(Handle::node).collect();
        let lost: BTreeSet<FuseNodeId> = locked.difference(&kept).copied().collect();
        self.revoke_dependants(&lost.iter().flat_map(|id| self.locks.handles(*id)).collect());
        for id in lost.iter().copied() {
            self.losses.begin_refusal();
            self.record_loss(id, LOST_LOCKS);
            for mapper in self.mappers(id).iter().filter(|it| it.is_placeholder()) {
                authors::record_all(&self.ledger, mapper, authors::LOST, id.0);
            }
            let holders: Vec<LedgerRecord> =
                self.handles_of(id).filter(|it| it.has(LOCKED)).map(|it| it.record).collect();
            for holder in holders {
                holder.mark(FLAGS, LOST_LOCK, true);
                self.lost_locks.insert(holder.get(ID));
            }
            self.end_locks(id);
        }
        lost.len()
    }

    /// Whether the description that has created the file is still open.
    pub(in super::super) fn is_open_by_create(&self, id: FuseNodeId) -> bool {
        self.handles_of(id).any(|handle| handle.has(CREATED))
    }

    /// Removes the locks of a handle whose RELEASE is deferred. Its process has closed it, so it cannot lose a lock.
    pub(in super::super) fn unlock_released(&mut self, number: u64) {
        self.locks.remove(number);
        self.mark_locked(number);
    }
}
