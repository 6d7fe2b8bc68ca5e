//! Records the *pending* changes, which have been acknowledged to programs but are not on the disk, with their paths
//! and authors.

use std::collections::hash_map::Entry;
use std::sync::Arc;

use fs_core::journal::Unsynced;
use fs_core::types::fast::HashMap;
use fuse::FuseNodeId;

use super::authors;
use super::subject::{ENTRY, LOST_CHANGES, LOST_LOCKS, LossSubject, PENDING, REMOVED, UNREPORTED, hash};
use crate::programs::{Author, ProgramId};
use crate::takeover::ledger::{Ledger, LedgerRecord, LedgerTable};

/// The ledger's records for one inode.
#[derive(Debug, Default)]
struct InodeRecords {
    /// Present while the inode has a pending change, or could lose a lock or a mapped store.
    file: Option<LossSubject>,
    /// The transaction that completes the pending change.
    transaction: u64,
    /// The changed entries of a directory by the hash of their name, each with its transaction.
    entries: HashMap<u64, (LossSubject, u64)>,
    /// The programs that have changed the inode, each with the journal's state at its last change.
    authors: HashMap<ProgramId, (LedgerRecord, Unsynced)>,
}

#[derive(Debug)]
pub(super) struct Changes {
    ledger: Arc<Ledger>,
    of: HashMap<FuseNodeId, InodeRecords>,
}

impl Changes {
    /// Loads the records of the previous daemon. [`Changes::pending`] then returns the changes that it has lost.
    pub(super) fn load(ledger: Arc<Ledger>) -> Self {
        let mut of = HashMap::<_, InodeRecords>::default();
        for subject in LossSubject::all(&ledger).filter(|subject| !subject.has(LOST_CHANGES | LOST_LOCKS | UNREPORTED))
        {
            let recorded = of.entry(subject.node()).or_default();
            if subject.has(ENTRY) {
                recorded.entries.insert(subject.detail(), (subject, 0));
            } else {
                recorded.file = Some(subject);
            }
        }
        Self { ledger, of }
    }

    pub(super) fn pending(&self) -> Vec<LossSubject> {
        let subjects = self.of.values().flat_map(|it| it.entries.values().map(|(entry, _)| *entry).chain(it.file));
        subjects.filter(|subject| subject.has(PENDING)).collect()
    }

    /// Removes the pending changes of the previous daemon.
    pub(super) fn settle(&mut self, is_open: impl Fn(FuseNodeId) -> bool) {
        for id in self.of.keys().copied().collect::<Vec<_>>() {
            self.review(id, Unsynced::default(), is_open(id));
        }
    }

    pub(super) fn path(&self, id: FuseNodeId) -> Vec<u8> {
        self.of.get(&id).and_then(|recorded| recorded.file).map(LossSubject::path).unwrap_or_default()
    }

    /// Records the path of an inode, unless it has one.
    pub(super) fn locate(&mut self, id: FuseNodeId, path: impl FnOnce() -> Vec<u8>) {
        self.of.entry(id).or_default().file.get_or_insert_with(|| LossSubject::new(&self.ledger, id, 0, 0, &path()));
    }

    pub(super) fn add_author(&mut self, id: FuseNodeId, author: &Author, state: Unsynced) {
        let recorded = self.of.entry(id).or_default();
        for program_id in author.program.iter().copied() {
            let new = || (authors::record(&self.ledger, program_id, author.is_service, authors::AUTHOR, id.0), state);
            recorded.authors.entry(program_id).or_insert_with(new).1 = state;
        }
    }

    /// Records a pending change of an inode. It is durable once the inode's dirty data and `transaction` are.
    pub(super) fn acknowledge(&mut self, id: FuseNodeId, transaction: u64, path: impl FnOnce() -> Vec<u8>) {
        let recorded = self.of.entry(id).or_default();
        recorded.transaction = recorded.transaction.max(transaction);
        match recorded.file {
            Some(file) if file.has(PENDING) => {}
            Some(file) => {
                // The file may have been renamed. A daemon does not know the path of an inherited one.
                let current = path();
                if current.starts_with(b"/") {
                    file.set_path(&current);
                }
                file.mark(PENDING, true);
            }
            None => recorded.file = Some(LossSubject::new(&self.ledger, id, PENDING, 0, &path())),
        }
    }

    /// Records that `transaction` creates, removes or replaces an entry. An empty `name` stands for a change of the
    /// directory's timestamps or by an ioctl. Its loss fails the directory's readdir and fsync, but no lookup.
    pub(super) fn acknowledge_entry(
        &mut self,
        dir: FuseNodeId,
        name: &[u8],
        transaction: u64,
        path_of_dir: impl FnOnce() -> Vec<u8>,
    ) {
        let recorded = self.of.entry(dir).or_default();
        match recorded.entries.entry(hash(name)) {
            Entry::Occupied(mut entry) => entry.get_mut().1 = transaction,
            Entry::Vacant(entry) => {
                let path = match path_of_dir().as_slice() {
                    b"" => [b".../", name].concat(),
                    b"/" => [b"/", name].concat(),
                    dir => [dir, b"/", name].concat(),
                };
                let subject = LossSubject::new(&self.ledger, dir, ENTRY | PENDING, *entry.key(), &path);
                entry.insert((subject, transaction));
            }
        }
    }

    /// Records whether the latest pending change of an entry removes it.
    pub(super) fn set_removed(&self, dir: FuseNodeId, name: &[u8], is_removed: bool) {
        if let Some((subject, _)) = self.of.get(&dir).and_then(|recorded| recorded.entries.get(&hash(name))) {
            subject.mark(REMOVED, is_removed);
        }
    }

    /// Removes the changes of an inode that have reached the disk, according to `state`.
    pub(super) fn review(&mut self, id: FuseNodeId, state: Unsynced, is_open: bool) {
        let Some(recorded) = self.of.get_mut(&id) else { return };
        // A demotion can write a change in place without a commit.
        let is_durable = |transaction| state.transaction == 0 || state.durable >= transaction;
        let durable = recorded.entries.extract_if(|_, (_, transaction)| is_durable(*transaction));
        for (_, (entry, _)) in durable {
            entry.free(&self.ledger);
        }
        if !state.has_data
            && is_durable(recorded.transaction)
            && let Some(file) = recorded.file
        {
            file.mark(PENDING, false);
        }
        // A busy file is never clean, but a sync writes the changes that precede it.
        let is_written =
            |at: &Unsynced| !state.has_data && is_durable(at.transaction) || state.syncs_done > at.syncs_begun;
        let done = recorded.authors.extract_if(|_, (_, at)| is_written(at));
        self.ledger.free_all(LedgerTable::Processes, done.map(|(_, (record, _))| record));
        if !is_open {
            self.closed(id);
        }
    }

    /// Removes the path of an inode that is no longer open, unless it has a pending change or an author.
    pub(super) fn closed(&mut self, id: FuseNodeId) {
        if self.of.get(&id).is_some_and(|recorded| !recorded.is_pending() && recorded.authors.is_empty())
            && let Some(file) = self.of.remove(&id).and_then(|recorded| recorded.file)
        {
            file.free(&self.ledger);
        }
    }
}

impl InodeRecords {
    fn is_pending(&self) -> bool {
        !self.entries.is_empty() || self.file.is_some_and(|file| file.has(PENDING))
    }
}
