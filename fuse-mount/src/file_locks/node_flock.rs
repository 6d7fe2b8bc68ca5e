//! Manages the one cluster lock that covers all flock(2) holders of a file on this node.
//!
//! The node keeps, or *caches*, that lock when its last holder has gone, so the next flock(2) sends no message. A
//! peer's waiting request ends the caching through a blocking callback. A non-blocking request causes no callback, and
//! asks through [`lock_releases`](super::lock_releases) instead. That query names no file, so it releases all cached
//! locks.
//!
//! For a short *turn* after a grant, an exclusive lock passes from one local holder to the next although a peer waits.
//! The file's glock then stays too, and moving that costs far more than moving this lock. The node also waits a moment
//! for a process that locks again at once. After each wait in vain, it omits twice as many.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cluster::id::Tick;
use dlm::{Input, LockId, Mode, RequestFlags};
use fs_core::types::addr::InodeNo;
use fuse::{AdvisoryLock, FuseNodeId, LockKind};
use futures_util::StreamExt;
use tokio::sync::Notify;

use super::requests::ClusterLockGuard;
use super::{FileLocks, LockedFile, SetLockRequest};

/// With more files than this, the node releases its cached locks.
const CACHED_MAX: usize = 1024;
/// Several times as long as moving the lock and the glock takes on a disk of 1 to 2 ms.
const TURN: Duration = Duration::from_millis(32);
/// Waits in vain thus delay 3 % of the transfers.
const WAITS_OMITTED_MAX: u8 = 31;
/// How long the node waits for a further request. It is the resolution of timers.
const MOMENT: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct NodeFlock {
    /// The cluster lock, and whether it is exclusive.
    pub(super) grant: Option<(LockId, bool)>,
    /// The number of holders in each process, including those whose request is being confirmed.
    holders: BTreeMap<u32, usize>,
    /// The only holder has an exclusive lock.
    pub(super) is_held_exclusively: bool,
    /// The number of grants so far.
    pub(super) grants: u64,
    granted_at: Option<Tick>,
    /// When a holder last released its lock.
    released_at: Option<Tick>,
    /// The waits for a further request that the node still omits, and how many it omits after the next one in vain.
    waits_omitted: u8,
    penalty: u8,
    /// Wakes the [`LocalWaiter`].
    waiter: Option<Arc<Notify>>,
}

impl NodeFlock {
    pub(super) fn is_held_by(&self, pid: u32) -> bool {
        pid != 0 && self.holders.contains_key(&pid)
    }

    pub(super) fn conflicts_with(&self, kind: LockKind) -> bool {
        self.is_held_exclusively || kind == LockKind::Exclusive && !self.holders.is_empty()
    }

    fn is_cached_exclusively(&self) -> bool {
        matches!(self.grant, Some((_, true))) && self.holders.is_empty()
    }

    fn is_turn(&self, now: Tick) -> bool {
        self.is_cached_exclusively() && is_within(self.granted_at, TURN, now)
    }

    /// Decides whether the node keeps its unused lock for a further request, although a peer waits.
    fn waits_for_request(&mut self, now: Tick) -> bool {
        if !self.is_turn(now) || !is_within(self.released_at, MOMENT, now) {
            return false;
        }
        let is_omitted = self.waits_omitted > 0;
        self.waits_omitted -= u8::from(is_omitted);
        !is_omitted
    }

    fn note_wait_in_vain(&mut self) {
        self.waits_omitted = self.penalty;
        self.penalty = WAITS_OMITTED_MAX.min(2 * self.penalty + 1);
    }

    pub(super) fn note_release(&mut self, now: Tick) {
        self.released_at = Some(now);
    }

    fn add_holder(&mut self, lock: AdvisoryLock) {
        *self.holders.entry(lock.pid).or_default() += 1;
        self.is_held_exclusively = lock.kind == LockKind::Exclusive;
    }

    pub(super) fn remove_holder(&mut self, lock: AdvisoryLock) {
        match self.holders.get_mut(&lock.pid) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = self.holders.remove(&lock.pid),
        }
        self.is_held_exclusively = false;
    }
}

fn is_within(since: Option<Tick>, limit: Duration, now: Tick) -> bool {
    since.is_some_and(|since| Duration::from_micros(now.since(since).0) < limit)
}

/// A request that counts as a holder and is not acknowledged yet. Dropping it undoes that.
pub(super) struct ProvisionalHolder<'a>(&'a FileLocks, &'a SetLockRequest<'a>);

