//! Finds the inodes that reference the same block. The first pass detects a duplicate only at its second reference, so
//! a second pass over all inodes finds the first one.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::Checker;
use super::rule::{Finding, Rule};
use crate::types::{BlockAddr, InodeNo};

/// The most duplicate blocks whose inodes are determined, at about 100 bytes each.
const BLOCKS_MAX: usize = 10_000;
/// The most references that are remembered for one block.
const USERS_MAX: usize = 16;

/// The blocks with more than one reference.
#[derive(Default)]
pub(super) struct Shared {
    /// The referencing inodes of each block; the lists are empty until the second pass.
    blocks: Mutex<BTreeMap<BlockAddr, Vec<InodeNo>>>,
    second_look: AtomicBool,
}

impl Shared {
    /// Records that `ino` references `addr`. `is_duplicate` says whether the block was claimed before. Returns true if
    /// it is a duplicate that the caller need not report, because `check` does.
    pub(super) fn refer(&self, addr: BlockAddr, ino: InodeNo, taken: bool) -> bool {
        if self.second_look.load(Ordering::Relaxed) {
            if let Some(users) = self.blocks.lock().get_mut(&addr)
                && users.len() < USERS_MAX
            {
                users.push(ino);
            }
            return taken;
        }
        if !taken {
            return false;
        }
        let mut blocks = self.blocks.lock();
        let known = blocks.contains_key(&addr) || blocks.len() < BLOCKS_MAX;
        if known {
            blocks.entry(addr).or_default();
        }
        known
    }
}

/// Finds and reports the inodes that reference duplicate blocks. This must be the last use of the block map, because it
/// resets the claims.
pub(super) async fn check(checker: &Checker<'_>) {
    if checker.shared.blocks.lock().is_empty() {
        return;
    }
    checker.map.forget_claims();
    checker.shared.second_look.store(true, Ordering::Relaxed);
    checker.tally.mute(true);
    checker.inodes().await;
    checker.tally.mute(false);
    let blocks = std::mem::take(&mut *checker.shared.blocks.lock());
    for (addr, users) in blocks {
        let [first, others @ ..] = users.as_slice() else { continue };
        for user in others {
            let rule = Rule::ReferencedTwice { other: Some(*first) };
            checker.tally.report(&Finding::new(rule, addr).of(*user));
        }
    }
}
