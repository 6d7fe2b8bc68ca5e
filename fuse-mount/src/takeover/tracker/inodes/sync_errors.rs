//! Which fsync(2) reports lost changes.
//!
//! As with `errseq_t`, each description that was open at the loss does so once, and a later one if none has. That
//! includes the file which a name still leads to, if its replacement was lost. If that is a directory or a symlink, any
//! path may lead to an old file, so the next check of any file reports the loss.
//!
//! The exception is a program that was running at the loss of its changes, and so was refused and restarted. It syncs
//! what it has recovered, and many databases stop at an error there. A mere check, as by sync(1), is not exempt: it has
//! opened the file read-only, or has changed nothing before it syncs a directory.

use std::collections::{BTreeSet, HashMap, HashSet};

use fs_core::attr::FileKind;

use super::super::subject::{ENTRY, Subject, UNREPORTED, hash};
use super::{AUTHOR_KNOWS, FLAGS, Inodes, OWES_ERROR, WRITABLE, untagged};
use crate::kernel::NodeId;
use crate::takeover::ledger::{Field, Ledger};

/// Beyond this many, the set starts again. A program writes shortly before it syncs.
const WRITERS_MAX: usize = 1024;
/// The key of the entry that stands for all paths. No name has this hash in practice.
const ANY_PATH: (NodeId, u64) = (NodeId::ROOT, 0);

#[derive(Debug, Default)]
pub(super) struct SyncErrors {
    /// The lost changes of entries that the kernel has not looked up since, by directory and hash of the name.
    entries: HashMap<(NodeId, u64), Subject>,
    /// The processes that have recently requested a change, or opened a file for one.
    writers: HashSet<u32>,
}

impl SyncErrors {
    pub(super) fn load(ledger: &Ledger) -> Self {
        let entries = Subject::all(ledger).filter(|it| it.has(UNREPORTED)).map(|it| ((it.node(), it.detail()), it));
        Self { entries: entries.collect(), ..Self::default() }
    }
}

impl Inodes {
    pub(super) fn owe_errors(&self, id: NodeId) {
        self.ledger.set(Field::OwesSyncError, 1);
        self.mark(id, OWES_ERROR, true);
        self.mark(id, AUTHOR_KNOWS, self.handles_of(id).any(|handle| handle.has(WRITABLE)));
        self.handles_of(id).for_each(|handle| handle.record.mark(FLAGS, OWES_ERROR, true));
    }

    pub(super) fn owe_error_of_entry(&mut self, dir: NodeId, name_hash: u64) {
        self.owe_errors(dir);
        self.add_unreported((dir, name_hash));
    }

    fn add_unreported(&mut self, (dir, name_hash): (NodeId, u64)) {
        let new = || Subject::new(&self.ledger, untagged(dir), ENTRY | UNREPORTED, name_hash, b"");
        self.sync_errors.entries.entry((untagged(dir), name_hash)).or_insert_with(new);
    }

    pub(in super::super) fn has_unreported_entries(&self) -> bool {
        !self.sync_errors.entries.is_empty()
    }

    /// The entry leads to `found`. `None`: it is being changed again.
    pub(in super::super) fn resolve_entry(&mut self, dir: NodeId, name: &[u8], found: Option<(NodeId, FileKind)>) {
        if self.has_unreported_entries()
            && let Some(subject) = self.sync_errors.entries.remove(&(untagged(dir), hash(name)))
        {
            let is_known = self.inodes.get(&dir).map_or(0, |dir| dir.record.get(FLAGS) & AUTHOR_KNOWS);
            if is_known == 0 && matches!(found, Some((_, FileKind::Directory | FileKind::Symlink))) {
                self.add_unreported(ANY_PATH);
            }
            let found = found.and_then(|(id, _)| self.inodes.get(&id)).filter(|inode| !inode.has(OWES_ERROR));
            found.inspect(|inode| inode.record.mark(FLAGS, OWES_ERROR | is_known, true));
            subject.free(&self.ledger);
        }
    }

    /// The file was truncated to 0, which would have discarded the lost changes.
    pub(in super::super) fn note_emptied(&self, id: NodeId) {
        self.mark(id, OWES_ERROR, false);
    }

    pub(in super::super) fn note_writer(&mut self, process: u32) {
        if self.sync_errors.writers.len() >= WRITERS_MAX {
            self.sync_errors.writers.clear();
        }
        self.sync_errors.writers.insert(process);
    }

    /// The programs that have changed these inodes learn of the loss in another way. `None`: all programs.
    pub(in super::super) fn note_informed(&self, ids: Option<BTreeSet<NodeId>>) {
        let ids = ids.unwrap_or_else(|| self.inodes.keys().copied().collect());
        ids.into_iter().for_each(|id| self.mark(id, AUTHOR_KNOWS, true));
    }

    /// Whether an fsync by `process` has to report lost changes.
    pub(in super::super) fn take_error(&mut self, id: NodeId, handle: u64, process: u32) -> bool {
        let is_writer = self.is_directory(id) && self.sync_errors.writers.contains(&process)
            || self.handles.get(&handle).is_some_and(|it| it.has(WRITABLE));
        let of_path = if is_writer { None } else { self.sync_errors.entries.remove(&ANY_PATH) };
        self.take_own_error(id, handle, process) | of_path.map(|subject| subject.free(&self.ledger)).is_some()
    }

    fn take_own_error(&self, id: NodeId, handle: u64, process: u32) -> bool {
        let (Some(inode), handle) = (self.inodes.get(&id), self.handles.get(&handle)) else { return false };
        let was_open = handle.is_some_and(|handle| handle.has(OWES_ERROR));
        let may_be_restarted = inode.has(AUTHOR_KNOWS) && !was_open;
        if !was_open && !inode.has(OWES_ERROR) || may_be_restarted && handle.is_some_and(|it| it.has(WRITABLE)) {
            return false;
        }
        handle.map(|it| it.record).into_iter().chain([inode.record]).for_each(|it| it.mark(FLAGS, OWES_ERROR, false));
        !(may_be_restarted && self.is_directory(id) && self.sync_errors.writers.contains(&process))
    }
}
