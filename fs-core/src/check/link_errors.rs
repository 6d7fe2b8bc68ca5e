//! Finds the wrong directory entries and link counts that cause a nonzero sum in [`super::map`]. The inodes of those
//! buckets go into a table of suspects, and all directories are read again.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use parking_lot::Mutex;

use super::VolumeChecker;
use super::directory;
use super::entries::UncheckedDirent;
use super::links::DirectoryParent;
use super::read::BATCH_BLOCKS;
use super::report::CheckStage;
use super::rule::{Finding, Rule};
use super::walk::InodeWalk;
use crate::error::CorruptKind;
use crate::format::dinode::Dinode;
use crate::format::rgrp::BlockState;
use crate::types::{BlockAddr, FileKind, InodeNo};

/// The most inodes in the table, at about 100 bytes each. With more suspects, the directories are read once for each
/// full table.
const SUSPECTS_MAX: usize = 1 << 18;
/// Directories that are read at once.
const DIRECTORIES_AT_ONCE: usize = 16;
/// The most dangling entries whose targets are read to find the cause.
const DANGLING_MAX: usize = 10_000;

/// An inode whose entries or link count may be wrong.
struct Suspect {
    formal: u64,
    kind: FileKind,
    /// Its link count.
    nlink: u32,
    /// The entries that point to it, including `.` and `..`.
    found: u32,
    /// The same, without `.` and `..`.
    named_entries: u32,
    /// For a directory: the directory that contains its entry.
    containing_directory: Option<InodeNo>,
    /// For a directory: the target of its `..`.
    parent: Option<u64>,
}

/// The inodes of some buckets, and the entries that point into those buckets.
struct SuspectTable {
    buckets: BTreeSet<(usize, usize)>,
    suspects: Mutex<BTreeMap<u64, Suspect>>,
    /// The entries whose target is no inode of the table, each with that target.
    dangling: Mutex<Vec<(Finding, u64)>>,
}

/// Reports the wrong entries and link counts of the inodes in all buckets with a nonzero sum.
pub(super) async fn check(checker: &VolumeChecker<'_>, directories: &[DirectoryParent]) {
    let mut mismatched: Vec<(usize, usize)> = Vec::new();
    for (number, group) in checker.map.groups.iter().enumerate().filter(|(_, group)| group.is_readable) {
        mismatched
            .extend((0..group.buckets()).filter(|bucket| group.has_mismatch(*bucket)).map(|bucket| (number, bucket)));
    }
    // Directories in an unreadable group may hold further links, so missing links count only if all groups are
    // readable.
    let all_readable = checker.map.groups.iter().all(|group| group.is_readable);
    let mut rest = mismatched.as_slice();
    while !rest.is_empty() && !checker.tally.is_cancelled() {
        let (table, taken) = SuspectTable::fill(checker, rest).await;
        rest = rest.get(taken..).unwrap_or_default();
        table.read_directories(checker, directories).await;
        if !checker.tally.is_cancelled() {
            table.report_errors(checker, all_readable).await;
        }
    }
}

impl SuspectTable {
    /// Fills a table from as many buckets as fit, at least one. Also returns their number.
    async fn fill(checker: &VolumeChecker<'_>, mismatched: &[(usize, usize)]) -> (Self, usize) {
        let mut suspects = BTreeMap::new();
        let mut taken = 0;
        for (number, bucket) in mismatched {
            if suspects.len() >= SUSPECTS_MAX || checker.tally.is_cancelled() {
                break;
            }
            taken += 1;
            let Some(group) = checker.map.groups.get(*number) else { continue };
            let is_inode = |index: &u32| group.is_valid_dinode(*index) && group.state(*index) == BlockState::Dinode;
            let addrs: Vec<BlockAddr> =
                group.dinodes(*bucket).filter(is_inode).map(|index| group.location.block_at(index)).collect();
            for batch in addrs.chunks(BATCH_BLOCKS) {
                let images = checker.reader.many(batch).await;
                for (addr, image) in batch.iter().zip(images) {
                    let Some((ino, image)) = InodeNo::new(addr.0).zip(image) else { continue };
                    let Ok(dinode) = Dinode::decode(ino, &image) else { continue };
                    suspects.insert(addr.0, Suspect::new(&dinode));
                }
            }
        }
        let buckets = mismatched.iter().take(taken).copied().collect();
        (Self { buckets, suspects: Mutex::new(suspects), dangling: Mutex::default() }, taken)
    }

    async fn read_directories(&self, checker: &VolumeChecker<'_>, directories: &[DirectoryParent]) {
        let total = directories.len() as u64;
        checker.tally.begin(CheckStage::Names, total);
        let reads = directories.iter().map(|directory| self.read_directory(checker, directory.ino));
        let mut reads = futures_util::stream::iter(reads).buffer_unordered(DIRECTORIES_AT_ONCE);
        while reads.next().await.is_some() {
            checker.tally.step(CheckStage::Names, 1, total);
        }
    }

