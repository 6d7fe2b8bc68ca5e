//! Decides which syncs fail after lost changes.
//!
//! syncfs(2) and `lunfs sync` fail until the loss is cleared. An fsync(2) fails until then, or until its file is
//! *rewritten*:
//!
//! | Lost | Files whose fsync fails | Rewritten by |
//! | --- | --- | --- |
//! | A change of a file | That file | A truncation to 0 |
//! | A change of an entry | Its directory, and the file that the name still leads to | Another change of the entry |
//! | The replacement of a directory or symlink | All, for a [`Syncer::Checker`], whose path may use it | The same |
//!
//! The exception is a [`Syncer::Writer`] that has *recovered* the file, because many databases stop at an error there.
//! A program that was running at the loss of its changes has done so, because it was refused and restarted. Otherwise
//! an fsync must have failed first, and a regular file must have been changed since.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::types::attr::FileKind;
use fs_core::types::fast::HashMap;
use fuse::FuseNodeId;

use super::super::subject::{ENTRY, LossSubject, REMOVED, UNREPORTED, hash};
use super::{AUTHOR_INFORMED, GENERATION, HAS_LOSS, Inodes, STALE, UNSYNCED, WRITABLE, untagged};
use crate::programs::Author;
use crate::takeover::ledger::{HeaderField, Ledger};
use crate::takeover::{Rewrite, SyncCheck};

/// The set of writers is emptied when it reaches this size. A program writes shortly before it syncs.
const WRITERS_MAX: usize = 4096;

/// A directory without a tag, and the hash of a name.
type EntryKey = (FuseNodeId, u64);

/// The purpose of an fsync, as far as the daemon can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Syncer {
    /// The descriptor is writable, or is a directory's and the command changes files. So is `sync NEW DIR` for
    /// `DIR`: it commits a new entry, and must work in a spool in which another node has lost one.
    Writer,
    /// A command that changes files syncs a regular file that is open read-only.
    Reader,
    /// The command has changed nothing, like sync(1).
    Checker,
}

/// A lost entry whose name has yet to be looked up.
#[derive(Debug)]
pub(in super::super) struct UnresolvedEntry {
    pub(in super::super) key: EntryKey,
    pub(in super::super) dir_generation: u64,
    /// `None` if the name was too long for the ledger.
    pub(in super::super) name: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct SyncErrors {
    /// The lost entries, each with the inode that its name leads to.
    entries: BTreeMap<EntryKey, (LossSubject, Option<FuseNodeId>)>,
    /// The reverse index of `entries`.
    targets: BTreeSet<(FuseNodeId, EntryKey)>,
    unresolved: BTreeSet<EntryKey>,
    /// The entries that may lead to an old directory or symlink.
    diverting: BTreeSet<EntryKey>,
    /// The inodes for which the fsync of a writer has failed.
    reported: BTreeSet<FuseNodeId>,
    /// The same for the losses of peers, until the next change of the file.
    reported_by_peers: BTreeSet<FuseNodeId>,
    /// The [commands](crate::programs::Author::command) that have requested a change, or opened a file for one. A PID
    /// would not do: PostgreSQL's checkpointer syncs the directories that its other processes have changed.
    writers: HashMap<u64, ()>,
    /// For each checker by PID, the directory in which this daemon has created all files that the checker has synced.
    committers: HashMap<u32, Option<FuseNodeId>>,
}

impl SyncErrors {
    pub(super) fn load(ledger: &Ledger) -> Self {
        let subjects = LossSubject::all(ledger).filter(|it| it.has(UNREPORTED));
        let entries: BTreeMap<_, _> = subjects.map(|it| ((it.node(), it.detail()), (it, None))).collect();
        let unresolved = entries.keys().copied().filter(|(_, name_hash)| *name_hash != hash(b"")).collect();
        Self { unresolved, entries, ..Self::default() }
    }

