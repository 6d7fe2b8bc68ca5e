//! Detects threads that change every inode of a tree, as `rm -r`, `chown -R` and `cp -al` do, and limits how far lock
//! prefetch may lead them.
//!
//! A prefetched glock that the thread does not use costs the peers their caches. The prefetch therefore stays within the
//! smallest tree that contains the thread's changes, and those changes must earn it the *credit* for each entry. A tree
//! spans several directories only if the thread has opened its top: `rm a/* b/*` and `rm -r a b` do not go through the
//! common parent, so they predict nothing about its other entries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::readdir_scans::Neighbourhoods;
use crate::types::InodeNo;
use crate::types::bounded::BoundedMap;

/// The number of threads that are tracked at once.
const WALKS_MAX: usize = 8;
/// A walk has ended after this long without a change. A checkpoint on a slow disk must not end it.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Fewer *misses*, which are changes that have had to request a glock, cost too little to risk a wrong prediction.
const MISSES_MIN: usize = 8;
/// The credit for a miss bounds the waste for a thread that changes few of a tree's files. That for a prefetched inode
/// lets the prefetch pull ahead of one that changes all of them, in any order.
const CREDIT_PER_MISS: usize = 2;
const CREDIT_PER_HIT: usize = 8;
/// The most prefetched inodes that a walk has not changed. The queue of idle glocks must hold those of all walks.
const LEAD_MAX: usize = 2048;
/// The most opened directories that are remembered. A walk whose top is forgotten counts as one for each subdirectory.
const OPENED_MAX: usize = 16_384;

pub(crate) struct TreeWalks {
    /// The walks of the threads that have last had a miss, the latest first.
    walks: VecDeque<Arc<TreeWalk>>,
    /// The directories that each thread has opened. The daemon sees no readdir that the kernel's cache serves.
    opened: BoundedMap<(Option<u32>, InodeNo), ()>,
}

impl Default for TreeWalks {
    fn default() -> Self {
        Self { walks: VecDeque::new(), opened: BoundedMap::new(OPENED_MAX) }
    }
}

impl TreeWalks {
    pub(crate) fn note_open(&mut self, thread: Option<u32>, dir: InodeNo) {
        self.opened.insert((thread, dir), ());
    }

    pub(crate) fn has_opened(&self, thread: Option<u32>, dir: InodeNo) -> bool {
        self.opened.get((thread, dir)).is_some()
    }

    /// The walk in progress of `thread`, which is making a change.
    pub(crate) fn resume(&mut self, thread: Option<u32>, now: Duration) -> Option<Arc<TreeWalk>> {
        self.walks.retain(|walk| !walk.progress.lock().time_left(now).is_zero());
        let walk = self.walks.iter().find(|walk| walk.thread == thread)?;
        walk.progress.lock().changed_at = now;
        Some(Arc::clone(walk))
    }

    pub(crate) fn begin(&mut self, thread: Option<u32>, now: Duration) -> Arc<TreeWalk> {
        let progress = Mutex::new(WalkProgress { changed_at: now, ..WalkProgress::default() });
        let walk = Arc::new(TreeWalk { thread, progress, progressed: Notify::new(), prefetching: Arc::default() });
        self.walks.truncate(WALKS_MAX - 1);
        self.walks.push_front(Arc::clone(&walk));
        walk
    }
}

pub(crate) struct TreeWalk {
    thread: Option<u32>,
    pub(crate) progress: Mutex<WalkProgress>,
    /// Signalled when the walk has earned credit.
    pub(crate) progressed: Notify,
    /// Held by the walk's only prefetch job.
    pub(crate) prefetching: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(crate) struct WalkProgress {
    changed_at: Duration,
    /// The misses in the current tree.
    misses: usize,
    /// The path from the root to the deepest directory that contains these misses.
    top: Vec<InodeNo>,
    /// The thread has opened that directory, so the tree includes its subdirectories.
    pub(crate) is_recursive: bool,
    /// Counts the trees of the walk.
    pub(crate) tree: u64,
    /// The path of the latest miss, until the prefetch has seen it.
    missed_path: Vec<InodeNo>,
    /// The walk changes directories too, which `cp -al` does not.
    pub(crate) changes_directories: bool,
    pub(crate) makes_links: bool,
    credit: usize,
    /// The inodes whose exclusive glocks the prefetch has requested and the walk has not used, and their number.
    prefetched: Neighbourhoods,
    lead: usize,
    /// The directories whose entries the prefetch has begun or queued.
    visited: Neighbourhoods,
}

impl WalkProgress {
    /// The time until the walk has ended, unless the thread makes another change.
    pub(crate) fn time_left(&self, now: Duration) -> Duration {
        PAUSE_MAX.saturating_sub(now.saturating_sub(self.changed_at))
    }

    /// Whether the prefetch has predicted a change of `ino` that has not come.
    pub(crate) fn is_unused(&self, ino: InodeNo) -> bool {
        self.prefetched.contains(ino)
    }

    /// Records a change of `ino`, and returns whether the prefetch has predicted it.
    pub(crate) fn note_change(&mut self, ino: InodeNo) -> bool {
        let is_hit = self.prefetched.contains(ino);
        if is_hit {
            self.prefetched.remove(ino);
            self.lead -= 1;
            self.credit += CREDIT_PER_HIT;
        }
        is_hit
    }

