//! Remembers the order in which readdir has returned inodes, to predict whose extended attributes a program reads next.

use std::collections::VecDeque;

use super::readdir_scans::{Neighbourhoods, Streak};
use crate::types::InodeNo;

/// The most inodes that are remembered. fts(3) reads up to 100,000 entries before it visits the first.
const LISTED_MAX: usize = 1 << 17;

/// The blocks of an inode's extended attributes that a prefetch reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum XattrPart {
    /// The records, which have the names and the short values.
    Records,
    /// The values that have blocks of their own.
    Values,
}

#[derive(Default)]
pub(crate) struct XattrScans {
    /// The listed inodes, oldest first, and the same as a set.
    order: VecDeque<InodeNo>,
    listed: Neighbourhoods,
    /// Listed inodes whose records have not been prefetched.
    records_due: Neighbourhoods,
    /// Listed inodes whose records have been prefetched, but not their values.
    values_due: Neighbourhoods,
    /// The accesses to inodes that have extended attributes.
    pub(crate) accesses: Streak,
}

impl XattrScans {
    /// Records that readdir has returned `ino`.
    pub(crate) fn insert(&mut self, ino: InodeNo) {
        if self.records_due.insert(ino) && self.listed.insert(ino) {
            if self.order.len() == LISTED_MAX
                && let Some(oldest) = self.order.pop_front()
            {
                self.listed.remove(oldest);
                self.records_due.remove(oldest);
            }
            self.order.push_back(ino);
        }
    }

    /// The inodes for which a prefetch may read `part`.
    pub(crate) const fn due(&self, part: XattrPart) -> &Neighbourhoods {
        match part {
            XattrPart::Records => &self.records_due,
            XattrPart::Values => &self.values_due,
        }
    }

    /// `ino`, and those of the `count` inodes listed after it that are due.
    pub(crate) fn predict(&self, ino: InodeNo, part: XattrPart, count: usize) -> Vec<InodeNo> {
        let next = self.order.iter().rposition(|listed| *listed == ino).map_or(self.order.len(), |index| index + 1);
        let following = self.order.range(next..).take(count).copied().filter(|ino| self.due(part).contains(*ino));
        [ino].into_iter().chain(following).collect()
    }

    /// Records a prefetch of `part`. A readdir thus prefetches no block twice, even if the cache cannot keep it.
    pub(crate) fn mark_prefetched(&mut self, ino: InodeNo, part: XattrPart) {
        match part {
            XattrPart::Records => {
                self.records_due.remove(ino);
                self.values_due.insert(ino);
            }
            XattrPart::Values => self.values_due.remove(ino),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ino(number: usize) -> InodeNo {
        InodeNo::new(number as u64).unwrap()
    }

    #[test]
    fn overlapping_listings_keep_the_order_of_the_first() {
        let mut scans = XattrScans::default();
        for number in [9, 3, 700, 5] {
            scans.insert(ino(number));
        }
        scans.mark_prefetched(ino(3), XattrPart::Records);
        assert_eq!(scans.predict(ino(9), XattrPart::Records, 2), [9, 700].map(ino));
        for number in [3, 700, 5, 1] {
            scans.insert(ino(number));
        }
        assert_eq!(scans.predict(ino(9), XattrPart::Records, 9), [9, 3, 700, 5, 1].map(ino));
    }

    #[test]
    fn long_listing_drops_its_oldest_inodes() {
        let mut scans = XattrScans::default();
        for number in 1..=LISTED_MAX + 2 {
            scans.insert(ino(number));
        }
        assert_eq!(scans.order.len(), LISTED_MAX);
        assert_eq!([2, 3].map(|number| scans.due(XattrPart::Records).contains(ino(number))), [false, true]);
    }
}