impl Drop for ProvisionalHolder<'_> {
    fn drop(&mut self) {
        self.1.entry.owners.lock().node_flock.remove_holder(self.1.lock);
        self.0.reduce_flock(self.1.entry);
    }
}

/// The first blocking request for an exclusive lock. While it waits at the master, a local holder can pass the node's
/// lock to it.
pub(super) struct LocalWaiter<'a> {
    locks: &'a FileLocks,
    request: &'a SetLockRequest<'a>,
    offered: Arc<Notify>,
}

impl<'a> LocalWaiter<'a> {
    pub(super) fn new(locks: &'a FileLocks, request: &'a SetLockRequest<'a>) -> Self {
        let offered = Arc::<Notify>::default();
        request.entry.owners.lock().node_flock.waiter = Some(Arc::clone(&offered));
        Self { locks, request, offered }
    }

    /// Completes when the request has got the node's lock.
    pub(super) async fn take_over(&self) -> ProvisionalHolder<'a> {
        loop {
            self.offered.notified().await;
            let node_flock = &mut self.request.entry.owners.lock().node_flock;
            if node_flock.is_cached_exclusively() {
                node_flock.add_holder(self.request.lock);
                return ProvisionalHolder(self.locks, self.request);
            }
        }
    }
}

impl Drop for LocalWaiter<'_> {
    fn drop(&mut self) {
        let node_flock = &mut self.request.entry.owners.lock().node_flock;
        node_flock.waiter = None;
        // The last holder may have left the lock to this request.
        self.locks.reduce(node_flock);
    }
}

impl FileLocks {
    /// Whether a blocking callback has arrived for this lock since it was granted. Also true for an unknown lock.
    fn is_contended(&self, lock: LockId) -> bool {
        self.replies.lock().flocks.get(&lock).is_none_or(|(_, is_contended)| *is_contended)
    }

