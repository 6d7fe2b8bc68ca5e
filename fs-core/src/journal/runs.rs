//! A set of blocks that counts its runs of adjacent blocks. Each run takes one write request.

use std::collections::HashSet;

use foldhash::fast::RandomState;

use crate::types::BlockAddr;

#[derive(Debug, Default)]
pub(super) struct BlockRuns {
    blocks: HashSet<u64, RandomState>,
    runs: usize,
}

impl BlockRuns {
    pub(super) fn blocks(&self) -> usize {
        self.blocks.len()
    }

    pub(super) const fn runs(&self) -> usize {
        self.runs
    }

    pub(super) fn contains(&self, addr: BlockAddr) -> bool {
        self.blocks.contains(&addr.0)
    }

    /// Whether `addr` is the first or the last block of a run.
    pub(super) fn ends_run(&self, addr: BlockAddr) -> bool {
        self.contains(addr) && self.adjacent(addr) < 2
    }

    pub(super) fn insert(&mut self, addr: BlockAddr) {
        if self.blocks.insert(addr.0) {
            self.runs = self.runs + 1 - self.adjacent(addr);
        }
    }

    pub(super) fn remove(&mut self, addr: BlockAddr) {
        if self.blocks.remove(&addr.0) {
            self.runs = self.runs + self.adjacent(addr) - 1;
        }
    }

    pub(super) fn sorted(&self) -> Vec<BlockAddr> {
        let mut addrs: Vec<_> = self.blocks.iter().copied().map(BlockAddr).collect();
        addrs.sort_unstable();
        addrs
    }

    /// How many of the two blocks next to `addr` are in the set.
    fn adjacent(&self, addr: BlockAddr) -> usize {
        let sides = [addr.0.checked_sub(1), addr.0.checked_add(1)];
        sides.into_iter().flatten().filter(|side| self.blocks.contains(side)).count()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_match_a_recount(steps in proptest::collection::vec((any::<bool>(), 0_u64..24), 0..200)) {
            let mut set = BlockRuns::default();
            let mut model = BTreeSet::new();
            for (is_insert, number) in steps {
                if is_insert {
                    set.insert(BlockAddr(number));
                    model.insert(number);
                } else {
                    set.remove(BlockAddr(number));
                    model.remove(&number);
                }
                let ends = model.iter().filter(|number| !model.contains(&(*number + 1))).count();
                prop_assert_eq!((set.runs(), set.blocks()), (ends, model.len()));
            }
        }
    }
}