    /// Records a miss in the last directory of `path`. Returns whether the prefetch should run. `has_opened` tells
    /// whether the thread has opened a directory.
    pub(crate) fn note_miss(&mut self, path: Vec<InodeNo>, has_opened: impl Fn(InodeNo) -> bool) -> bool {
        let common = self.top.iter().zip(&path).take_while(|(ours, theirs)| ours == theirs).count();
        let is_within = common > 0 && common == self.top.len() && (self.is_recursive || common == path.len());
        if !is_within {
            self.top.truncate(common);
            if !self.top.last().copied().is_some_and(&has_opened) {
                // The miss begins another tree, for which the earlier ones are no evidence.
                self.top.clone_from(&path);
                (self.misses, self.credit, self.tree) = (0, 0, self.tree + 1);
            }
            self.is_recursive = self.top.last().copied().is_some_and(&has_opened);
        }
        self.misses += 1;
        self.credit += CREDIT_PER_MISS;
        let is_due = self.misses >= MISSES_MIN;
        self.missed_path = if is_due { path } else { Vec::new() };
        is_due
    }

    /// The directories from the top of the tree to the latest miss that the prefetch has yet to visit.
    pub(crate) fn take_missed_directories(&mut self) -> Vec<InodeNo> {
        let path = std::mem::take(&mut self.missed_path);
        let mut found = Vec::new();
        for dir in path.into_iter().skip(self.top.len().saturating_sub(1)) {
            if self.visit(dir) {
                found.push(dir);
            }
        }
        found
    }

    /// Returns false if the prefetch has visited `dir` before.
    pub(crate) fn visit(&mut self, dir: InodeNo) -> bool {
        self.visited.insert(dir)
    }

    /// The number of entries that the prefetch may pass now.
    pub(crate) fn allowance(&self) -> usize {
        self.credit.min(LEAD_MAX.saturating_sub(self.lead))
    }

    /// Records that the prefetch passes an entry, and whether it requests the exclusive glock.
    pub(crate) fn note_prefetch(&mut self, ino: InodeNo, is_exclusive: bool) {
        self.credit = self.credit.saturating_sub(1);
        if is_exclusive && self.prefetched.insert(ino) {
            self.lead += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ino(number: u64) -> InodeNo {
        InodeNo::new(number).unwrap()
    }

    /// The directories that the prefetch visits after `count` misses in `path`, by a thread that has opened `opened`.
    fn missed(walk: &mut WalkProgress, opened: &[u64], path: &[u64], count: usize) -> Vec<u64> {
        for _ in 0..count {
            walk.note_miss(path.iter().copied().map(ino).collect(), |dir| opened.contains(&dir.get()));
        }
        Vec::from_iter(walk.take_missed_directories().into_iter().map(InodeNo::get))
    }

    #[test]
    fn prefetch_stays_below_the_common_ancestor_of_the_misses() {
        let mut walk = WalkProgress::default();
        let mut missed = |path: &[u64], count| missed(&mut walk, &[2, 3, 4, 5], path, count);
        assert_eq!(missed(&[1, 2, 3, 4], MISSES_MIN), [4]);
        assert_eq!(missed(&[1, 2, 3, 4], 1), [0; 0]);
        assert_eq!(missed(&[1, 2, 5], 1), [2, 5]);
        assert_eq!(missed(&[8, 9], MISSES_MIN), [9], "the path does not reach the root");
    }

    #[test]
    fn a_tree_spans_directories_only_if_the_thread_has_opened_its_top() {
        let mut walk = WalkProgress::default();
        assert_eq!(missed(&mut walk, &[], &[1, 2], MISSES_MIN), [2]);
        assert!(!walk.is_recursive);
        assert_eq!(missed(&mut walk, &[], &[1, 2, 3], 1), [0; 0]);
        assert_eq!(missed(&mut walk, &[4], &[1, 4], MISSES_MIN), [4]);
        assert!(walk.is_recursive);
        assert_eq!(missed(&mut walk, &[4, 5], &[1, 5], 1), [0; 0]);
    }

    #[test]
    fn unused_prefetches_are_bounded_by_the_misses_and_in_total() {
        let (mut walk, mut next) = (WalkProgress::default(), 10);
        let mut wasted_after = |misses| {
            for _ in 0..misses {
                walk.note_miss(vec![ino(1)], |_| true);
                for _ in 0..walk.allowance() {
                    walk.note_prefetch(ino(next), true);
                    next += 1;
                }
            }
            walk.lead
        };
        assert_eq!([100, 10_000].map(&mut wasted_after), [100 * CREDIT_PER_MISS, LEAD_MAX]);
        assert!(walk.note_change(ino(10)) && !walk.note_change(ino(10)));
        assert_eq!(walk.allowance(), 1);
    }

    #[test]
    fn a_walk_belongs_to_one_thread_and_ends_with_a_pause() {
        let mut walks = TreeWalks::default();
        walks.begin(Some(7), Duration::ZERO);
        let mut is_resumed = |thread, now| walks.resume(Some(thread), now).is_some();
        assert!(!is_resumed(8, Duration::ZERO));
        assert!(is_resumed(7, PAUSE_MAX / 2) && is_resumed(7, PAUSE_MAX));
        assert!(!is_resumed(7, 2 * PAUSE_MAX));
    }
}
