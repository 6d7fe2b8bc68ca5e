//! Compares directory entries with inodes by adding both to the sums of [`super::map`], and checks that no directories
//! form a cycle.

use super::VolumeChecker;
use super::directory::Dots;
use super::entries::UncheckedDirent;
use super::map::mix;
use super::rule::{Finding, Rule};
use crate::format::dinode::Dinode;
use crate::types::{BlockAddr, InodeNo};

/// A directory and its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DirectoryParent {
    pub(super) ino: InodeNo,
    /// The target of its `..`; zero if it has none.
    pub(super) parent: u64,
}

/// Hashes the fields in which a directory entry must match its inode.
fn identity(target: u64, formal: u64, kind: u16) -> u64 {
    mix(target, formal, u64::from(kind))
}

/// Adds the hash of an inode once for each of its links.
pub(super) fn add_inode(checker: &VolumeChecker<'_>, dinode: &Dinode) {
    let own = identity(dinode.ino.get(), dinode.formal, dinode.kind.dirent_number());
    // An inode without links must be marked unlinked. This one is not, so it adds a count that no entries cancel.
    let links = if dinode.nlink == 0 { u64::MAX } else { u64::from(dinode.nlink) };
    checker.map.add_link(dinode.ino.addr(), own.wrapping_mul(links));
}

/// Subtracts the hash of an entry of directory `dir`. `.` is checked separately, and `add_directory` subtracts its
/// correct value.
pub(super) fn add_entry(checker: &VolumeChecker<'_>, dir: &Dinode, entry: &UncheckedDirent<'_>) {
    if entry.is_dot() {
        return;
    }
    let target = BlockAddr(entry.target);
    let hash = identity(entry.target, entry.formal, entry.kind);
    if !checker.map.add_link(target, hash.wrapping_neg()) {
        let rule = Rule::EntryDangling { target: entry.target };
        checker.tally.report(&Finding::new(rule, entry.block).of(dir.ino).named(entry.name));
        return;
    }
    if !entry.is_dot_dot() && entry.is_directory() {
        checker.map.add_parent(target, mix(entry.target, dir.ino.get(), 0).wrapping_neg());
    }
}

/// Accounts for a directory's `.` and records its parent, after all its entries have been added.
pub(super) fn add_directory(checker: &VolumeChecker<'_>, dir: &Dinode, dots: Dots) {
    let own = identity(dir.ino.get(), dir.formal, dir.kind.dirent_number());
    checker.map.add_link(dir.ino.addr(), own.wrapping_neg());
    let parent = dots.parent.unwrap_or(0);
    if !checker.is_top(dir.ino) {
        checker.map.add_parent(dir.ino.addr(), mix(dir.ino.get(), parent, 0));
    }
    checker.directories.lock().push(DirectoryParent { ino: dir.ino, parent });
}

/// The state of a directory in the search for cycles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VisitState {
    Unvisited,
    /// On the path that is being followed.
    OnPath,
    /// Its path has been followed: to a top directory, or to an error that is reported elsewhere.
    Finished,
}

/// Follows `..` from every directory and reports cycles, which the root and master directories cannot reach. Whether
/// each `..` is correct is a separate rule.
pub(super) fn check_cycles(checker: &VolumeChecker<'_>, directories: &[DirectoryParent]) {
    let find = |ino: u64| directories.binary_search_by_key(&ino, |directory| directory.ino.get()).ok();
    let mut states = vec![VisitState::Unvisited; directories.len()];
    let mut path = Vec::new();
    for start in 0..directories.len() {
        let mut at = Some(start);
        while let Some(index) = at
            && let Some(directory) = directories.get(index)
        {
            match states.get_mut(index) {
                Some(state @ VisitState::Unvisited) if !checker.is_top(directory.ino) => *state = VisitState::OnPath,
                Some(VisitState::OnPath) => {
                    checker.tally.report(&Finding::new(Rule::DirectoryCircle, directory.ino.addr()).of(directory.ino));
                    break;
                }
                _ => break,
            }
            path.push(index);
            at = find(directory.parent);
        }
        for index in path.drain(..) {
            if let Some(state) = states.get_mut(index) {
                *state = VisitState::Finished;
            }
        }
    }
}
