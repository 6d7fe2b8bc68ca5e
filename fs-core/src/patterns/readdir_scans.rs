//! Remembers the inodes that readdir has returned, to detect scans of them. Programs visit them in any order, so they
//! are grouped by disk address: the read of one inode prefetches those near it.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::InodeNo;
use crate::types::bounded::BoundedMap;

/// The number of contiguous block addresses that form a neighbourhood: one for each bit of its bitmap.
const SPAN: u64 = u128::BITS as u64;
/// Bounds the memory of a set, which then covers up to two million inodes.
const NEIGHBOURHOODS_MAX: usize = 16_384;
/// The most subdirectories that are remembered. Those that a depth-first scan would reach last are dropped.
const SUBDIRECTORIES_MAX: usize = 1024;
/// The *lead* is the number of directories that are prefetched and not yet listed. A readdir fills it up to this, and
/// never prefetches more than this.
const LEAD_MAX: usize = 16;
/// The most prefetched directories that are remembered. Those that the scan skips would otherwise accumulate.
const PREFETCHED_MAX: usize = 4 * LEAD_MAX;
/// This many descents into listed subdirectories indicate a tree scan.
const DESCENTS_MIN: u32 = 3;
/// The count of descents stops here, and any other readdir halves it. An established scan thus survives one such
/// readdir, but not two in a row.
const DESCENTS_MAX: u32 = 2 * DESCENTS_MIN;
/// A longer gap between two events ends a [`Streak`].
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
        // Only a key in the set is known to have an address: a corrupt entry can name the highest inode number.
        let found = keys.filter_map(|key| Some((key, self.0.get(key)?.trailing_zeros())));
        found.filter_map(|(key, first)| InodeNo::new(key * SPAN + u64::from(first)))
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
    /// Directories that are prefetched and not yet listed, the newest first.
    prefetched: VecDeque<InodeNo>,
    /// The evidence for a tree scan; see [`DESCENTS_MIN`] and [`DESCENTS_MAX`].
    descents: u32,
}

/// Returns whether `ino` was in the queue.
fn remove(queue: &mut VecDeque<InodeNo>, ino: InodeNo) -> bool {
    let Some(index) = queue.iter().position(|it| *it == ino) else { return false };
    queue.remove(index);
    true
}

impl Listings {
    /// Records the start of a listing of `dir`, and returns the directories that a tree scan will list next.
    pub(crate) fn descend(&mut self, dir: InodeNo, is_cached: bool, children: &[InodeNo]) -> Vec<InodeNo> {
        let is_prefetched = remove(&mut self.prefetched, dir);
        // A scan of cached directories needs no prefetch, unless it is the prefetch that has cached them.
        if is_cached && !is_prefetched {
            return Vec::new();
        }
        let is_descent = is_prefetched || remove(&mut self.subdirectories, dir);
        self.descents = if is_descent { (self.descents + 1).min(DESCENTS_MAX) } else { self.descents / 2 };
        for child in children.iter().rev() {
            self.subdirectories.push_front(*child);
        }
        self.subdirectories.truncate(SUBDIRECTORIES_MAX);
        if self.descents < DESCENTS_MIN {
            return Vec::new();
        }
        let missing_lead = LEAD_MAX.saturating_sub(self.prefetched.len());
        // The children come next in the scan, so they are prefetched even if the lead is full.
        let wanted = missing_lead.max(children.len());
        // The lead may be full of directories that the scan skips, or returns to much later, so each readdir prefetches
        // at least one.
        let count = wanted.clamp(1, LEAD_MAX);
        let next: Vec<_> = self.subdirectories.drain(..count.min(self.subdirectories.len())).collect();
        for ino in &next {
            self.prefetched.push_front(*ino);
        }
        self.prefetched.truncate(PREFETCHED_MAX);
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_follows_the_highest_inode_number() {
        let [near, highest] = [u64::MAX - SPAN, u64::MAX].map(|number| InodeNo::new(number).unwrap());
        let mut set = Neighbourhoods::default();
        set.insert(highest);
        assert_eq!(Vec::from_iter(set.following(near, 7)), [highest]);
        assert_eq!(set.following(highest, 7).count(), 0);
    }
}
