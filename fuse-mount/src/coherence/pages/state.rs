//! The state of the page cache for a mount.

use std::collections::HashSet;
use std::time::Duration;

use fuse::FuseNodeId;

#[derive(Debug, Default)]
pub(crate) struct PageState {
    pub(super) direct_reads: DirectReads,
    /// The volume is frozen, so no page that a mapping can dirty may be cached.
    pub(super) is_frozen: bool,
    /// Set while a freeze parks write-throughs: how long one waits for the invalidation of its file.
    pub(super) write_delay: Option<Duration>,
    /// The write-throughs that are being executed.
    pub(super) admitted_writes: usize,
}

impl PageState {
    /// The sequence number of the last request that an earlier daemon has seen; 0 if there was none.
    pub(crate) const fn last_inherited(&self) -> u64 {
        self.direct_reads.last_inherited
    }

    pub(crate) const fn set_last_inherited(&mut self, sequence: u64) {
        self.direct_reads.last_inherited = sequence;
    }
}

/// The state with which `destination` protects direct reads into a shared mapping of this mount.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// The files whose pages were invalidated or written back, for as long as they can be mapped for writing.
    pub(super) disturbed_files: HashSet<FuseNodeId>,
    /// Requests up to this sequence number may have pinned pages that were cached under an earlier daemon.
    pub(super) last_inherited: u64,
    /// Invalidations and writebacks of such pages (*disturbances*) in progress.
    pub(super) disturbances: usize,
    /// The threads that have had a reply since the last disturbance, and so have pinned their buffers after it.
    pub(super) undisturbed: HashSet<u32>,
    /// The unsent replies to undisturbed READs. An invalidation waits for them.
    pub(super) replies: usize,
}
