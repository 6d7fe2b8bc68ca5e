//! Lowers the kernel's `i_size` for a peer's truncation, and keeps it there until that has ended. `truncation` is the
//! peer's side.
//!
//! The means is a probe that sends a SETATTR without effect (`Action::Apply`), whose reply the kernel always applies.
//! The kernel holds the inode lock meanwhile. The daemon *holds* that request unanswered until the peer sets the
//! *floor*.
//!
//! A local truncation holds the inode lock too, and so stands in for the probe: its reply respects the floor, and READs
//! beyond the end of the file wait for that reply. Another call that holds the lock may be unable to end before the
//! truncation. The floor is then set beside it, and leaves an excess.

use std::sync::Arc;

use fs_core::glock::calls::Session;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Attr;
use fuse::{Attributes, Errno, FuseNodeId, Requester};

use super::{CallKind, KernelSize};
use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::kernel::Action;
use crate::coherence::pages::ALL;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl CacheTable {
    /// Whether only a probe can lower `i_size`, and that matters.
    fn needs_probe(&self, node: FuseNodeId) -> bool {
        let has_stand_in = self.size(node).is_some_and(KernelSize::is_truncating) && !mutant!(SkipStandIn);
        self.is_open(node) && !self.watches.has_ended && !has_stand_in
    }
}

impl KernelCache {
    /// Returns true when `i_size` can be lowered at once. Unless it `waits`, the peer has the glock, for which a
    /// request that holds the inode lock may be waiting.
    pub(super) async fn hold(self: &Arc<Self>, node: FuseNodeId, session: Session, waits: bool) -> bool {
        let until = self.now() + if waits { CALL_MAX } else { YIELD_MAX };
        let is_ready = |table: &CacheTable| !table.needs_probe(node) || table.size(node).is_none_or(|it| it.is_held);
        let mut has_probed = false;
        while self.table.lock().watches.renew_hold(node, session, self.now() + CALL_MAX) {
            let is_probing = self.size_matches(node, |size| size.probes > 0);
            // The peer must not wait for a mount that probes cannot reach.
            let is_unreachable = has_probed && self.with_attributes(node, |it| it.is_unreachable) == Some(true);
            if is_ready(&self.table.lock()) || is_unreachable && !is_probing {
                return true;
            }
            if !is_probing {
                has_probed = true;
                self.apply_attributes(node);
            }
            if self.now() >= until || !waits && self.may_need_glock(node, 0) {
                break;
            }
            self.clock.timeout(POLL, self.wait_until(is_ready)).await;
        }
        false
    }

    /// Returns when `i_size` is at most `size`, which has become a floor; the probe can then still be waiting for a
    /// page. It leaves an excess if the holder of the inode lock may need the glock, and after [`CALL_MAX`].
    pub(super) async fn lower(self: &Arc<Self>, node: FuseNodeId, size: u64) {
        tracing::debug!(inode = node.0, size, "lowering the size");
        let until = self.now() + CALL_MAX;
        while self.table.lock().needs_probe(node) && self.now() < until {
            self.clock.timeout(POLL, self.await_probes(node)).await;
            if self.fits(Requester::none(), node, size).await != Ok(false) || self.may_need_glock(node, size) {
                return;
            }
        }
    }

    /// Whether the holder of the inode lock, unless it is lowering `i_size` to `size`, is being served or can be
    /// waiting for the page of a READ.
    fn may_need_glock(&self, node: FuseNodeId, size: u64) -> bool {
        let is_lowering = |it: &KernelSize| it.is_probing() && it.replacement().is_none_or(|given| given <= size);
        !self.size_matches(node, is_lowering)
            && (self.size_matches(node, KernelSize::is_serving) || self.has_reads(node))
    }

    pub(super) async fn await_probes(&self, node: FuseNodeId) {
        self.wait_until(|table| table.size(node).is_none_or(|size| size.probes == 0)).await;
    }

