//! Recognises the access patterns that [prefetching](crate::prefetch) serves. It does no I/O, and its state is only a hint.

pub(crate) mod listings;
pub(crate) mod streams;

use std::ops::Range;
use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::age::Age;
use crate::types::InodeNo;

#[derive(Default)]
pub(crate) struct Patterns {
    pub(crate) streams: Mutex<streams::Streams>,
    pub(crate) listings: Mutex<listings::Listings>,
    /// Set once the background task runs.
    pub(crate) jobs: OnceLock<mpsc::Sender<Job>>,
}

/// A prefetch for the background task. It is void unless the node has kept the inode's glock since `grant`.
pub(crate) struct Job {
    pub(crate) ino: InodeNo,
    pub(crate) grant: Age,
    pub(crate) target: Target,
}

pub(crate) enum Target {
    /// These bytes of a file.
    Data(Range<u64>),
    /// The first inodes of a directory.
    Entries,
}
