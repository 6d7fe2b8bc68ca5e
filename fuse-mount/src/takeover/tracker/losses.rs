//! Records the files and directory entries that have lost changes or locks in the failure of an earlier daemon.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use control::loss::{Loss, LostFile, LostInode};
use fuse::FuseNodeId;

use super::subject::{ENFORCED, ENTRY, LOST_CHANGES, LOST_LOCKS, LossSubject, hash};
use crate::takeover::ledger::{HeaderField, Ledger};

/// Value of [`HeaderField::Refusal`]: the refused programs have yet to be found.
pub(super) const SEARCHING: u64 = 1;
/// Value of [`HeaderField::Refusal`]: the refused programs are in the ledger.
pub(super) const FOUND: u64 = 2;

#[derive(Debug)]
pub(super) struct Losses {
    ledger: Arc<Ledger>,
    /// By inode number, detail, and whether the subject is an entry.
    subjects: HashMap<(FuseNodeId, u64, bool), LossSubject>,
    /// The directories that contain a lost entry of the current refusal.
    directories: HashSet<FuseNodeId>,
    /// An earlier daemon has left a loss on record.
    is_inherited: bool,
    /// The record of the loss is removed when the refusal ends.
    is_transient: bool,
    /// The cached result of `list`.
    listed: Option<(Vec<LostFile>, usize)>,
}

pub(super) fn path_of(subject: LossSubject) -> String {
    display_path(subject.node(), &subject.path())
}

/// How status names a file. `path` is empty if it is unknown.
pub(super) fn display_path(node: FuseNodeId, path: &[u8]) -> String {
    if path.is_empty() { format!("inode {}", node.0) } else { String::from_utf8_lossy(path).into_owned() }
}

/// The inode of a file with lost changes, unless it is stale.
pub(super) fn inode_of(subject: LossSubject) -> Option<LostInode> {
    let inode = LostInode { number: subject.node().0, generation: subject.detail() };
    (subject.has(LOST_CHANGES) && !subject.has(ENTRY) && inode.generation != u64::MAX).then_some(inode)
}

impl Losses {
    pub(super) fn load(ledger: Arc<Ledger>) -> Self {
        let lost = LossSubject::all(&ledger).filter(|subject| subject.has(LOST_CHANGES | LOST_LOCKS));
        let subjects: HashMap<_, _> = lost.map(|it| ((it.node(), it.detail(), it.has(ENTRY)), it)).collect();
        let directories =
            subjects.values().filter(|it| it.has(ENTRY) && it.has(ENFORCED)).map(|it| it.node()).collect();
        Self {
            is_inherited: ledger.get(HeaderField::LostAt) != 0,
            is_transient: false,
            ledger,
            subjects,
            directories,
            listed: None,
        }
    }

    /// Records a loss of the current refusal. `node` has no tag, and `flags` are those of a [`LossSubject`].
    pub(super) fn add(&mut self, node: FuseNodeId, detail: u64, flags: u64, path: &[u8]) {
        let is_entry = flags & ENTRY != 0;
        let new = || LossSubject::new(&self.ledger, node, flags, detail, path);
        self.subjects.entry((node, detail, is_entry)).or_insert_with(new).mark(flags, true);
        self.directories.extend(is_entry.then_some(node));
        self.listed = None;
        self.is_transient = false;
    }

    pub(super) fn begin_refusal(&self) {
        self.ledger.set(HeaderField::LostAt, SystemTime::UNIX_EPOCH.elapsed().map_or(1, |time| time.as_secs().max(1)));
        self.ledger.set(HeaderField::LossIncarnation, self.ledger.get(HeaderField::Incarnation));
        self.ledger.set(HeaderField::Refusal, SEARCHING);
    }

    pub(super) fn is_refusing(&self) -> bool {
        self.ledger.get(HeaderField::Refusal) != 0
    }

    pub(super) fn has_file(&self, node: FuseNodeId, generation: u64) -> bool {
        self.subjects.get(&(node, generation, false)).is_some_and(|subject| subject.has(ENFORCED))
    }

    pub(super) fn has_entry(&self, dir: FuseNodeId, name: &[u8]) -> bool {
        self.subjects.get(&(dir, hash(name), true)).is_some_and(|subject| subject.has(ENFORCED))
    }

    pub(super) fn has_entry_in(&self, dir: FuseNodeId) -> bool {
        self.directories.contains(&dir)
    }

    /// The first lost files, and the number of all. Those of the current refusal come first.
    fn list(&self) -> (Vec<LostFile>, usize) {
        let mut files = BTreeMap::<String, (bool, LostFile)>::new();
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for subject in self.subjects.values() {
            let (is_enforced, file) = files.entry(path_of(*subject)).or_default();
            *is_enforced |= subject.has(ENFORCED);
            file.changes |= subject.has(LOST_CHANGES);
            file.locks |= subject.has(LOST_LOCKS);
            file.inode = file.inode.max(inode_of(*subject));
        }
        let count = files.len();
        let mut files = Vec::from_iter(files);
        files.sort_by_key(|(_, (is_enforced, _))| !is_enforced);
        (files.into_iter().take(Loss::LISTED_MAX).map(|(path, (_, file))| LostFile { path, ..file }).collect(), count)
    }

    /// The loss on record, without the refused processes.
    pub(super) fn report(&mut self) -> Option<Loss> {
        let time_s = Some(self.ledger.get(HeaderField::LostAt)).filter(|time| *time != 0)?;
        let (files, count) = self.listed.take().unwrap_or_else(|| self.list());
        self.listed = Some((files.clone(), count));
        let file_count = count.saturating_add(usize::try_from(self.ledger.get(HeaderField::LostUnlisted)).unwrap_or(0));
        Some(Loss { time_s, is_refusing: self.is_refusing(), files, file_count, ..Loss::default() })
    }

    /// Makes the loss transient if it is new and concerns only `nodes`, which only services have changed. Services
    /// recover as after a power cut, so their losses need no operator.
    pub(super) fn mark_transient(&mut self, nodes: &HashSet<FuseNodeId>) {
        self.is_transient =
            !self.is_inherited && !nodes.is_empty() && self.subjects.values().all(|it| nodes.contains(&it.node()));
    }

    /// Ends the refusal, and keeps only the records that the report lists.
    pub(super) fn end_refusal(&mut self) {
        if self.is_transient {
            return self.clear();
        }
        self.ledger.set(HeaderField::Refusal, 0);
        let Some(loss) = self.report() else { return };
        self.ledger.set(HeaderField::LostUnlisted, (loss.file_count - loss.files.len()) as u64);
        let listed: HashSet<String> = loss.files.into_iter().map(|file| file.path).collect();
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for subject in self.subjects.values() {
            subject.mark(ENFORCED, false);
        }
        let unlisted = self.subjects.extract_if(|_, subject| !listed.contains(&path_of(*subject)));
        for (_, subject) in unlisted {
            subject.free(&self.ledger);
        }
        (self.directories, self.listed) = Default::default();
    }

    pub(super) fn clear(&mut self) {
        for field in [HeaderField::Refusal, HeaderField::LostAt, HeaderField::LostUnlisted] {
            self.ledger.set(field, 0);
        }
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for (_, subject) in self.subjects.drain() {
            subject.free(&self.ledger);
        }
        (self.directories, self.listed) = Default::default();
    }
}
