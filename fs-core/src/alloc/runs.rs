//! Collects the bitmap changes of one transaction.

use std::collections::BTreeSet;

use super::rgrps::BitRun;
use crate::format::rgrp::BlockState;
use crate::types::BlockAddr;

/// Runs of blocks with their new states, and the header and bitmap blocks that they change.
#[derive(Debug, Default)]
pub(crate) struct Runs {
    list: Vec<BitRun>,
    headers: BTreeSet<BlockAddr>,
}

impl Runs {
    /// Adds `run`, which changes `headers`. A freed run that adjoins the previous freed run is merged into it, on
    /// either side, because files are freed from their end. Returns true in that case. Each run counts as one user of
    /// its group, so the caller must then call `Rgrps::leave`.
    pub(crate) fn add(&mut self, run: BitRun, headers: impl IntoIterator<Item = BlockAddr>) -> bool {
        self.headers.extend(headers);
        if let Some(last) = self.list.last_mut()
            && (last.group, last.to, run.to) == (run.group, BlockState::Free, BlockState::Free)
        {
            let below = run.index + run.len == last.index;
            if below || last.index + last.len == run.index {
                last.index = last.index.min(run.index);
                last.len += run.len;
                return true;
            }
        }
        self.list.push(run);
        false
    }

    /// Changes the new state of the last run.
    pub(crate) fn redirect_last(&mut self, to: BlockState) {
        if let Some(run) = self.list.last_mut() {
            run.to = to;
        }
    }

    /// The runs.
    #[must_use]
    pub(crate) fn list(&self) -> &[BitRun] {
        &self.list
    }

    /// How many header and bitmap blocks change.
    #[must_use]
    pub(crate) fn headers_len(&self) -> usize {
        self.headers.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn freed(group: usize, index: u32) -> BitRun {
        BitRun { group, index, len: 1, to: BlockState::Free }
    }

    #[test]
    fn adjacent_freed_blocks_merge_in_either_direction() {
        for rising in [true, false] {
            let mut runs = Runs::default();
            for step in 0..1000 {
                let index = if rising { 100 + step } else { 1099 - step };
                let merged = runs.add(freed(3, index), [BlockAddr(7), BlockAddr(7 + u64::from(index / 500))]);
                assert_eq!(merged, step > 0);
            }
            assert_eq!(runs.list(), [BitRun { group: 3, index: 100, len: 1000, to: BlockState::Free }]);
            assert_eq!(runs.headers_len(), 3);
        }
    }

    #[test]
    fn nonadjacent_or_allocated_blocks_do_not_merge() {
        let mut runs = Runs::default();
        let used = BitRun { to: BlockState::Used, ..freed(0, 11) };
        for run in [freed(0, 10), freed(0, 12), freed(1, 11), used, BitRun { index: 10, ..used }, freed(0, 9)] {
            assert!(!runs.add(run, []));
        }
        assert_eq!(runs.list().len(), 6);
    }
}
