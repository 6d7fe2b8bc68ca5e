//! The state of the page cache for a mount.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use fuse::FuseNodeId;

use crate::coherence::glock_history::Ticket;

/// Limits the threads whose direct reads are tracked. The others count as disturbed.
pub(super) const THREADS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct PageState {
    pub(super) direct_reads: DirectReads,
    /// The volume is frozen, so no page that a mapping can dirty may be cached.
    pub is_frozen: bool,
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
    /// The files whose mappings are buffers of asynchronous I/O. For each, the number of invalidations whose READs may
    /// still be queued, and when the last one ended.
    pub(super) async_buffers: HashMap<FuseNodeId, (usize, Ticket)>,
    /// Requests up to this sequence number may have pinned pages that were cached under an earlier daemon.
    pub(super) last_inherited: u64,
    /// Invalidations and writebacks of such pages (*disturbances*) in progress.
    pub(super) disturbances: usize,
    /// The threads that have had a reply since the last disturbance, and so have pinned their buffers after it.
    pub(super) undisturbed: HashSet<u32>,
    /// When the last READ of each thread began, while any file is in `async_buffers`.
    last_reads: HashMap<u32, Ticket>,
    /// The unsent replies to undisturbed READs. An invalidation waits for them.
    pub(super) replies: usize,
}

impl DirectReads {
    /// Forgets a file that can no longer be mapped for writing.
    pub(super) fn forget(&mut self, node: FuseNodeId) {
        self.disturbed_files.remove(&node);
        self.async_buffers.remove(&node);
    }

    /// Records that a READ of `thread` `began`. Returns when its previous one did, or the earliest time if none is
    /// known.
    pub(super) fn begin(&mut self, thread: u32, began: Ticket) -> Ticket {
        if self.async_buffers.is_empty() || self.last_reads.len() >= THREADS_MAX {
            self.last_reads.clear();
        }
        if self.async_buffers.is_empty() { began } else { self.last_reads.insert(thread, began).unwrap_or_default() }
    }

    /// Whether an invalidation of `node` may have dropped pages that a READ has pinned `since` then.
    pub(super) fn may_have_dropped(&self, node: FuseNodeId, since: Ticket) -> bool {
        self.async_buffers.get(&node).is_some_and(|(running, ended)| *running > 0 || *ended > since)
    }
}
