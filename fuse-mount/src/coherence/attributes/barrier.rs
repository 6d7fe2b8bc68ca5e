//! The attribute barrier: delays a request until the kernel has an inode's current mode and owner, and no excess size.
//!
//! Permission checks use the kernel's mode and owner. The kernel may discard the reply that carries new values, and
//! keep the old ones. The barrier therefore delays a file lock grant, an OPEN or a GETATTR until a *probe*, a statx(2)
//! by the daemon on its own mount, has seen current values. A probe fails if the kernel has discarded the reply to it.
//! The barrier costs nothing while `CachedAttributes` proves that the kernel's values are current.

use std::sync::Arc;
use std::time::Duration;

use fs_core::types::addr::InodeNo;
use fuse::{Errno, FuseNodeId, LockKind, Requester};

use super::cached::AttributeBarrier;
use crate::bounded;
use crate::coherence::Coherence;
use crate::coherence::cache::KernelCache;
use crate::coherence::handles::{MAPPER, WRITER, kind_of};
use crate::coherence::kernel::Action;
use crate::coherence::probes::{WARN_AFTER, unless_killed};

/// After a failed probe, writes and invalidations of the file wait for the barrier, because they make the kernel
/// discard replies. The limit on that wait, the *hold*, doubles with each failure. There is a limit because a probe can
/// itself wait for a write or a demotion.
const HOLD_FIRST: Duration = Duration::from_millis(2);
const HOLD_MAX: Duration = Duration::from_millis(250);
/// Probes fail for as long as a local truncate, fallocate or copy runs. After this many failures, the barrier pauses
/// between probes.
const EAGER_PROBES: u32 = 3;
const PAUSE: Duration = Duration::from_millis(2);

/// Ends the hold when the probing request ends, however it ends.
struct HoldGuard<'a>(&'a AttributeBarrier);

impl Drop for HoldGuard<'_> {
    fn drop(&mut self) {
        self.0.progress.lock().hold = Duration::ZERO;
        self.0.passed.notify_waiters();
    }
}

impl KernelCache {
    /// Waits for a barrier whose probes keep failing, so that it can finish. Await this, with no lock held, before any
    /// action that makes the kernel discard replies.
    pub(in super::super) async fn yield_to_barrier(&self, node: FuseNodeId) {
        let Some(barrier) = self.with_attributes(node, |cached| cached.barrier.upgrade()).flatten() else { return };
        let passed = barrier.passed.notified();
        let hold = barrier.progress.lock().hold;
        if !hold.is_zero() {
            tracing::debug!(inode = node.0, limit_ms = hold.as_millis(), "yielding to the attribute barrier");
            self.clock.timeout(hold, passed).await;
        }
    }

    /// Returns when the kernel's attributes are at least as recent as the last ones that the daemon has reported.
    ///
    /// # Errors
    /// `EINTR` if the requester was killed; the error of the probe's request.
    pub(in super::super) async fn attribute_barrier(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
    ) -> Result<(), Errno> {
        if !self.may_be_stale(node) || self.serves_probe(requester) {
            return Ok(());
        }
        tracing::debug!(inode = node.0, reason = "size, mode or owner may be stale", "attribute barrier waits");
        if self.file(node, |file| file.size.replacement().is_some()) {
            // This waits for the inode lock, which the requester may hold, so it runs in the background.
            let cache = Arc::clone(self);
            self.clock.spawn(async move { cache.await_call_end(node, |size| size.replacement().is_some()).await });
        }
        if !mutant!(SkipSizeBarrier) {
            self.remove_excess(requester, node).await?;
        }
        let barrier = self.with_attributes(node, |cached| {
            let barrier = cached.barrier.upgrade().unwrap_or_default();
            cached.barrier = Arc::downgrade(&barrier);
            barrier
        });
        unless_killed(self.probe_until_current(requester, node, &barrier.unwrap_or_default())).await
    }

    async fn probe_until_current(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        barrier: &AttributeBarrier,
    ) -> Result<(), Errno> {
        let arrival = barrier.progress.lock().started;
        let _turn = barrier.turn.lock().await;
        // A probe that started after this request arrived serves it too.
        if barrier.progress.lock().succeeded > arrival {
            return Ok(());
        }
        let _hold_guard = HoldGuard(barrier);
        let mut failures = 0;
        let mut warn_at = self.now() + WARN_AFTER;
        loop {
            let (sample, is_open) = self.file(node, |file| (file.size.sample(), file.is_open()));
            let access = self.with_attributes(node, |cached| cached.access_changes);
            let Some(access) = access.filter(|_| self.may_be_stale(node)) else { return Ok(()) };
            barrier.progress.lock().started += 1;
            let Some((found, reported)) = self.probe(requester, node, Action::Refresh).await? else {
                self.with_attributes(node, |cached| cached.access_confirmed = cached.access_changes);
                return Ok(());
            };
            {
                let mut progress = barrier.progress.lock();
                let (has_size, is_replacing) = self
                    .with_file(node, |file| (file.confirm_size(sample, found.size, None), file.size.is_replacing()));
                // A probe through an idmapped mount sees a different owner, so an equal ctime is accepted instead.
                let has_access = reported.is_some_and(|reported| {
                    reported.permissions == found.permissions
                        && (reported.owner == found.owner || reported.ctime == found.ctime)
                });
                if has_access && (has_size || !is_open) {
                    self.with_attributes(node, |cached| {
                        if has_size {
                            progress.succeeded = progress.started;
                        }
                        if !is_replacing || cached.access_replied == access {
                            cached.access_confirmed = cached.access_confirmed.max(access);
                        }
                    });
                    return Ok(());
                }
                let reason =
                    if has_access { "the kernel has another size" } else { "the kernel has another mode or owner" };
                tracing::debug!(inode = node.0, reason, "attribute barrier probes again");
                progress.hold = (progress.hold * 2).clamp(HOLD_FIRST, HOLD_MAX);
            }
            if failures < EAGER_PROBES {
                failures += 1;
            } else {
                self.clock.sleep(PAUSE).await;
            }
            if self.now() >= warn_at {
                warn_at += WARN_AFTER;
                tracing::warn!(
                    inode = node.0,
                    "open, stat and lock requests wait for a local change of the file's size"
                );
            }
        }
    }
}

impl Coherence {
    /// Gives the kernel the file's current attributes after a file lock was granted. The previous holder may have
    /// failed in the middle of a call, or run the previous release.
    pub(crate) async fn on_file_lock_granted(
        &self,
        requester: &Requester,
        (node, ino): (FuseNodeId, InodeNo),
        handle: u64,
        kind: LockKind,
    ) -> Result<(), Errno> {
        let Some(cache) = self.shared() else { return Ok(()) };
        if kind == LockKind::Exclusive && matches!(kind_of(handle), WRITER | MAPPER) {
            self.fs.announce_change(ino);
        }
        let read = || {
            let fs = Arc::clone(&self.fs);
            bounded::until_interrupted(&cache.clock, &self.fs, async move { fs.getattr(ino).await })
        };
        cache.read_and_report(requester, node, read).await?;
        cache.attribute_barrier(requester, node).await?;
        Ok(())
    }
}
