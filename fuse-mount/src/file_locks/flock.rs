//! Implements flock(2). Each open file description holds at most one lock, which the [node's lock](super::node_flock)
//! covers.
//!
//! The master serves requests in order, so readers cannot starve a writer. Linux lets a reader pass waiting writers,
//! and programs that nest shared locks depend on it. A reader therefore overtakes them after a while, or at once if its
//! process already holds a lock on the file.

use std::sync::Arc;
use std::time::Duration;

use dlm::{Mode, RequestFlags, ResourceName};
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};
use futures_util::future::join_all;
use tokio::sync::Mutex as AsyncMutex;

use super::node_flock::{LocalWaiter, ProvisionalHolder};
use super::requests::ClusterLockGuard;
use super::{FLOCK, FileLocks, LockedFile, SetLockRequest, UNLOCK_WAIT_MAX, resource};

const IN_ORDER: RequestFlags = RequestFlags { try_only: true, alternate: None };
const OVERTAKING: RequestFlags = RequestFlags::overtaking(Mode::ProtectedRead, true);

/// The interval at which a non-blocking request is repeated while a holder does not reply.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The flock(2) state of an open file description.
#[derive(Default)]
pub(super) struct FlockState {
    /// The lock that was acknowledged to the program.
    pub(super) held: Option<AdvisoryLock>,
    /// The request in progress. `mutex` serializes the requests of a description.
    requested: Option<AdvisoryLock>,
    mutex: Arc<AsyncMutex<()>>,
}

impl FlockState {
    /// The held lock and the request in progress, each with whether it is waiting.
    pub(super) fn list(&self) -> impl Iterator<Item = (AdvisoryLock, bool)> {
        self.held.map(|lock| (lock, false)).into_iter().chain(self.requested.map(|lock| (lock, true)))
    }
}

/// Lists a request as waiting until it is dropped.
struct ListedRequest<'a>(&'a SetLockRequest<'a>);

impl Drop for ListedRequest<'_> {
    fn drop(&mut self) {
        self.0.with_description(|description| description.requested = None);
    }
}

impl SetLockRequest<'_> {
    fn with_description<T>(&self, change: impl FnOnce(&mut FlockState) -> T) -> T {
        change(self.entry.owners.lock().flocks.entry(self.handle).or_default())
    }

    /// Whether this is a reader that lets waiting writers go first.
    fn yields(&self) -> bool {
        self.limits.is_of_process() && !self.entry.owners.lock().node_flock.is_held_by(self.lock.pid)
    }
}

impl FileLocks {
    pub(super) async fn flock(
        &self,
        request: &SetLockRequest<'_>,
        confirm: impl Future<Output = Result<(), Errno>>,
    ) -> Result<(), Errno> {
        let &SetLockRequest { file, entry, handle, lock, limits } = request;
        let mutex = request.with_description(|description| Arc::clone(&description.mutex));
        let lock_mutex = async {
            if limits.is_blocking() {
                return Ok(mutex.lock().await);
            }
            // A timeout means that another thread waits for a lock through this description.
            self.clock.timeout(UNLOCK_WAIT_MAX, mutex.lock()).await.ok_or(Errno::AGAIN)
        };
        let _serialized = limits.enforce(lock_mutex).await?;
        let held = request.with_description(|description| description.held);
        if held.is_some_and(|held| held.kind == lock.kind || held.kind == LockKind::Exclusive) {
            confirm.await?;
            self.downgrade_flock(request);
            return Ok(());
        }
        let _listed = ListedRequest(request);
        request.with_description(|description| description.requested = Some(lock));
        // An upgrade releases the shared lock first, as on Linux, so two readers that both upgrade do not deadlock.
        self.release_flock(file, entry, handle);
        let yields = request.yields();
        let acquire = async {
            if let Some(holder) = self.share_flock(request, |_| !yields) {
                return Ok(holder);
            }
            if limits.is_blocking() { self.queue_for_flock(request).await } else { self.try_flock(request).await }
        };
        let holder = limits.enforce(acquire).await?;
        if let Err(errno) = confirm.await {
            drop(holder);
            self.await_flock_unlocks(file).await;
            return Err(errno);
        }
        std::mem::forget(holder);
        request.with_description(|description| (description.held, description.requested) = (Some(lock), None));
        Ok(())
    }

    /// Reduces the description's lock to the requested kind, unless another thread has unlocked it meanwhile.
    fn downgrade_flock(&self, request: &SetLockRequest<'_>) {
        let mut owners = request.entry.owners.lock();
        let held = owners.flocks.get_mut(&request.handle).and_then(|description| description.held.as_mut());
        let Some(held) = held.filter(|held| held.kind != request.lock.kind) else { return };
        held.kind = request.lock.kind;
        owners.node_flock.is_held_exclusively = false;
        drop(owners);
        self.cache_or_reduce(request.file, request.entry);
    }

