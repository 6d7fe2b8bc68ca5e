//! The state of the page cache for a mount.

use std::collections::HashSet;

use crate::kernel::NodeId;

#[derive(Debug, Default)]
pub(crate) struct PageState {
    pub(super) direct_reads: DirectReads,
    /// No writable page is cached.
    pub(super) is_frozen: bool,
}

impl PageState {
    /// The number of the last request that an earlier daemon has seen; 0 if there was none.
    pub(crate) const fn last_inherited(&self) -> u64 {
        self.direct_reads.last_inherited
    }

    pub(crate) const fn set_last_inherited(&mut self, sequence: u64) {
        self.direct_reads.last_inherited = sequence;
    }
}

#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// The files whose pages were disturbed, for as long as they can be mapped for writing.
    pub(super) exposed: HashSet<NodeId>,
    /// Requests up to this number may have pinned pages of an earlier daemon.
    pub(super) last_inherited: u64,
    /// Disturbances in progress.
    pub(super) disturbances: usize,
    /// The threads that have had a reply since the last disturbance, and so have pinned their buffers after it.
    pub(super) undisturbed: HashSet<u32>,
    /// Replies that an invalidation waits for.
    pub(super) replies: usize,
}
