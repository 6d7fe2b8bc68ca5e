//! The methods of `Glocks` that coordinate with peers and the kernel: glimpses, the lease, cache invalidation and
//! freezing.

use std::ops::Range;
use std::sync::Arc;

use super::service::{CacheInvalidation, DemoteQueue, KernelCaches, Kind, Mode, Name};
use super::{GlockGuard, Glocks};
use crate::error::FsError;
use crate::glock::interrupt;

impl Glocks {
    /// The queue of demote requests, idle glocks, glimpses and prefetches.
    #[must_use]
    pub fn demote_queue(&self) -> &DemoteQueue {
        &self.demote_queue
    }

    /// Holds the glock shared, so that the inode stays unchanged while this node replies to a peer's glimpse. `None`
    /// declines the glimpse:
    /// * The node does not hold the glock exclusively.
    /// * The inode has not changed since the last glimpse, and no change is expected. A cacheable grant then serves the
    ///   peer better.
    /// * An exclusive holder is queued, which may be waiting for a glock that the peer holds.
    ///
    /// # Errors
    /// `Interrupted`.
    pub(crate) async fn lock_for_glimpse(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        let glock = self.get_glock(name);
        let now = self.contention().now();
        let expects_change = self.hold_policy.expects_change(name, now);
        let entered = {
            let mut state = glock.state.lock();
            if !state.can_serve_glimpse() {
                Err("not held exclusively, or a writer is queued")
            } else if state.is_glimpsed && !expects_change {
                Err("unchanged since the last glimpse")
            } else {
                Ok(state.enter(Mode::Shared))
            }
        };
        let Ok(wait) = entered.inspect_err(|reason| tracing::debug!(lock = %name, reason, "glimpse declined")) else {
            self.put_glock(&glock);
            return Ok(None);
        };
        let guard = self.wait_for_admission(glock, Mode::Shared, wait).await?;
        if guard.granted() == Mode::Unlocked {
            return Ok(None);
        }
        let guard = self.after_served_commit(guard).await?;
        let was_glimpsed = {
            let mut state = guard.glock.state.lock();
            // The peer now references the inode.
            state.is_new = false;
            std::mem::replace(&mut state.is_glimpsed, true)
        };
        if !was_glimpsed {
            self.hold_policy.record_glimpse(name, now);
        }
        Ok(Some(guard))
    }

    /// Returns the result of `read` if one demotion from exclusive mode was in progress throughout. A glimpse that
    /// waited for its end would be declined, and its requester would take the glock from the next writer.
    pub(crate) fn read_during_demotion<T>(&self, name: Name, read: impl FnOnce() -> Option<T>) -> Option<T> {
        let demoted_grant = || {
            let glock = self.find_glock(name)?;
            let state = glock.state.lock();
            let is_readable = state.is_demoting && self.is_served_committed(state.served_transaction);
            (is_readable && state.granted == Mode::Exclusive).then_some((state.grant_seq, state.works_begun))
        };
        let before = demoted_grant()?;
        read().filter(|_| demoted_grant() == Some(before))
    }

    /// See [`LockService::glimpse`](super::LockService::glimpse). Also `None` if the node expects to need the glock
    /// next.
    ///
    /// # Errors
    /// `Interrupted`.
    pub async fn glimpse(&self, name: Name) -> Result<Option<Arc<[u8]>>, FsError> {
        if name.kind == Kind::Inode && !self.hold_policy.prefers_glimpse(name, self.contention().now()) {
            return Ok(None);
        }
        self.glimpse_anyway(name).await
    }

    /// As [`Glocks::glimpse`], even if this node is likely to change the inode next.
    pub(crate) async fn glimpse_anyway(&self, name: Name) -> Result<Option<Arc<[u8]>>, FsError> {
        tracing::debug!(lock = %name, "glimpsing");
        interrupt::unless_interrupted(self.service.glimpse(name)).await
    }

    /// See [`KernelCaches::has_cached_pages`].
    pub(crate) fn has_cached_pages(&self, name: Name) -> bool {
        self.service.kernel_caches().has_cached_pages(name)
    }

    /// Whether a try-lock gets the glock of journal `jid`, which is then unlocked again.
    pub(crate) async fn is_journal_free(&self, jid: u32) -> Result<bool, FsError> {
        let lock = self.lock_at_once(Name::journal(jid), Mode::Exclusive).await?;
        Ok(lock.map(|lock| lock.demote(Mode::Unlocked)).is_some())
    }

