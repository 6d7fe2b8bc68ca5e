//! Recognises the access patterns that [prefetching](crate::prefetch) serves. It does no I/O, and its state is only a
//! hint.

pub(crate) mod data_runs;
pub(crate) mod readdir_scans;
pub(crate) mod streams;
pub(crate) mod tree_walks;
pub(crate) mod xattr_scans;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, mpsc};

use crate::types::InodeNo;
use crate::types::grant_seq::GrantSeq;

#[derive(Default)]
pub(crate) struct Patterns {
    pub(crate) streams: Mutex<streams::ReadStreams>,
    pub(crate) listings: Mutex<readdir_scans::Listings>,
    pub(crate) trees: Mutex<tree_walks::TreeWalks>,
    pub(crate) xattrs: Mutex<xattr_scans::XattrScans>,
    /// Set once the background task runs.
    pub(crate) jobs: OnceLock<mpsc::Sender<PrefetchJob>>,
}

impl Patterns {
    /// Queues a job for the background task, or drops it if the queue is full.
    pub(crate) fn submit(&self, job: PrefetchJob) {
        if let Some(jobs) = self.jobs.get() {
            jobs.try_send(job).ok();
        }
    }
}

/// A prefetch for the background task.
pub(crate) enum PrefetchJob {
    /// Prefetches blocks of an inode. It is skipped unless the node has kept the inode's glock since `grant`.
    Read { ino: InodeNo, grant: GrantSeq, target: PrefetchTarget },
    /// Prefetches the glocks of a tree that a thread is changing.
    Tree { walk: Arc<tree_walks::TreeWalk>, _prefetching: OwnedMutexGuard<()> },
}

pub(crate) enum PrefetchTarget {
    /// These bytes of a file.
    Data(Range<u64>),
    /// The first inodes of a directory.
    Entries,
}
