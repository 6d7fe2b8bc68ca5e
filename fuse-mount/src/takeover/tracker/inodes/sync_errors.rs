//! Decides which fsync(2) reports lost changes.
//!
//! As with `errseq_t`, each handle that was open at the loss reports it once. If none has, a later handle does. If the
//! replacement of a directory entry was lost, the file that the name still leads to reports that. If this is a
//! directory or a symlink, any path may lead to an old file, so the next *check* of any file reports the loss. A check
//! is an fsync as by sync(1): on a file that is open read-only, or on a directory by a process that has changed
//! nothing.
//!
//! The exception is a program that was running at the loss of its changes, and so was refused and restarted. It syncs
//! what it has recovered, and many databases stop at an error there. Only a handle that was open at the loss, or a
//! check of the affected inode itself, reports such a loss.

use std::collections::{BTreeSet, HashMap, HashSet};

use fs_core::attr::FileKind;

use super::super::subject::{ENTRY, LossSubject, UNREPORTED, hash};
use super::{AUTHOR_INFORMED, ERROR_PENDING, FLAGS, Inodes, WRITABLE, untagged};
use crate::kernel::FuseNodeId;
use crate::takeover::ledger::{HeaderField, Ledger};

/// The set of writers is emptied when it reaches this size. A program writes shortly before it syncs.
const WRITERS_MAX: usize = 1024;
/// The key of the entry that stands for all paths. No name has this hash in practice.
const ANY_PATH: (FuseNodeId, u64) = (FuseNodeId::ROOT, 0);

#[derive(Debug, Default)]
pub(super) struct SyncErrors {
    /// The lost changes of entries that the kernel has not looked up since, by directory and hash of the name.
    entries: HashMap<(FuseNodeId, u64), LossSubject>,
    /// The processes that have recently requested a change, or opened a file for one.
    writers: HashSet<u32>,
}

impl SyncErrors {
    pub(super) fn load(ledger: &Ledger) -> Self {
        let entries = LossSubject::all(ledger).filter(|it| it.has(UNREPORTED)).map(|it| ((it.node(), it.detail()), it));
        Self { entries: entries.collect(), ..Self::default() }
    }
}

impl Inodes {
    pub(super) fn set_pending_errors(&self, id: FuseNodeId) {
        self.ledger.set(HeaderField::SyncErrorPending, 1);
        self.mark(id, ERROR_PENDING, true);
        self.mark(id, AUTHOR_INFORMED, self.handles_of(id).any(|handle| handle.has(WRITABLE)));
        for handle in self.handles_of(id) {
            handle.record.mark(FLAGS, ERROR_PENDING, true);
        }
    }

    pub(super) fn set_pending_error_of_entry(&mut self, dir: FuseNodeId, name_hash: u64) {
        self.set_pending_errors(dir);
        self.add_unreported((dir, name_hash));
    }

    fn add_unreported(&mut self, (dir, name_hash): (FuseNodeId, u64)) {
        let new = || LossSubject::new(&self.ledger, untagged(dir), ENTRY | UNREPORTED, name_hash, b"");
        self.sync_errors.entries.entry((untagged(dir), name_hash)).or_insert_with(new);
    }

    pub(in super::super) fn has_unreported_entries(&self) -> bool {
        !self.sync_errors.entries.is_empty()
    }

    /// Moves the unreported loss of a directory entry to the inode `found` that the entry leads to. With `None` the
    /// entry is being changed again, and the loss is dropped.
    pub(in super::super) fn resolve_entry(
        &mut self,
        dir: FuseNodeId,
        name: &[u8],
        found: Option<(FuseNodeId, FileKind)>,
    ) {
        if self.has_unreported_entries()
            && let Some(subject) = self.sync_errors.entries.remove(&(untagged(dir), hash(name)))
        {
            let informed_flag = self.inodes.get(&dir).map_or(0, |dir| dir.record.get(FLAGS) & AUTHOR_INFORMED);
            if informed_flag == 0 && matches!(found, Some((_, FileKind::Directory | FileKind::Symlink))) {
                self.add_unreported(ANY_PATH);
            }
            let found = found.and_then(|(id, _)| self.inodes.get(&id)).filter(|inode| !inode.has(ERROR_PENDING));
            if let Some(inode) = found {
                inode.record.mark(FLAGS, ERROR_PENDING | informed_flag, true);
            }
            subject.free(&self.ledger);
        }
    }

    /// Drops the pending error of a file that was truncated to 0, which would have discarded the lost changes anyway.
    pub(in super::super) fn note_emptied(&self, id: FuseNodeId) {
        self.mark(id, ERROR_PENDING, false);
    }

    pub(in super::super) fn note_writer(&mut self, process: u32) {
        if self.sync_errors.writers.len() >= WRITERS_MAX {
            self.sync_errors.writers.clear();
        }
        self.sync_errors.writers.insert(process);
    }

    /// Records that the programs that changed these inodes learn of the loss without an fsync. `None`: all inodes.
    pub(in super::super) fn note_informed(&self, ids: Option<BTreeSet<FuseNodeId>>) {
        let ids = ids.unwrap_or_else(|| self.inodes.keys().copied().collect());
        for id in ids {
            self.mark(id, AUTHOR_INFORMED, true);
        }
    }

    /// Whether an fsync by `process` has to report lost changes. Clears the error that it reports.
    pub(in super::super) fn take_error(&mut self, id: FuseNodeId, handle: u64, process: u32) -> bool {
        let is_writer = self.is_directory(id) && self.sync_errors.writers.contains(&process)
            || self.handles.get(&handle).is_some_and(|it| it.has(WRITABLE));
        let of_path = if is_writer { None } else { self.sync_errors.entries.remove(&ANY_PATH) };
        let has_own_error = self.take_own_error(id, handle, process);
        if let Some(subject) = of_path {
            subject.free(&self.ledger);
        }
        has_own_error || of_path.is_some()
    }

    fn take_own_error(&self, id: FuseNodeId, handle: u64, process: u32) -> bool {
        let (Some(inode), handle) = (self.inodes.get(&id), self.handles.get(&handle)) else { return false };
        let was_open = handle.is_some_and(|handle| handle.has(ERROR_PENDING));
        let may_be_restarted = inode.has(AUTHOR_INFORMED) && !was_open;
        if !was_open && !inode.has(ERROR_PENDING) || may_be_restarted && handle.is_some_and(|it| it.has(WRITABLE)) {
            return false;
        }
        for it in handle.map(|it| it.record).into_iter().chain([inode.record]) {
            it.mark(FLAGS, ERROR_PENDING, false);
        }
        !(may_be_restarted && self.is_directory(id) && self.sync_errors.writers.contains(&process))
    }
}
