//! Detects threads that change every inode of a tree, as `rm -r`, `chown -R` and `cp -al` do, and limits how far lock
//! prefetch may lead them.
//!
//! A prefetched glock that the thread does not use costs the peers their caches. The prefetch therefore stays within the
//! smallest tree that contains the thread's changes, and those changes must earn it the *credit* for each entry.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::readdir_scans::Neighbourhoods;
use crate::types::InodeNo;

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

/// The walks of the threads that have last had a miss, the latest first.
#[derive(Default)]
pub(crate) struct TreeWalks(VecDeque<Arc<TreeWalk>>);

impl TreeWalks {
    /// The walk in progress of `thread`, which is making a change.
    pub(crate) fn resume(&mut self, thread: Option<u32>, now: Duration) -> Option<Arc<TreeWalk>> {
        self.0.retain(|walk| now.saturating_sub(walk.progress.lock().changed_at) < PAUSE_MAX);
        let walk = self.0.iter().find(|walk| walk.thread == thread)?;
        walk.progress.lock().changed_at = now;
        Some(Arc::clone(walk))
    }

    pub(crate) fn begin(&mut self, thread: Option<u32>, now: Duration) -> Arc<TreeWalk> {
        let progress = Mutex::new(WalkProgress { changed_at: now, ..WalkProgress::default() });
        let walk = Arc::new(TreeWalk { thread, progress, progressed: Notify::new(), prefetching: Arc::default() });
        self.0.truncate(WALKS_MAX - 1);
        self.0.push_front(Arc::clone(&walk));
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
    misses: usize,
    /// The path from the root to the deepest directory that contains all misses.
    top: Vec<InodeNo>,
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

    /// Records a miss in the last directory of `path`. Returns whether the prefetch should run.
    pub(crate) fn note_miss(&mut self, path: Vec<InodeNo>) -> bool {
        if self.misses == 0 {
            self.top.clone_from(&path);
        }
        let common = self.top.iter().zip(&path).take_while(|(ours, theirs)| ours == theirs).count();
        self.top.truncate(common);
        self.missed_path = path;
        self.misses += 1;
        self.credit += CREDIT_PER_MISS;
        self.misses >= MISSES_MIN
    }

    /// The directories from the top of the tree to the latest miss that the prefetch has yet to visit.
    pub(crate) fn take_missed_directories(&mut self) -> Vec<InodeNo> {
        let path = std::mem::take(&mut self.missed_path);
        let mut found = Vec::new();
        // Without a common ancestor, the tree is unknown.
        let top = self.top.len().checked_sub(1).unwrap_or(path.len().saturating_sub(1));
        for dir in path.into_iter().skip(top) {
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

    #[test]
    fn prefetch_stays_below_the_common_ancestor_of_the_misses() {
        let mut walk = WalkProgress::default();
        let mut missed = |path: &[u64]| {
            walk.note_miss(path.iter().copied().map(ino).collect());
            Vec::from_iter(walk.take_missed_directories().into_iter().map(InodeNo::get))
        };
        assert_eq!(missed(&[1, 2, 3, 4]), [4]);
        assert_eq!(missed(&[1, 2, 3, 4]), [0; 0]);
        assert_eq!(missed(&[1, 2, 5]), [2, 5]);
        assert_eq!(missed(&[8, 9]), [9], "the path does not reach the root");
    }

    #[test]
    fn unused_prefetches_are_bounded_by_the_misses_and_in_total() {
        let (mut walk, mut next) = (WalkProgress::default(), 10);
        let mut wasted_after = |misses| {
            for _ in 0..misses {
                walk.note_miss(vec![ino(1)]);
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
