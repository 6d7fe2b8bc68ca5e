//! Caches block ranges of large files that contain no hole, so that `SEEK_HOLE` need not walk them again. QEMU makes
//! that call for each piece of an image that it copies.

use std::collections::HashMap;
use std::ops::Range;

use parking_lot::Mutex;

use crate::types::InodeNo;
use crate::types::grant_seq::GrantSeq;

/// Beyond this many files, all runs are dropped.
const FILES_MAX: usize = 1024;
/// A shorter run is quick to walk.
const BLOCKS_MIN: u64 = 1024;

/// For each file, the run that was found last, and the grant of the inode glock under which it was found.
#[derive(Debug, Default)]
pub(crate) struct DataRuns(Mutex<HashMap<InodeNo, (GrantSeq, Range<u64>)>>);

impl DataRuns {
    /// The known run that contains `block` or ends there, or else an empty one at `block`.
    pub(crate) fn around(&self, ino: InodeNo, grant: GrantSeq, block: u64) -> Range<u64> {
        match self.0.lock().get(&ino) {
            Some((run_grant, run)) if *run_grant == grant && (run.start..=run.end).contains(&block) => run.clone(),
            _ => block..block,
        }
    }

    pub(crate) fn record(&self, ino: InodeNo, grant: GrantSeq, run: Range<u64>) {
        if run.end - run.start < BLOCKS_MIN {
            return;
        }
        let mut runs = self.0.lock();
        if runs.len() >= FILES_MAX && !runs.contains_key(&ino) {
            runs.clear();
        }
        runs.insert(ino, (grant, run));
    }

    /// Must be called, under the exclusive inode glock, before blocks of the file are freed.
    pub(crate) fn invalidate(&self, ino: InodeNo) {
        self.0.lock().remove(&ino);
    }
}