    /// Starts a probe that gives the kernel the file's attributes, with a size that respects all floors.
    pub(super) fn apply_attributes(self: &Arc<Self>, node: FuseNodeId) {
        let cache = Arc::clone(self);
        self.with_size(node, |size, _| size.probes += 1);
        self.clock.spawn(async move {
            let probe = cache.new_probe(Requester::none(), node, Action::Apply, None);
            let found = match &probe {
                Some(probe) => cache.run_probe(Arc::clone(probe)).await.ok().flatten(),
                None => None,
            };
            let applied = probe.and_then(|probe| *probe.applied.lock());
            cache.update_size(node, |state, _| {
                match found.zip(applied) {
                    // A read-only mount refuses SETATTR, and the kernel can discard the reply to the GETATTR instead.
                    Some(((found, Some(_)), (_, size))) if found.size > size => state.shrink(size),
                    Some((_, (request, _))) => state.note_unlocked_after(request),
                    None => {}
                }
                state.probes = state.probes.saturating_sub(1);
            });
            if cache.is_open(node) {
                cache.raise(Requester::none(), node).await;
            }
        });
    }

    /// Keeps the request of a probe unanswered while a peer has asked for that.
    async fn await_floor(&self, node: FuseNodeId) {
        let is_wanted = |table: &CacheTable| table.watches.is_hold_wanted(node, self.now()) && !table.watches.has_ended;
        if is_wanted(&self.table.lock()) {
            self.update_size(node, |size, _| size.is_held = true);
            while self.clock.timeout(YIELD_MAX, self.wait_until(|table| !is_wanted(table))).await.is_none() {}
            self.with_size(node, |size, _| size.is_held = false);
        }
    }

    /// The attributes that the kernel was last given, if there is a floor. They serve a reply without a timeout, so the
    /// fields that the kernel only shows are left out.
    fn attributes_at_floor(&self, node: FuseNodeId, ino: InodeNo) -> Option<Attr> {
        let table = self.table.lock();
        table.watches.floor(node)?;
        table.inodes.get(&node)?.attributes.as_ref()?.to_attr(ino)
    }

    /// Removes the hold or floor of `session`. `size` is the result of its truncation, if that has succeeded.
    pub(super) async fn lift(self: &Arc<Self>, node: FuseNodeId, session: Session, size: Option<u64>) {
        tracing::debug!(inode = node.0, size, "lifting a floor");
        self.table.lock().watches.remove_floor(node, session);
        self.update_size(node, |state, floor| {
            state.shrink(size.unwrap_or(u64::MAX));
            state.grow(size.unwrap_or(0), floor);
        });
        if self.is_open(node) {
            self.raise(Requester::none(), node).await;
        }
        // The peer keeps the glock until it has this reply.
        if size.is_none() || self.size_matches(node, |size| size.has_excess() && size.probes == 0) {
            self.spawn_refresh(node);
        }
    }
}

impl Coherence {
    /// Serves the request of an `Action::Apply`. It may come from the probe of an earlier daemon.
    pub(crate) async fn serve_applying_probe(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        ino: InodeNo,
    ) -> Result<Attributes, Errno> {
        let replacement = self.replace_attributes(requester, node, CallKind::Probe);
        let Some(cache) = self.shared() else {
            return Ok(replacement.into_attributes(requester, self.fs.getattr(ino).await?).await);
        };
        cache.await_floor(node).await;
        // With a floor, the peer has the glock, so there are no pages.
        let known = cache.attributes_at_floor(node, ino);
        if cache.size_matches(node, KernelSize::has_excess) {
            cache.await_stores(node).await;
            if known.is_none() {
                // The kernel discards dirty pages beyond the new size, where the file may have grown again.
                requester.keep_until_reply(Box::new(cache.exclude(node, ALL).await));
            }
        }
        let attr = match known {
            Some(attr) => attr,
            None => self.fs.getattr(ino).await?,
        };
        let reply = replacement.into_attributes(requester, attr).await;
        if let Some(probe) = cache.running_probe(requester) {
            *probe.applied.lock() = cache.with_size(node, |size, _| (size.last_request(), reply.attr.size_bytes));
        }
        Ok(reply)
    }
}
