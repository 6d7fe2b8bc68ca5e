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

use crate::coherence::Coherence;
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::file::ranges::ALL;
use crate::coherence::file::{CallKind, File, Task};
use crate::coherence::kernel::Action;
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::{CALL_MAX, YIELD_MAX};

impl CacheTable {
    fn needs_probe(&self, node: FuseNodeId) -> bool {
        self.file(node).needs_probe() && !self.watches.has_ended
    }
}

impl KernelCache {
    /// Passes an event that adds or removes a hold or a floor.
    pub(super) fn update_floors(&self, node: FuseNodeId, event: impl FnOnce(&mut File)) {
        let mut table = self.table.lock();
        table.with_file(node, event);
        let is_truncated = table.file(node).truncating_peers().next().is_some();
        _ = if is_truncated { table.watches.truncated.insert(node) } else { table.watches.truncated.remove(&node) };
        self.changed.notify_waiters();
    }

    /// Returns true when `i_size` can be lowered at once. Unless it `waits`, the peer has the glock, for which a
    /// request that holds the inode lock may be waiting.
    pub(super) async fn hold(self: &Arc<Self>, node: FuseNodeId, session: Session, waits: bool) -> bool {
        let until = self.now() + if waits { CALL_MAX } else { YIELD_MAX };
        let is_ready = |table: &CacheTable| !table.needs_probe(node) || table.file(node).runs(Task::Hold);
        let mut has_probed = false;
        while self.with_file(node, |file| file.renew_hold(session, self.now() + CALL_MAX)) {
            let is_probing = self.runs(node, Task::ApplyingProbe);
            // The peer must not wait for a mount that probes cannot reach.
            let is_unreachable = has_probed && self.with_attributes(node, |it| it.is_unreachable) == Some(true);
            if is_ready(&self.table.lock()) || is_unreachable && !is_probing {
                return true;
            }
            if !is_probing {
                has_probed = true;
                self.apply_attributes(node);
            }
            if self.now() >= until || !waits && self.file(node, |file| file.may_need_glock(0)) {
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
            self.clock.timeout(POLL, self.await_end(node, Task::ApplyingProbe)).await;
            if self.fits(Requester::none(), node, size).await != Ok(false)
                || self.file(node, |file| file.may_need_glock(size))
            {
                return;
            }
        }
    }

    /// Starts a probe that gives the kernel the file's attributes, with a size that respects all floors.
    pub(super) fn apply_attributes(self: &Arc<Self>, node: FuseNodeId) {
        let (cache, task) = (Arc::clone(self), self.begin(node, Task::ApplyingProbe));
        self.clock.spawn(async move {
            let probe = cache.new_probe(Requester::none(), node, Action::Apply, None);
            let found = match &probe {
                Some(probe) => cache.run_probe(Arc::clone(probe)).await.ok().flatten(),
                None => None,
            };
            let applied = probe.and_then(|probe| *probe.applied.lock());
            cache.with_file(node, |file| match found.zip(applied) {
                // A read-only mount refuses SETATTR, and the kernel can discard the reply to the GETATTR instead.
                Some(((found, Some(_)), (_, size))) if found.size > size => file.size.shrink(size),
                Some((_, (request, _))) => file.size.note_unlocked_after(request),
                None => {}
            });
            drop(task);
            if cache.is_open(node) {
                cache.raise(Requester::none(), node).await;
            }
        });
    }

    /// Keeps the request of a probe unanswered while a peer has asked for that.
    async fn await_floor(self: &Arc<Self>, node: FuseNodeId) {
        let is_wanted = |table: &CacheTable| table.file(node).is_hold_wanted(self.now()) && !table.watches.has_ended;
        if is_wanted(&self.table.lock()) {
            let _hold = self.begin(node, Task::Hold);
            self.changed.notify_waiters();
            while self.clock.timeout(YIELD_MAX, self.wait_until(|table| !is_wanted(table))).await.is_none() {}
        }
    }

    /// The attributes that the kernel was last given, if there is a floor. They serve a reply without a timeout, so the
    /// fields that the kernel only shows are left out.
    fn attributes_at_floor(&self, node: FuseNodeId, ino: InodeNo) -> Option<Attr> {
        let table = self.table.lock();
        let inode = table.inodes.get(&node).filter(|inode| inode.file.floor() < u64::MAX)?;
        inode.attributes.as_ref()?.to_attr(ino, inode.file.size.high())
    }

    /// Removes the hold or floor of `session`. `size` is the result of its truncation, if that has succeeded.
    pub(super) async fn lift(self: &Arc<Self>, node: FuseNodeId, session: Session, size: Option<u64>) {
        tracing::debug!(inode = node.0, size, "lifting a floor");
        self.update_floors(node, |file| file.lift(session, size));
        if self.is_open(node) {
            self.raise(Requester::none(), node).await;
        }
        // The peer keeps the glock until it has this reply.
        if size.is_none() || self.file(node, |file| file.size.has_excess() && !file.runs(Task::ApplyingProbe)) {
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
        if cache.file(node, |file| file.size.has_excess()) {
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
            *probe.applied.lock() = Some((cache.file(node, |file| file.size.last_request()), reply.attr.size_bytes));
        }
        Ok(reply)
    }
}