    async fn read_directory(&self, checker: &VolumeChecker<'_>, ino: InodeNo) {
        if checker.tally.is_cancelled() {
            return;
        }
        let Some(image) = checker.reader.one(ino.addr()).await else { return };
        let Ok(dinode) = Dinode::decode(ino, &image) else { return };
        let mut walk = InodeWalk::new(checker, &dinode, &image, true);
        let dots = directory::check(&mut walk, &mut |entry| self.entry(checker, &dinode, entry)).await;
        if let Some(suspect) = self.suspects.lock().get_mut(&ino.get()) {
            // Count its `.`, which is checked separately.
            suspect.found = suspect.found.saturating_add(1);
            suspect.parent = dots.parent;
        }
    }

    fn entry(&self, checker: &VolumeChecker<'_>, dir: &Dinode, entry: &UncheckedDirent<'_>) {
        let is_suspect =
            checker.map.bucket(BlockAddr(entry.target)).is_some_and(|bucket| self.buckets.contains(&bucket));
        if !is_suspect || entry.is_dot() {
            return;
        }
        let finding = |rule| Finding::new(rule, entry.block).of(dir.ino).named(entry.name);
        let mut suspects = self.suspects.lock();
        let Some(suspect) = suspects.get_mut(&entry.target) else {
            drop(suspects);
            let finding = finding(Rule::EntryDangling { target: entry.target });
            let mut dangling = self.dangling.lock();
            if dangling.len() < DANGLING_MAX {
                dangling.push((finding, entry.target));
            } else {
                checker.tally.report(&finding);
            }
            return;
        };
        // The first pass has reported an invalid type.
        let kind = FileKind::from_dirent(u32::from(entry.kind));
        if suspect.formal != entry.formal || kind.is_some_and(|kind| kind != suspect.kind) {
            checker.tally.report(&finding(CorruptKind::DirentTarget.into()));
        }
        suspect.found = suspect.found.saturating_add(1);
        if entry.is_dot_dot() {
            return;
        }
        suspect.named_entries = suspect.named_entries.saturating_add(1);
        if suspect.kind != FileKind::Directory {
            return;
        }
        if suspect.containing_directory.is_none() && !InodeNo::new(entry.target).is_some_and(|ino| checker.is_top(ino))
        {
            suspect.containing_directory = Some(dir.ino);
        } else if let Some(ino) = InodeNo::new(entry.target) {
            checker.tally.report(&Finding::new(Rule::DirectoryTwice { parent: dir.ino }, ino.addr()).of(ino));
        }
    }

    /// Reports the errors that the table reveals.
    async fn report_errors(self, checker: &VolumeChecker<'_>, all_readable: bool) {
        for (finding, target) in self.dangling.into_inner() {
            if let Some(rule) = dangling_cause(checker, target).await {
                checker.tally.report(&Finding { rule, ..finding });
            }
        }
        for (ino, suspect) in self.suspects.into_inner() {
            if let Some(ino) = InodeNo::new(ino) {
                suspect.report_errors(checker, ino, all_readable);
            }
        }
    }
}

/// The reason why an entry finds no inode at `target`; `None` if it cannot be determined.
async fn dangling_cause(checker: &VolumeChecker<'_>, target: u64) -> Option<Rule> {
    let ino = InodeNo::new(target)?;
    let (state, _) = checker.map.lookup(ino.addr())?;
    if state == BlockState::Unlinked {
        return Some(Rule::EntryUnlinked { target });
    }
    let image = checker.reader.one(ino.addr()).await;
    let is_inode = image.is_some_and(|image| Dinode::decode(ino, &image).is_ok());
    Some(if is_inode && state != BlockState::Dinode {
        Rule::EntryState { target, state }
    } else {
        Rule::EntryDangling { target }
    })
}

impl Suspect {
    fn new(dinode: &Dinode) -> Self {
        Self {
            formal: dinode.formal,
            kind: dinode.kind,
            nlink: dinode.nlink,
            found: 0,
            named_entries: 0,
            containing_directory: None,
            parent: None,
        }
    }

    fn report_errors(&self, checker: &VolumeChecker<'_>, ino: InodeNo, all_readable: bool) {
        let report = |rule| checker.tally.report(&Finding::new(rule, ino.addr()).of(ino));
        let is_top = checker.is_top(ino);
        if self.named_entries == 0 && !is_top {
            if all_readable {
                report(Rule::Unnamed);
            }
            return;
        }
        if self.found > self.nlink || (self.found < self.nlink && all_readable) {
            report(Rule::LinkCount { counted: self.nlink, found: self.found });
        }
        if let (Some(containing_directory), Some(found), false) = (self.containing_directory, self.parent, is_top)
            && containing_directory.get() != found
        {
            report(Rule::ParentWrong { found, wanted: containing_directory.get() });
        }
    }
}
