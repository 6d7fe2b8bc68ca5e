//! Detects programs that go through a directory in order, for lock prefetch.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::glock::service::Mode;
use crate::types::InodeNo;

/// The number of walks that are tracked at once.
const WALKS_MAX: usize = 16;
/// With this many other unmet predictions in its directory, a match is a coincidence of random access.
const UNMET_MAX: usize = 3;

/// The tracked walks. A walk is a program that looks up the entries of a directory in readdir order, and perhaps
/// changes each inode.
#[derive(Debug, Default)]
pub struct Walks(Mutex<VecDeque<DirectoryWalk>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DirectoryWalk {
    pub(crate) dir: InodeNo,
    /// The inode that it is last known to have looked up.
    pub(crate) at: InodeNo,
    /// The inode that it is predicted to look up next.
    pub(crate) next: InodeNo,
    /// The glock mode that it will need.
    pub(crate) mode: Mode,
}

impl Walks {
    /// The walk that was predicted to look up `ino` in `dir`.
    pub(crate) fn find_predicted(&self, dir: InodeNo, ino: InodeNo) -> Option<DirectoryWalk> {
        let mut walks = self.0.lock();
        let found = walks.iter().find(|walk| (walk.dir, walk.next) == (dir, ino)).copied()?;
        let others: Vec<_> = walks.iter().copied().filter(|walk| walk.dir == dir && *walk != found).collect();
        if others.len() < UNMET_MAX {
            return Some(found);
        }
        // Drops this prediction and the oldest unmet one. A real walk outlasts the unmet predictions.
        walks.retain(|walk| *walk != found && Some(walk) != others.last());
        None
    }

    /// Replaces the state `before` of a walk with `now`, or starts a walk.
    pub(crate) fn advance(&self, before: Option<DirectoryWalk>, now: DirectoryWalk) {
        let mut walks = self.0.lock();
        walks.retain(|walk| Some(*walk) != before);
        walks.truncate(WALKS_MAX - 1);
        walks.push_front(now);
    }

    /// Records that `ino` is about to be changed and this node lacks its exclusive glock. A walk at `ino` then
    /// prefetches exclusive glocks.
    pub fn change(&self, ino: InodeNo) {
        for walk in self.0.lock().iter_mut().filter(|walk| walk.at == ino) {
            walk.mode = Mode::Exclusive;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn walk_after_random_access_needs_several_steps_to_be_detected() {
        let (walks, ino) = (Walks::default(), |number| InodeNo::new(number).unwrap());
        let is_walk = |at: u64| {
            let found = walks.find_predicted(ino(1), ino(at));
            walks.advance(found, DirectoryWalk { dir: ino(1), at: ino(at), next: ino(at + 1), mode: Mode::Shared });
            found.is_some()
        };
        assert_eq!([10, 50, 30, 70, 20, 31, 32, 33].into_iter().position(is_walk), Some(7));
    }

    #[test]
    fn walk_is_detected_at_second_step_with_its_lock_mode() {
        let (walks, ino) = (Walks::default(), |number| InodeNo::new(number).unwrap());
        let step = |dir, at, mode| DirectoryWalk { dir: ino(dir), at: ino(at), next: ino(at + 1), mode };
        assert_eq!(walks.find_predicted(ino(1), ino(10)), None);
        walks.advance(None, step(1, 10, Mode::Shared));
        assert_eq!(walks.find_predicted(ino(2), ino(11)), None, "another directory");
        walks.change(ino(10));
        let first = walks.find_predicted(ino(1), ino(11));
        assert_eq!(first, Some(step(1, 10, Mode::Exclusive)));
        walks.advance(first, step(1, 11, Mode::Exclusive));
        assert_eq!(walks.find_predicted(ino(1), ino(11)), None, "once");
        for number in 100..200 {
            walks.advance(None, step(number, number, Mode::Shared));
        }
        assert_eq!(walks.find_predicted(ino(100), ino(101)), None, "forgotten for newer ones");
        assert!(walks.find_predicted(ino(199), ino(200)).is_some());
        assert_eq!(walks.0.lock().len(), WALKS_MAX);
    }
}