    fn remove(&mut self, ledger: &Ledger, key: EntryKey) {
        let Some((subject, target)) = self.entries.remove(&key) else { return };
        if let Some(target) = target {
            self.targets.remove(&(target, key));
        }
        self.unresolved.remove(&key);
        self.diverting.remove(&key);
        subject.free(ledger);
    }

    /// The directories with a lost entry that leads to `node`.
    fn parents_of(&self, node: FuseNodeId) -> impl Iterator<Item = FuseNodeId> {
        let from = self.targets.range((node, (FuseNodeId(0), 0))..);
        from.take_while(move |(target, _)| *target == node).map(|(_, (dir, _))| *dir)
    }
}

impl Inodes {
    /// Records a lost change of the inode itself.
    pub(super) fn fail_syncs(&mut self, id: FuseNodeId) {
        if self.is_directory(id) { self.fail_syncs_of_entry(id, hash(b""), b"", false) } else { self.mark_loss(id) }
    }

    /// Records a lost change of an entry. `path` ends with its name.
    pub(super) fn fail_syncs_of_entry(&mut self, dir: FuseNodeId, name_hash: u64, path: &[u8], is_removed: bool) {
        self.mark_loss(dir);
        let key = (untagged(dir), name_hash);
        // The name of an entry that a crash has taken with its directory leads nowhere.
        if !self.is_stale(dir) && !self.sync_errors.entries.contains_key(&key) {
            let subject = LossSubject::new(&self.ledger, key.0, ENTRY | UNREPORTED, name_hash, path);
            self.sync_errors.entries.insert(key, (subject, None));
            self.sync_errors.unresolved.extend((name_hash != hash(b"")).then_some(key));
        }
        if let Some((subject, _)) = self.sync_errors.entries.get(&key) {
            subject.mark(REMOVED, is_removed);
        }
    }

    fn mark_loss(&self, id: FuseNodeId) {
        self.ledger.set(HeaderField::SyncErrorPending, 1);
        self.mark(id, HAS_LOSS, true);
        self.mark(id, AUTHOR_INFORMED, self.handles_of(id).any(|handle| handle.has(WRITABLE)));
    }

    /// Lets all syncs succeed again, once no loss is on record.
    pub(in super::super) fn clear_sync_errors(&mut self) {
        self.ledger.set(HeaderField::SyncErrorPending, 0);
        for key in Vec::from_iter(self.sync_errors.entries.keys().copied()) {
            self.sync_errors.remove(&self.ledger, key);
        }
        self.sync_errors.reported.clear();
        let lost = self.inodes.iter().filter(|(_, inode)| inode.has(HAS_LOSS)).map(|(id, _)| *id);
        for id in lost.collect::<BTreeSet<_>>() {
            self.unmark_loss(id);
        }
    }

    fn unmark_loss(&mut self, id: FuseNodeId) {
        self.mark(id, HAS_LOSS, false);
        if self.inodes.get(&id).is_some_and(|inode| !inode.has(UNSYNCED)) && id != FuseNodeId::ROOT {
            self.remove_if_forgotten(id);
        }
    }

    /// The node ID of the existing file `node`, if it has that generation.
    fn id_at(&self, node: FuseNodeId, generation: u64) -> Option<FuseNodeId> {
        self.id_of(node).filter(|id| self.generation(*id) == Some(generation))
    }

    pub(in super::super) fn generation(&self, id: FuseNodeId) -> Option<u64> {
        self.inodes.get(&id).filter(|inode| !inode.has(STALE)).map(|inode| inode.record.get(GENERATION))
    }

    pub(in super::super) fn has_unresolved_entries(&self) -> bool {
        !self.sync_errors.unresolved.is_empty()
    }

    pub(in super::super) fn unresolved_entries(&self) -> Vec<UnresolvedEntry> {
        let describe = |key: &EntryKey| {
            let path = self.sync_errors.entries.get(key).map(|(subject, _)| subject.path()).unwrap_or_default();
            let name = path.rsplit(|byte| *byte == b'/').next().filter(|name| hash(name) == key.1).map(<[u8]>::to_vec);
            let dir_generation = self.id_of(key.0).and_then(|id| self.generation(id)).unwrap_or(u64::MAX);
            UnresolvedEntry { key: *key, dir_generation, name }
        };
        self.sync_errors.unresolved.iter().map(describe).collect()
    }

