//! Remembers the inodes that readdir has returned, to detect scans of them. Programs visit them in any order, so they
//! are grouped by disk address: the read of one inode prefetches those near it.

use std::collections::VecDeque;
use std::time::Duration;

use crate::bounded::BoundedMap;
use crate::types::InodeNo;

/// The number of contiguous block addresses that form a neighbourhood.
const SPAN: u64 = u128::BITS as u64;
const NEIGHBOURHOODS_MAX: usize = 16_384;
/// The most subdirectories that are remembered, and the most that one readdir prefetches.
const SUBDIRECTORIES_MAX: usize = 1024;
const LEAD_MAX: usize = 16;
/// This many descents into listed subdirectories indicate a tree scan.
const DESCENTS_MIN: u32 = 3;
const STREAK_GAP_MAX: Duration = Duration::from_millis(100);

/// A set of inodes, grouped into neighbourhoods by address. Once it is full, it evicts neighbourhoods at random.
pub(crate) struct Neighbourhoods(BoundedMap<u64, u128>);

impl Default for Neighbourhoods {
    fn default() -> Self {
        Self(BoundedMap::new(NEIGHBOURHOODS_MAX))
    }
}

impl Neighbourhoods {
    /// Returns whether `ino` is new to the set.
    pub(crate) fn insert(&mut self, ino: InodeNo) -> bool {
        let key = ino.get() / SPAN;
        let bit = 1 << (ino.get() % SPAN);
        let Some(bits) = self.0.get_mut(key) else {
            self.0.insert(key, bit);
            return true;
        };
        let is_new = *bits & bit == 0;
        *bits |= bit;
        is_new
    }

    pub(crate) fn remove(&mut self, ino: InodeNo) {
        let key = ino.get() / SPAN;
        if let Some(bits) = self.0.get_mut(key) {
            *bits &= !(1 << (ino.get() % SPAN));
            if *bits == 0 {
                self.0.remove(key);
            }
        }
    }

    pub(crate) fn contains(&self, ino: InodeNo) -> bool {
        self.0.get(ino.get() / SPAN).is_some_and(|bits| bits >> (ino.get() % SPAN) & 1 != 0)
    }

    /// One inode from each of the `count` neighbourhoods after that of `ino`, as far as they are in the set.
    pub(crate) fn following(&self, ino: InodeNo, count: u64) -> impl Iterator<Item = InodeNo> {
        let keys = (1..=count).map(move |step| ino.get() / SPAN + step);
        keys.filter_map(|key| InodeNo::new(key * SPAN + u64::from(self.0.get(key)?.trailing_zeros())))
    }

    /// The inodes in the neighbourhood of `ino`, in order of address.
    pub(crate) fn around(&self, ino: InodeNo) -> Vec<InodeNo> {
        let key = ino.get() / SPAN;
        let bits = self.0.get(key).copied().unwrap_or(0);
        (0..SPAN).filter(|bit| bits >> bit & 1 != 0).filter_map(|bit| InodeNo::new(key * SPAN + bit)).collect()
    }

    /// Removes and returns the neighbourhood of `ino`, if the set contains `ino`. A readdir thus prefetches no inode
    /// twice.
    pub(crate) fn take_around(&mut self, ino: InodeNo) -> Vec<InodeNo> {
        if !self.contains(ino) {
            return Vec::new();
        }
        let inodes = self.around(ino);
        self.0.remove(ino.get() / SPAN);
        inodes
    }
}

/// Counts events that follow each other closely.
#[derive(Default)]
pub(crate) struct Streak {
    count: u64,
    last: Duration,
}

impl Streak {
    /// Records an event, and returns the number of earlier events in the streak.
    pub(crate) fn extend(&mut self, now: Duration) -> u64 {
        let before = if now.saturating_sub(self.last) < STREAK_GAP_MAX { self.count } else { 0 };
        *self = Self { count: before + 1, last: now };
        before
    }
}

#[derive(Default)]
pub(crate) struct Listings {
    /// Listed inodes whose dinodes, and listed files whose data, have not been prefetched.
    pub(crate) inodes: Neighbourhoods,
    pub(crate) files: Neighbourhoods,
    /// All listed inodes.
    pub(crate) all: Neighbourhoods,
    /// The lookups that have found one of `inodes`.
    pub(crate) lookups: Streak,
    /// The directory and the range of cookies whose entries were last prefetched.
    pub(crate) prefetched_cookies: Option<(InodeNo, std::ops::Range<u64>)>,
    /// Listed subdirectories, in the order of a depth-first scan.
    subdirectories: VecDeque<InodeNo>,
    prefetched: VecDeque<InodeNo>,
    descents: u32,
}

fn remove(queue: &mut VecDeque<InodeNo>, ino: InodeNo) -> bool {
    queue.iter().position(|it| *it == ino).and_then(|index| queue.remove(index)).is_some()
}

impl Listings {
    /// Records the start of a listing of `dir`, and returns the directories that a tree scan will list next.
    pub(crate) fn descend(&mut self, dir: InodeNo, is_cached: bool, children: &[InodeNo]) -> Vec<InodeNo> {
        let is_prefetched = remove(&mut self.prefetched, dir);
        if is_cached && !is_prefetched {
            return Vec::new();
        }
        let is_descent = is_prefetched || remove(&mut self.subdirectories, dir);
        self.descents = if is_descent { (self.descents + 1).min(2 * DESCENTS_MIN) } else { self.descents / 2 };
        for child in children.iter().rev() {
            self.subdirectories.push_front(*child);
        }
        self.subdirectories.truncate(SUBDIRECTORIES_MAX);
        if self.descents < DESCENTS_MIN {
            return Vec::new();
        }
        // The scan may skip some directories, or return to them much later, so each readdir prefetches at least one.
        let count = LEAD_MAX.saturating_sub(self.prefetched.len()).max(children.len()).clamp(1, LEAD_MAX);
        let next: Vec<_> = self.subdirectories.drain(..count.min(self.subdirectories.len())).collect();
        for ino in &next {
            self.prefetched.push_front(*ino);
        }
        self.prefetched.truncate(4 * LEAD_MAX);
        next
    }
}