    /// Whether no peer holds one of the `count` journals, of which `own` is this node's. The membership does not tell,
    /// because it includes the nodes that wait for the mount glock.
    pub(crate) async fn is_only_mount(&self, own: u32, count: u32) -> Result<bool, FsError> {
        for jid in (0..count).filter(|jid| *jid != own) {
            if !self.is_journal_free(jid).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Becomes the exclusive local holder, whatever the node's grant is, and sends no lock request. A demotion excludes
    /// local operations this way.
    ///
    /// # Errors
    /// `Interrupted`.
    pub async fn lock_locally(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.enter_queue(name, Mode::Exclusive).await
    }

    /// Waits until the lease is valid. No peer can then have held this node's locks, so results obtained under them are
    /// correct.
    ///
    /// # Errors
    /// `Withdrawn` if this node is no longer a member; `Interrupted`.
    pub(crate) async fn wait_for_lease(&self) -> Result<(), FsError> {
        if self.service.is_lease_valid() {
            return Ok(());
        }
        tracing::debug!("waiting for the lease");
        interrupt::unless_interrupted(self.service.wait_for_lease()).await?
    }

    /// See [`KernelCaches::cache_pages`].
    pub(crate) fn cache_pages(&self, name: Name, range_bytes: Range<u64>) {
        invariant!(self.has(name, Mode::Shared), "the kernel gets pages without glock {name}");
        self.service.kernel_caches().cache_pages(name, range_bytes);
    }

    /// See [`KernelCaches::permits_resize`].
    ///
    /// # Errors
    /// `SizeCached`; `Interrupted`.
    pub(crate) async fn prepare_resize(&self, name: Name, old_bytes: u64, new_bytes: u64) -> Result<(), FsError> {
        let caches = self.service.kernel_caches();
        if caches.permits_resize(name, old_bytes, new_bytes) {
            return Ok(());
        }
        interrupt::unless_interrupted(caches.lower_size(name, new_bytes)).await?;
        caches.permits_resize(name, old_bytes, new_bytes).ok_or(FsError::SizeCached)
    }

    /// See [`KernelCaches::begin_invalidation`].
    #[must_use]
    pub(crate) fn begin_invalidation(&self, name: Name, keep: Mode) -> Box<dyn CacheInvalidation + '_> {
        self.service.kernel_caches().begin_invalidation(name, keep)
    }

    /// Blocks stores to mappings until the guard is dropped. See [`KernelCaches::freeze`].
    pub(crate) async fn freeze(&self) -> PageFreezeGuard<'_> {
        let guard = PageFreezeGuard(self.service.kernel_caches());
        self.service.kernel_caches().freeze().await;
        guard
    }

    /// Ends a freeze that [`PageFreezeGuard::keep`] has prolonged.
    pub(crate) fn thaw(&self) {
        self.service.kernel_caches().thaw();
    }
}

/// Stores to mappings block while this exists.
pub(crate) struct PageFreezeGuard<'a>(&'a dyn KernelCaches);

impl PageFreezeGuard<'_> {
    /// Keeps them blocked until [`Glocks::thaw`].
    pub(crate) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for PageFreezeGuard<'_> {
    fn drop(&mut self) {
        self.0.thaw();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::super::service::{Grant, LocalLocks};
    use super::super::tests::FakeCluster;
    use super::*;

    fn name(number: u64) -> Name {
        Name { kind: Kind::Inode, number }
    }

    #[tokio::test]
    async fn a_glimpse_that_overtakes_the_grant_waits_for_the_operation() {
        let acquire = |_| tokio::task::yield_now().map(|()| Ok(Grant::Acquired)).boxed();
        let glocks = FakeCluster { is_shared: false, acquire }.glocks();
        let change = async { drop(glocks.lock(name(1), Mode::Exclusive).await.unwrap()) };
        let ((), glimpse) = futures_util::future::join(change, glocks.lock_for_glimpse(name(1))).await;
        assert!(glimpse.unwrap().is_some());
    }

    #[tokio::test]
    async fn only_a_demotion_from_exclusive_mode_lets_a_glimpse_pass() {
        let glocks = Glocks::new(Arc::new(LocalLocks), Arc::default());
        let passes = || glocks.read_during_demotion(name(1), || Some(())).is_some();
        let holder = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
        assert!(!passes(), "a change may be incomplete");
        holder.begin_demotion();
        assert!(passes());
        let demote_meanwhile = || {
            holder.demote(Mode::Shared);
            Some(())
        };
        assert_eq!(glocks.read_during_demotion(name(1), demote_meanwhile), None);
        let holder = glocks.lock_locally(name(1)).await.unwrap();
        holder.begin_demotion();
        assert!(!passes());
    }

    /// The requester may hold a glock that a local operation waits for, so a glimpse never queues behind an exclusive
    /// waiter.
    #[tokio::test]
    async fn glimpse_is_served_once_between_two_changes() {
        let glocks = Glocks::new(Arc::new(LocalLocks), Arc::default());
        let serves_glimpse = async || glocks.lock_for_glimpse(name(1)).await.unwrap().is_some();
        assert!(!serves_glimpse().await, "the node has no such lock");
        let change = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
        let mut first = Box::pin(serves_glimpse());
        let mut second = Box::pin(serves_glimpse());
        assert!(futures_util::poll!(&mut first).is_pending() && futures_util::poll!(&mut second).is_pending());
        drop(change);
        assert!(first.await && second.await);
        assert!(!serves_glimpse().await, "nothing has changed since");

        let change = glocks.lock(name(1), Mode::Exclusive).await.unwrap();
        let mut next = Box::pin(glocks.lock(name(1), Mode::Exclusive));
        assert!(futures_util::poll!(&mut next).is_pending());
        assert!(!serves_glimpse().await, "another operation is in front");
        drop(change);
        drop(next.await.unwrap());
        assert!(serves_glimpse().await);
    }
}