    /// Records the inode that a lost entry leads to. `Err`: that is unknown.
    pub(in super::super) fn resolve_entry(&mut self, key: EntryKey, found: Result<Option<(FuseNodeId, FileKind)>, ()>) {
        let errors = &mut self.sync_errors;
        let (true, Some((subject, target))) = (errors.unresolved.remove(&key), errors.entries.get_mut(&key)) else {
            return;
        };
        *target = found.ok().flatten().map(|(node, _)| node);
        errors.targets.extend(target.map(|node| (node, key)));
        // No program expects a path through a name that it has removed.
        if !subject.has(REMOVED) && matches!(found, Err(()) | Ok(Some((_, FileKind::Directory | FileKind::Symlink)))) {
            errors.diverting.insert(key);
        }
    }

    /// Handles a change, on any node, that would have replaced the lost one anyway.
    pub(in super::super) fn note_rewritten(&mut self, rewrite: Rewrite) {
        match rewrite {
            Rewrite::Entry { dir, name_hash } => self.sync_errors.remove(&self.ledger, (FuseNodeId(dir), name_hash)),
            Rewrite::Recovered { node, generation } => {
                // The file that a lost entry leads to may have no record here.
                let id = self.id_at(FuseNodeId(node), generation).filter(|id| self.has_own_loss(*id));
                self.note_informed(id.into_iter().chain(self.uninformed_parents(FuseNodeId(node))).collect());
            }
            Rewrite::File { node, generation } => {
                let node = FuseNodeId(node);
                let leading = self.sync_errors.targets.range((node, (FuseNodeId(0), 0))..);
                for (_, key) in Vec::from_iter(leading.take_while(|(target, _)| *target == node).copied()) {
                    self.sync_errors.remove(&self.ledger, key);
                }
                if let Some(id) = self.id_at(node, generation) {
                    self.unmark_loss(id);
                }
            }
        }
    }

    pub(in super::super) fn note_writer(&mut self, command: u64) {
        if self.sync_errors.writers.len() >= WRITERS_MAX {
            self.sync_errors.writers.clear();
        }
        self.sync_errors.writers.insert(command, ());
    }

    /// Handles a change of the file, which shows that a writer has recovered from the failure of its fsync. Returns the
    /// message for the peers, if the loss is theirs.
    pub(in super::super) fn note_changed(&mut self, id: FuseNodeId) -> Option<Rewrite> {
        if self.sync_errors.reported.contains(&id) {
            self.mark(id, AUTHOR_INFORMED, true);
        }
        let id = self.sync_errors.reported_by_peers.take(&id)?;
        Some(Rewrite::Recovered { node: untagged(id).0, generation: self.generation(id)? })
    }

    /// Records that the programs that changed these inodes learn of the loss without an fsync.
    pub(in super::super) fn note_informed(&self, ids: BTreeSet<FuseNodeId>) {
        for id in ids {
            self.mark(id, AUTHOR_INFORMED, true);
        }
    }

    pub(in super::super) fn note_parent(&mut self, id: FuseNodeId, dir: FuseNodeId) {
        self.inodes.entry(id).and_modify(|inode| inode.created_under = Some(dir));
    }

    fn syncer(&mut self, id: FuseNodeId, handle: u64, author: &Author) -> Syncer {
        let is_directory = self.is_directory(id);
        let has_written = self.sync_errors.writers.contains_key(&author.command);
        if self.handles.get(&handle).is_some_and(|it| it.has(WRITABLE)) || has_written && is_directory {
            return Syncer::Writer;
        }
        if has_written {
            return Syncer::Reader;
        }
        let committers = &mut self.sync_errors.committers;
        if is_directory {
            return if committers.remove(&author.pid) == Some(Some(id)) { Syncer::Writer } else { Syncer::Checker };
        }
        if committers.len() >= WRITERS_MAX {
            committers.clear();
        }
        let parent = self.inodes.get(&id).and_then(|inode| inode.created_under);
        committers.entry(author.pid).or_insert(parent).take_if(|dir| Some(*dir) != parent);
        Syncer::Checker
    }

