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

use super::watches::Truncation;
use super::wire::Message;
use super::{KernelSize, Sample};
use crate::coherence::cache::KernelCache;
use crate::coherence::probes::unless_killed;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl KernelCache {
    /// Whether the running request may change the size from `old` to `new`. Its caller holds the glock.
    pub(crate) fn permits_resize(&self, node: FuseNodeId, old: u64, new: u64) -> bool {
        let mut table = self.table.lock();
        let is_truncation = new < old && table.size(node).is_some_and(KernelSize::is_truncating);
        let is_prepared = || {
            // A raise that has not reached the kernel yet would undo the reply.
            table.size(node).is_some_and(|size| !size.is_raising())
                && (table.watches.is_listed() && table.watches.unlowered(node).is_empty() || mutant!(SkipLowering))
        };
        let is_permitted = !is_truncation || is_prepared();
        // An operation that has restarted may have been permitted before.
        table.with_size(node, |size, _| if is_permitted { size.resize(old, new) } else { size.release_glock() });
        is_permitted
    }

    /// Prepares a truncation that [`KernelCache::permits_resize`] has refused, if that is possible at once. Its caller
    /// holds the glock. [`KernelCache::end_truncation`] must follow.
    pub(crate) async fn lower_peers(&self, node: FuseNodeId, size: u64) {
        loop {
            let (peers, last_wait, has_begun) = {
                let watches = &mut self.table.lock().watches;
                if !watches.is_listed() {
                    return;
                }
                let peers = watches.unlowered(node);
                let truncation = watches.truncations.entry(node).or_default();
                (peers, truncation.last_wait, !truncation.lowered.is_empty())
            };
            if peers.is_empty() {
                return self.await_stores(node).await;
            }
            // An unresponsive peer must not keep the glock from the others. A slow one has answered the last wait.
            let limit = if last_wait.is_some() { CALL_MAX } else { YIELD_MAX * 2 };
            let held = self.clock.timeout(limit, self.hold_peers(node, &peers, false)).await;
            // The kernel holds back the writeback of a mapping until the reply, and with it any demotion.
            let is_waiting_useless = last_wait == Some(false) || self.has_mappers(node) || mutant!(LowerWithoutHold);
            if !has_begun && !held.is_some_and(|is_held| is_held || is_waiting_useless) {
                return;
            }
            self.table.lock().watches.truncations.entry(node).or_default().lowered.extend(&peers);
            self.call_all(&peers, &Message::Lower { file: node.0, size }).await;
        }
    }

    /// Returns whether all `peers` hold their inode lock.
    async fn hold_peers(&self, node: FuseNodeId, peers: &[Session], waits: bool) -> bool {
        self.table.lock().watches.truncations.entry(node).or_default().ask(peers);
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
            let peers = self.table.lock().watches.unlowered(node);
            let is_held = self.hold_peers(node, &peers, true).await;
            self.table.lock().watches.truncations.entry(node).or_default().last_wait = Some(is_held);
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
        let ended = Truncation { has_ended: true, ..Truncation::default() };
        let truncation = self.table.lock().watches.truncations.insert(node, ended).unwrap_or_default();
        let grown = size.filter(|size| self.size_matches(node, |it| it.high_since(before) < *size));
        let raise = grown.filter(|_| truncation.lowered.is_empty()).map(|size| self.raise_peers(node, size));
        join(self.call_all(&truncation.asked, &Message::Lift { file: node.0, size }), OptionFuture::from(raise)).await;
        self.table.lock().watches.truncations.remove(&node);
        if !truncation.lowered.is_empty() {
            let cache = Arc::clone(self);
            self.with_size(node, |size, _| size.unsettled += 1);
            self.clock.spawn(async move {
                cache.call_all(&truncation.lowered, &Message::Settle { file: node.0 }).await;
                cache.update_size(node, |size, _| size.unsettled = size.unsettled.saturating_sub(1));
            });
        }
    }

    /// Whether a local truncation has set the size and is still freeing blocks, and the kernel has the current mode and
    /// owner.
    pub(in super::super) fn is_freeing_blocks(&self, node: FuseNodeId) -> bool {
        let has_ended = self.table.lock().watches.truncations.get(&node).is_some_and(|own| own.has_ended);
        let has_resized = self.size_matches(node, |size| size.is_truncating() && size.keeps_glock());
        has_resized && !has_ended && self.with_attributes(node, |cached| cached.has_current_access()) == Some(true)
    }

    /// Delays a request that holds the inode lock until the peers' probes for the last truncation have ended. One can
    /// be waiting for a READ that needs the glock, and the request would keep that until the peer has raised its size.
    pub(in super::super) async fn yield_to_probes_of_peers(&self, node: FuseNodeId) {
        let is_unsettled = |size: &KernelSize| size.unsettled > 0;
        // A further part of a write must not lose the glock.
        if self.size_matches(node, |size| is_unsettled(size) && !size.is_writing()) {
            self.update_size(node, |size, _| size.note_no_writer(true));
            let settled = self.wait_until(|table| !table.size(node).is_some_and(is_unsettled));
            self.clock.timeout(YIELD_MAX * 4, settled).await;
        }
    }
}
