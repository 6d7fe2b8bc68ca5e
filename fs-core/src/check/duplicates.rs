//! Finds the inodes that reference the same block. The first pass detects a duplicate only at its second reference, so
//! a second pass over all inodes finds the first one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::VolumeChecker;
use super::rule::{Finding, Rule};
use crate::types::{BlockAddr, InodeNo};

/// The most duplicate blocks whose inodes are determined, at about 100 bytes each.
const BLOCKS_MAX: usize = 10_000;
/// The most references that are remembered for one block.
const USERS_MAX: usize = 16;

/// The blocks with more than one reference.
#[derive(Default)]
pub(super) struct DuplicateBlocks {
    /// The referencing inodes of each block; the lists are empty until the second pass.
    blocks: Mutex<BTreeMap<BlockAddr, Vec<InodeNo>>>,
    is_second_pass: AtomicBool,
}

impl DuplicateBlocks {
    /// Records that `ino` references `addr`. `is_duplicate` says whether the block was claimed before. Returns true if
    /// it is a duplicate that the caller need not report, because `check` does.
    pub(super) fn record_reference(&self, addr: BlockAddr, ino: InodeNo, is_duplicate: bool) -> bool {
        if self.is_second_pass.load(Ordering::Relaxed) {
            if let Some(users) = self.blocks.lock().get_mut(&addr)
                && users.len() < USERS_MAX
            {
                users.push(ino);
            }
            return is_duplicate;
        }
        if !is_duplicate {
            return false;
        }
        let mut blocks = self.blocks.lock();
        let is_tracked = blocks.contains_key(&addr) || blocks.len() < BLOCKS_MAX;
        if is_tracked {
            blocks.entry(addr).or_default();
        }
        is_tracked
    }
}

/// Finds and reports the inodes that reference duplicate blocks. This must be the last check that uses the block map,
/// because it clears the claims and adds every inode to the sums again.
pub(super) async fn check(checker: &VolumeChecker<'_>) {
    if checker.duplicates.blocks.lock().is_empty() {
        return;
    }
    checker.map.clear_claims();
    checker.duplicates.is_second_pass.store(true, Ordering::Relaxed);
    checker.tally.mute(true);
    checker.check_inodes().await;
    checker.tally.mute(false);
    let blocks = std::mem::take(&mut *checker.duplicates.blocks.lock());
    for (addr, users) in blocks {
        let [first, others @ ..] = users.as_slice() else { continue };
        for user in others {
            let rule = Rule::ReferencedTwice { other: Some(*first) };
            checker.tally.report(&Finding::new(rule, addr).of(*user));
        }
    }
}