    /// Serves a request from the node's lock. If that is not possible, the node releases the part that it only caches,
    /// and the request needs the master. `overtakes` decides whether a reader may pass waiting writers.
    pub(super) fn share_flock<'a>(
        &'a self,
        request: &'a SetLockRequest<'a>,
        overtakes: impl FnOnce(&NodeFlock) -> bool,
    ) -> Option<ProvisionalHolder<'a>> {
        let node_flock = &mut request.entry.owners.lock().node_flock;
        let (lock, _) = node_flock.grant?;
        let is_covered = match request.lock.kind {
            LockKind::Exclusive => {
                node_flock.is_cached_exclusively() && (!self.is_contended(lock) || node_flock.is_turn(self.clock.now()))
            }
            _ => !node_flock.is_held_exclusively && (!self.is_contended(lock) || overtakes(node_flock)),
        };
        if !is_covered {
            self.reduce(node_flock);
            return None;
        }
        if request.lock.kind == LockKind::Exclusive {
            node_flock.penalty = 0;
        }
        node_flock.add_holder(request.lock);
        Some(ProvisionalHolder(self, request))
    }

    /// Makes a granted request the node's lock. It can only replace a shared one.
    pub(super) fn install_flock<'a>(
        &'a self,
        request: &'a SetLockRequest<'a>,
        guard: ClusterLockGuard<'_>,
    ) -> ProvisionalHolder<'a> {
        let node_flock = &mut request.entry.owners.lock().node_flock;
        if let Some((old, _)) = node_flock.grant.replace((guard.keep(), request.lock.kind == LockKind::Exclusive)) {
            self.unlock(old);
        }
        node_flock.grants += 1;
        node_flock.granted_at = Some(self.clock.now());
        node_flock.add_holder(request.lock);
        ProvisionalHolder(self, request)
    }

    /// Converts the node's lock down, or unlocks it, to the mode that its holders need. Returns whether it was
    /// stronger.
    fn reduce(&self, node_flock: &mut NodeFlock) -> bool {
        match node_flock.grant {
            Some((lock, _)) if node_flock.holders.is_empty() => {
                node_flock.grant = None;
                self.prepare_glock(lock);
                self.unlock(lock);
            }
            Some((lock, true)) if !node_flock.is_held_exclusively => {
                node_flock.grant = Some((lock, false));
                // The master repeats its callback if the shared lock conflicts too.
                self.replies.lock().flocks.entry(lock).and_modify(|(_, is_contended)| *is_contended = false);
                let mode = Mode::ProtectedRead;
                let flags = RequestFlags::default();
                self.member.lock(Input::Convert { lock, mode, flags, value: None, payload: None }).ok();
            }
            _ => return false,
        }
        true
    }

    /// If `lock` is about to pass to a peer, starts the writes that the file's glock needs before it can follow.
    fn prepare_glock(&self, lock: LockId) {
        let Some(&(file, true)) = self.replies.lock().flocks.get(&lock) else { return };
        if let Some((fs, ino)) = self.fs.get().and_then(Weak::upgrade).zip(InodeNo::new(file.0)) {
            self.clock.spawn(async move { fs.expect_request(ino).await });
        }
    }

    pub(super) fn reduce_flock(&self, entry: &LockedFile) -> bool {
        self.reduce(&mut entry.owners.lock().node_flock)
    }

    /// Whether this node may cache locks: the epoch is settled, and this node holds its beacon, through which peers
    /// ask for them.
    pub(super) fn may_cache(&self) -> bool {
        let me =
            self.member.inspect(|engine| engine.locks().filter(|locks| locks.is_settled()).map(|locks| locks.me()));
        me.is_some_and(|me| self.beacons.lock().get(&me).is_some_and(|beacon| beacon.initialized()))
    }

    /// Caches or reduces the node's lock after a holder has released or downgraded its own. Returns whether the node's
    /// lock was reduced.
    pub(super) fn cache_or_reduce(&self, file: FuseNodeId, entry: &Arc<LockedFile>) -> bool {
        // The file is listed before the checks, so that the release of all cached locks at a new epoch cannot miss it.
        let mut table = self.table.lock();
        let is_full = table.cached.insert(file, Arc::clone(entry)).is_none() && table.cached.len() == CACHED_MAX + 1;
        drop(table);
        if is_full {
            self.release_cached_later();
        }
        let grant = entry.owners.lock().node_flock.grant;
        let Some((lock, _)) = grant else { return false };
        let is_kept = self.may_cache() && (self.offer_locally(entry) || !self.is_contended(lock) || self.hold(entry));
        !is_kept && self.reduce_flock(entry)
    }

    /// Offers the node's lock to the [`LocalWaiter`], if there is one and the turn lasts.
    fn offer_locally(&self, entry: &LockedFile) -> bool {
        let node_flock = &entry.owners.lock().node_flock;
        let waiter = node_flock.waiter.as_ref().filter(|_| node_flock.is_turn(self.clock.now()));
        waiter.inspect(|offered| offered.notify_one()).is_some()
    }

    /// Keeps a contended lock for a moment, if that may pay off. Returns whether it does.
    fn hold(&self, entry: &Arc<LockedFile>) -> bool {
        let released_at = {
            let node_flock = &mut entry.owners.lock().node_flock;
            node_flock.released_at.filter(|_| node_flock.waits_for_request(self.clock.now()))
        };
        let Some(this) = self.this.upgrade().filter(|_| released_at.is_some()) else { return false };
        // The table has the file for as long as its lock is cached, and drops only the last reference.
        let entry = Arc::downgrade(entry);
        self.clock.spawn(async move {
            this.clock.sleep(MOMENT).await;
            let Some(entry) = entry.upgrade() else { return };
            let node_flock = &mut entry.owners.lock().node_flock;
            // A later release has made its own decision.
            if node_flock.released_at == released_at && this.reduce(node_flock) {
                node_flock.note_wait_in_vain();
            }
        });
        true
    }

    /// Handles a blocking callback in a task, because the caller may hold the file's mutex.
    pub(super) fn on_blocking(self: &Arc<Self>, lock: LockId) {
        let mut replies = self.replies.lock();
        let Some((file, is_contended)) = replies.flocks.get_mut(&lock) else { return };
        *is_contended = true;
        let this = Arc::clone(self);
        let file = *file;
        self.clock.spawn(async move {
            let entry = this.table.lock().cached.get(&file).cloned();
            if let Some(entry) = entry.filter(|entry| !this.hold(entry)) {
                this.reduce_flock(&entry);
            }
        });
    }

    /// Releases all cached locks, and returns when their masters have seen that.
    pub(super) async fn release_cached(&self) {
        let _releasing = self.releases.begin();
        let cached = std::mem::take(&mut self.table.lock().cached);
        let release = |(file, entry): (FuseNodeId, Arc<LockedFile>)| async move {
            self.reduce_flock(&entry);
            self.await_flock_unlocks(file).await;
            drop(entry);
            self.forget_unused(file);
        };
        futures_util::stream::iter(cached).for_each_concurrent(CACHED_MAX, release).await;
    }

    pub(crate) fn release_cached_later(&self) {
        if let Some(this) = self.this.upgrade() {
            self.clock.spawn(async move { this.release_cached().await });
        }
    }
}
