//! Keeps a cached open from waiting in the kernel for *parallel* writes, which hold the inode lock only shared.
//!
//! From Linux 6.9, the kernel completes a cached open only after the file's parallel writes, and no signal ends that
//! wait. The OPEN therefore waits for them first, in case they are blocked by a freeze or a failed node.

use fuse::{Errno, FuseNodeId, Requester};
use futures_util::FutureExt;

use crate::coherence::cache::KernelCache;
use crate::coherence::probes::unless_killed;

/// A WRITE that the kernel may have sent in parallel with others.
pub(super) struct ParallelWrite<'a> {
    cache: &'a KernelCache,
    node: FuseNodeId,
    sequence: u64,
}

impl Drop for ParallelWrite<'_> {
    fn drop(&mut self) {
        self.cache.update_file(self.node, |file| file.set_parallel_write(self.sequence, false));
    }
}

impl KernelCache {
    /// Records the running request as a parallel write.
    pub(super) fn begin_parallel_write(&self, requester: &Requester, node: FuseNodeId) -> ParallelWrite<'_> {
        let sequence = requester.intent.sequence;
        self.with_file(node, |file| file.set_parallel_write(sequence, true));
        ParallelWrite { cache: self, node, sequence }
    }

    /// Waits for the parallel writes that are running now. Later ones do not count, or a busy writer would starve it.
    ///
    /// # Errors
    /// The requester was killed.
    pub(in super::super) async fn await_parallel_writes(&self, node: FuseNodeId) -> Result<(), Errno> {
        let Some(last) = self.file(node, |file| file.parallel_writes().last().copied()) else { return Ok(()) };
        tracing::debug!(inode = node.0, reason = "direct writes are running", "OPEN waits");
        let ended = self.wait_while(node, |file| file.parallel_writes().first().is_some_and(|first| *first <= last));
        unless_killed(ended.map(Ok)).await
    }
}
