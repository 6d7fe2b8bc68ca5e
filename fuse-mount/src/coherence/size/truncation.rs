//! Has the peers lower `i_size` for a local truncation. `floors` is their side.
//!
//! A program can see a lowered size at once, so the truncation holds the glock from before the first kernel is lowered
//! until it has removed the data. It then appears to all nodes as one step. A peer needs its inode lock for the
//! lowering, and the holder of that lock may be waiting for the glock. So the peers first *hold* their inode locks. If
//! one cannot at once, the truncation waits for it without the glock, and begins again.

use std::sync::Arc;

use fs_core::glock::calls::Session;
use fuse::{Errno, FuseNodeId};
use futures_util::future::{OptionFuture, join, join_all};

use super::wire::Message;
use crate::coherence::cache::KernelCache;
use crate::coherence::file::{File, Sample, Task};
use crate::coherence::probes::unless_killed;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl CacheTable {
    /// The watchers that have no floor for the running truncation. `None`: they are not all known yet.
    fn unlowered(&self, node: FuseNodeId) -> Option<Vec<Session>> {
        self.watches.is_listed().then(|| self.file(node).unlowered(self.watches.watchers(node)))
    }
}

impl KernelCache {
    /// Whether the running request may change the size from `old` to `new`. Its caller holds the glock.
    pub(crate) fn permits_resize(&self, node: FuseNodeId, old: u64, new: u64) -> bool {
        let mut table = self.table.lock();
        let are_peers_lowered = new >= old || table.unlowered(node).is_some_and(|peers| peers.is_empty());
        table.with_file(node, |file| file.resize(old, new, are_peers_lowered))
    }

    /// Prepares a truncation that [`KernelCache::permits_resize`] has refused, if that is possible at once. Its caller
    /// holds the glock. [`KernelCache::end_truncation`] must follow.
    pub(crate) async fn lower_peers(&self, node: FuseNodeId, size: u64) {
        loop {
            let Some(peers) = self.table.lock().unlowered(node) else { return };
            let (last_wait, has_begun) =
                self.with_file(node, |file| (file.truncation().last_wait, !file.truncation().lowered.is_empty()));
            if peers.is_empty() {
                return self.await_stores(node).await;
            }
            // An unresponsive peer must not keep the glock from the others. A slow one has answered the last wait.
            let limit = if last_wait.is_some() { CALL_MAX } else { YIELD_MAX * 2 };
            let held = self.clock.timeout(limit, self.hold_peers(node, &peers, false)).await;
            // The kernel holds back the writeback of a mapping until the reply, and with it any demotion.
            let is_waiting_useless =
                last_wait == Some(false) || self.file(node, File::has_mappers) || mutant!(LowerWithoutHold);
            if !has_begun && !held.is_some_and(|is_held| is_held || is_waiting_useless) {
                return;
            }
            self.with_file(node, |file| file.truncation().lowered.extend(&peers));
            self.call_all(&peers, &Message::Lower { file: node.0, size }).await;
        }
    }

    /// Returns whether all `peers` hold their inode lock.
    async fn hold_peers(&self, node: FuseNodeId, peers: &[Session], waits: bool) -> bool {
        self.with_file(node, |file| file.truncation().ask(peers));
        let message = Message::Hold { file: node.0, waits };
        let replies = join_all(peers.iter().map(|peer| self.call(*peer, &message))).await;
        replies.iter().flatten().all(Vec::is_empty)
    }

    /// Waits, without the glock, until [`KernelCache::lower_peers`] is likely to succeed.
    ///
    /// # Errors
    /// The requester was killed.
    pub(in super::super) async fn await_peers(&self, node: FuseNodeId) -> Result<(), Errno> {
        unless_killed(async {
            self.wait_until(|table| table.watches.is_listed()).await;
            let peers = self.table.lock().unlowered(node).unwrap_or_default();
            let is_held = self.hold_peers(node, &peers, true).await;
            self.with_file(node, |file| file.truncation().last_wait = Some(is_held));
            Ok(())
        })
        .await
    }

    /// Lifts the floors of the running truncation, or has the watchers raise the size. `size` is its result, and `None`
    /// if it has failed.
    pub(in super::super) async fn end_truncation(
        self: &Arc<Self>,
        node: FuseNodeId,
        before: Sample,
        size: Option<u64>,
    ) {
        let truncation = self.with_file(node, File::end_truncation);
        let grown = size.filter(|size| self.file(node, |file| file.size.high_since(before) < *size));
        let raise = grown.filter(|_| truncation.lowered.is_empty()).map(|size| self.raise_peers(node, size));
        join(self.call_all(&truncation.asked, &Message::Lift { file: node.0, size }), OptionFuture::from(raise)).await;
        self.with_file(node, File::forget_truncation);
        if !truncation.lowered.is_empty() {
            let (unsettled, message) = (self.begin(node, Task::Unsettled), Message::Settle { file: node.0 });
            self.clock.spawn(async move { unsettled.cache.call_all(&truncation.lowered, &message).await });
        }
    }

    /// Whether a local truncation has set the size and is still freeing blocks, and the kernel has the current mode and
    /// owner.
    pub(in super::super) fn is_freeing_blocks(&self, node: FuseNodeId) -> bool {
        self.file(node, File::is_freeing_blocks)
            && self.with_attributes(node, |cached| cached.has_current_access()) == Some(true)
    }

    /// Delays a request that holds the inode lock until the peers' probes for the last truncation have ended. One can
    /// be waiting for a READ that needs the glock, and the request would keep that until the peer has raised its size.
    pub(in super::super) async fn yield_to_probes_of_peers(&self, node: FuseNodeId) {
        // A further part of a write must not lose the glock.
        if self.file(node, |file| file.runs(Task::Unsettled) && !file.size.is_writing()) {
            self.update_file(node, |file| file.size.note_no_writer(true));
            self.clock.timeout(YIELD_MAX * 4, self.await_end(node, Task::Unsettled)).await;
        }
    }
}