    /// The question that an fsync puts to every node. `None`: it is that of a writer.
    pub(in super::super) fn sync_check(&mut self, id: FuseNodeId, handle: u64, author: &Author) -> Option<SyncCheck> {
        let syncer = Some(self.syncer(id, handle, author)).filter(|it| *it != Syncer::Writer)?;
        let generation = self.generation(id)?;
        let is_new = !self.is_directory(id) && self.inodes.get(&id).is_some_and(|it| it.created_under.is_some());
        Some(SyncCheck::File { node: untagged(id).0, generation, includes_path: syncer == Syncer::Checker, is_new })
    }

    /// Whether this node has lost content that `check` covers.
    pub(in super::super) fn fails_check(&self, check: SyncCheck) -> bool {
        let SyncCheck::File { node, generation, includes_path, .. } = check else {
            return self.ledger.get(HeaderField::SyncErrorPending) != 0;
        };
        let node = FuseNodeId(node);
        self.id_at(node, generation).is_some_and(|id| self.has_own_loss(id))
            || self.sync_errors.parents_of(node).next().is_some()
            || includes_path && !self.sync_errors.diverting.is_empty()
    }

    fn has_own_loss(&self, id: FuseNodeId) -> bool {
        let mut entries = self.sync_errors.entries.range((untagged(id), 0)..=(untagged(id), u64::MAX));
        self.inodes.get(&id).is_some_and(|it| it.has(HAS_LOSS)) && (!self.is_directory(id) || entries.next().is_some())
    }

    fn is_informed(&self, id: FuseNodeId) -> bool {
        self.inodes.get(&id).is_some_and(|it| it.has(AUTHOR_INFORMED))
    }

    /// The directories with a lost entry that leads to `node`, and of which no writer has learnt.
    fn uninformed_parents(&self, node: FuseNodeId) -> Vec<FuseNodeId> {
        let parents = self.sync_errors.parents_of(node).filter_map(|dir| self.id_of(dir));
        parents.filter(|dir| !self.is_informed(*dir)).collect()
    }

    /// Whether the fsync of a writer fails.
    pub(in super::super) fn fails_writer(&mut self, id: FuseNodeId, handle: u64) -> bool {
        let is_lost = if self.has_own_loss(id) {
            // The program of a handle from before the loss has not been restarted.
            !self.is_informed(id) || self.predates_loss(handle) && !self.sync_errors.reported.contains(&id)
        } else {
            !self.is_informed(id) && !self.uninformed_parents(untagged(id)).is_empty()
        };
        if is_lost {
            self.sync_errors.reported.insert(id);
            self.inform_of_directory(id);
        }
        is_lost
    }

    /// The same for a writer on a peer, which later sends [`Rewrite::Recovered`].
    pub(in super::super) fn fails_writer_of_peer(&self, node: FuseNodeId, generation: u64) -> bool {
        let id = self.id_at(node, generation);
        let is_lost = !id.is_some_and(|id| self.is_informed(id))
            && (id.is_some_and(|id| self.has_own_loss(id)) || !self.uninformed_parents(node).is_empty());
        if let Some(id) = id.filter(|_| is_lost) {
            self.inform_of_directory(id);
        }
        is_lost
    }

    /// A database syncs some directories at each start, without changing them. So one error counts as their recovery.
    fn inform_of_directory(&self, id: FuseNodeId) {
        if self.is_directory(id) {
            self.mark(id, AUTHOR_INFORMED, true);
        }
    }

    /// Records that the fsync of a writer has failed for the loss of a peer.
    pub(in super::super) fn note_reported_by_peer(&mut self, id: FuseNodeId) {
        self.sync_errors.reported_by_peers.insert(id);
    }
}