    async fn queue_for_flock<'a>(&'a self, request: &'a SetLockRequest<'a>) -> Result<ProvisionalHolder<'a>, Errno> {
        let name = resource(FLOCK, request.file);
        let grants = request.entry.owners.lock().node_flock.grants;
        let _first = request.queue().await?;
        // A grant serves all readers that have waited for it.
        if let Some(holder) = self.share_flock(request, |node| node.grants != grants) {
            return Ok(holder);
        }
        let from_master = async {
            self.hold_null_lock(&request.entry.flock_null_lock, name, false).await?;
            let wait = || self.wait_for_flock(request, name);
            let guard = self.outside_grace(|| request.limits.is_signalled(), wait).await?;
            Ok(self.install_flock(request, guard))
        };
        if request.lock.kind == LockKind::Shared {
            return from_master.await;
        }
        let waiter = LocalWaiter::new(self, request);
        tokio::select! {
            biased;
            holder = waiter.take_over() => Ok(holder),
            result = from_master => result,
        }
    }

    /// Requests the lock from the master and waits for it. A reader that has yielded long enough also tries to
    /// overtake. The caller must hold a permit from `Grace::permit`.
    async fn wait_for_flock(
        &self,
        request: &SetLockRequest<'_>,
        name: ResourceName,
    ) -> Result<ClusterLockGuard<'_>, Errno> {
        let is_shared = request.lock.kind == LockKind::Shared;
        let mut guard = match is_shared {
            true if request.yields() => self.request(name, Mode::ProtectedRead, RequestFlags::default())?,
            true => self.request(name, Mode::ProtectedRead, RequestFlags::overtaking(Mode::ProtectedRead, false))?,
            false => self.request(name, Mode::Exclusive, RequestFlags::default())?,
        };
        let overtake = async {
            self.clock.sleep(request.limits.yield_time_left()).await;
            loop {
                match self.acquire(name, Mode::ProtectedRead, OVERTAKING).await {
                    Err(Errno::AGAIN) => self.clock.sleep(request.limits.yield_time()).await,
                    result => return result,
                }
            }
        };
        tokio::select! {
            biased;
            reply = guard.granted() => return reply.map(|()| guard),
            () = request.limits.signal() => {}
            () = self.grace.revoked() => {}
            overtaken = overtake, if is_shared => return overtaken,
        }
        guard.cancel();
        guard.granted().await.map(|()| guard)
    }

    async fn try_flock<'a>(&'a self, request: &'a SetLockRequest<'a>) -> Result<ProvisionalHolder<'a>, Errno> {
        // A conflict on this node needs no peer, unless the holder has already closed the file.
        let conflicts = || request.entry.owners.lock().node_flock.conflicts_with(request.lock.kind);
        if conflicts() {
            self.releases.finish(vec![request.file]).await;
            if conflicts() {
                return Err(Errno::AGAIN);
            }
            self.reduce_flock(request.entry);
        }
        let name = resource(FLOCK, request.file);
        self.hold_null_lock(&request.entry.flock_null_lock, name, true).await?;
        Ok(self.install_flock(request, self.try_at_master(request, name).await?))
    }

    async fn try_at_master(
        &self,
        request: &SetLockRequest<'_>,
        name: ResourceName,
    ) -> Result<ClusterLockGuard<'_>, Errno> {
        if request.lock.kind == LockKind::Exclusive {
            return self.try_after_releases(request, Mode::Exclusive, IN_ORDER).await;
        }
        let in_order = || self.outside_grace(|| false, || self.acquire(name, Mode::ProtectedRead, IN_ORDER));
        if request.yields() {
            match in_order().await {
                Err(Errno::AGAIN) => {}
                result => return result,
            }
            let overtaken = self.try_after_releases(request, Mode::ProtectedRead, OVERTAKING).await?;
            // No writer holds the lock now, so a refusal means that one waits.
            match in_order().await {
                Err(Errno::AGAIN) => drop(overtaken),
                result => return result,
            }
            self.clock.sleep(request.limits.yield_time()).await;
        }
        self.try_after_releases(request, Mode::ProtectedRead, OVERTAKING).await
    }

    /// A try-lock that disregards cached locks, and those whose open file description is already closed.
    async fn try_after_releases(
        &self,
        request: &SetLockRequest<'_>,
        mode: Mode,
        flags: RequestFlags,
    ) -> Result<ClusterLockGuard<'_>, Errno> {
        let name = resource(FLOCK, request.file);
        let mut is_final = false;
        loop {
            match self.outside_grace(|| false, || self.acquire(name, mode, flags)).await {
                Err(Errno::AGAIN) if !is_final => {}
                result => return result,
            }
            let holders = self.releases.holders(name).await;
            let peer_replies = join_all(holders.iter().map(|holder| self.releases.finish_on_peer(*holder)));
            let ((), confirmed) = tokio::join!(self.releases.finish(vec![request.file]), peer_replies);
            self.reduce_flock(request.entry);
            // The lock of a stalled or failed node may be only cached. A full list may omit holders.
            let is_incomplete = holders.len() == dlm::HOLDERS_MAX && self.releases.holders(name).await != holders;
            is_final = !(is_incomplete || confirmed.contains(&false) && self.may_cache());
            if !is_final {
                self.clock.sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Releases the lock of a description. Returns whether the node's lock was converted down or unlocked.
    pub(super) fn release_flock(&self, file: FuseNodeId, entry: &Arc<LockedFile>, handle: u64) -> bool {
        let mut owners = entry.owners.lock();
        let Some(held) = owners.flocks.get_mut(&handle).and_then(|description| description.held.take()) else {
            return false;
        };
        owners.node_flock.remove_holder(held);
        owners.node_flock.note_release(self.clock.now());
        drop(owners);
        self.cache_or_reduce(file, entry)
    }

    /// Waits until the master has seen this node's earlier unlocks, by sending an NL request after them. The master
    /// replies in order.
    pub(super) async fn await_flock_unlocks(&self, file: FuseNodeId) {
        self.clock.timeout(UNLOCK_WAIT_MAX, self.acquire(resource(FLOCK, file), Mode::Null, IN_ORDER)).await;
    }
}
