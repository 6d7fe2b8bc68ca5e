//! Glocks: this node's view of the cluster-wide locks.
//!
//! A glock has two layers. The *grant* (`granted`) is the mode in which the node holds the lock in the cluster; the
//! node keeps it until a peer requests a conflicting mode. The *holders* are the local operations that use the glock
//! now. They queue in order of arrival, so none starves.
//!
//! Lock order: freeze < rename < directories (ancestor first, otherwise by number) < files (by number) < quota <
//! resource groups (by ascending address) < journal space. The order of directories is not transitive (a < b by number,
//! b is an ancestor of c, c < a by number). An operation that locks two directories of which neither is an ancestor of
//! the other therefore holds the rename glock, or waits for the second one only with a timeout.
//!
//! Ancestry and file types come from the disk, which may be corrupt. To rule out deadlocks even then:
//! * A read-only operation holds one inode glock at a time, or waits for a second one only with a timeout. A reference
//!   keeps the next inode allocated in between.
//! * An operation that needs a directory and one of its children blocks on the child only after it has verified, with
//!   no other inode locked, that the child is no directory, or that `..` leads from it to the parent and on to the root
//!   ([`crate::ops::child`]).
//!
//! A demotion waits in the same queue, as an exclusive holder, so that no local operation uses the glock meanwhile
//! ([`Glocks::lock_locally`]). Earlier operations finish first. Later ones wait, and then request the lock again.
//!
//! An unused glock enters the idle queue. When that overflows, the oldest glock is demoted, unless its inode is still
//! referenced. It is then *retained* until it is used again, the last reference is dropped, or another retained glock
//! displaces it.
//!
//! Invariants
//! * Data cached under a glock is valid exactly while `granted` covers it.
//! * An exclusive holder excludes all other holders.
//! * A retained glock has no users and is not in the idle queue.

pub mod calls;
mod deferred;
pub(crate) mod delegations;
mod gaps;
mod hold;
pub mod interrupt;
mod invariants;
pub(crate) mod payload;
mod peer_access;
mod queue;
pub(crate) mod restart;
pub(crate) mod routes;
pub(crate) mod served;
pub mod service;
#[cfg(test)]
mod tests;
mod trials;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::FsError;
use crate::types::bounded::BoundedMap;
use crate::types::grant_seq::{GrantCounter, GrantSeq};

use crate::stats::ContentionTable;
use crate::types::InodeNo;
use crate::types::fast::{HashMap, make_room, shrink};
use crate::watch::Watches;
pub(crate) use deferred::PendingTimestamp;
pub use gaps::RunningRequest;
use hold::HoldPolicy;
pub(crate) use peer_access::PageFreezeGuard;
use queue::GlockState;
use routes::Routes;
use service::{DemoteQueue, Grant, Kind, LockService, Mode, Name};

/// The most glocks in the idle queue. Keeping their grants saves a lock request on the next use.
const IDLE_MAX: usize = 16384;
/// The most idle glocks that one call of `shorten_idle_queue` spares because the kernel has cached pages under them.
const SPARED_MAX: usize = 16;

/// All glocks of a node.
pub struct Glocks {
    /// Only this module acquires and demotes locks through it. A caller that demotes many glocks at once waits for its
    /// send backlog, or it would delay the demotions that peers are waiting for.
    pub(crate) service: Arc<dyn LockService>,
    /// Whether peers may have the volume mounted.
    is_shared: bool,
    grant_counter: Arc<GrantCounter>,
    demote_queue: Arc<DemoteQueue>,
    hold_policy: HoldPolicy,
    pub(crate) routes: Routes,
    gaps: gaps::Gaps,
    delegations: delegations::Delegations,
    pub(crate) watches: Watches,
    served_commits: served::ServedCommits,
    /// The files that this node has written in deferred mode, with the timestamps that their dinodes still lack.
    pub(crate) pending_timestamps: Mutex<BTreeMap<InodeNo, PendingTimestamp>>,
    /// Shared while a demotion writes or removes one of those timestamps. Its exclusive holder thus knows that the node
    /// stays in deferred mode for all these files.
    pub(crate) writing_times: tokio::sync::RwLock<()>,
    inbox: Option<payload::PayloadInbox>,
    /// See [`Glocks::with_retention`].
    is_referenced: Box<dyn Fn(InodeNo) -> bool + Send + Sync>,
    table: Mutex<GlockTable>,
}

#[derive(Default)]
struct GlockTable {
    glocks: HashMap<Name, Arc<Glock>>,
    idle: VecDeque<Name>,
    retained: BoundedMap<Name, ()>,
}

struct Glock {
    name: Name,
    state: Mutex<GlockState>,
    /// Held during a request to the lock service, so that a glock has at most one in flight.
    request_mutex: tokio::sync::Mutex<()>,
    /// Signalled when an operation needs the exclusive grant of an early upgrade.
    upgrade_needed: tokio::sync::Notify,
}

impl Glocks {
    /// Creates the glock table of a node that gets its cluster locks from `service`. `grant_counter` must be the one
    /// that the block cache uses.
    #[must_use]
    pub fn new(service: Arc<dyn LockService>, grant_counter: Arc<GrantCounter>) -> Self {
        let is_shared = service.journal_writers().is_some();
        let demote_queue = Arc::<DemoteQueue>::default();
        service.set_demote_queue(Arc::clone(&demote_queue));
        let is_referenced = Box::new(|_| false);
        Self {
            service,
            is_shared,
            grant_counter,
            demote_queue,
            hold_policy: HoldPolicy::default(),
            routes: Routes::default(),
            gaps: gaps::Gaps::default(),
            delegations: delegations::Delegations::default(),
            watches: Watches::default(),
            served_commits: served::ServedCommits::default(),
            pending_timestamps: Mutex::default(),
            writing_times: tokio::sync::RwLock::default(),
            inbox: None,
            is_referenced,
            table: Mutex::default(),
        }
    }

    /// Retains the glocks of up to `count_max` inodes. Once `is_referenced` has returned true, dropping the last
    /// reference must lead to [`Glocks::end_retention`] or to another use of the glock. `is_referenced` runs with the
    /// table locked.
    pub(crate) fn with_retention(
        mut self,
        count_max: usize,
        is_referenced: impl Fn(InodeNo) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.table.get_mut().retained = BoundedMap::new(count_max);
        Self { is_referenced: Box::new(is_referenced), ..self }
    }

    pub(crate) fn contention(&self) -> &ContentionTable {
        &self.demote_queue.contention
    }

    /// The number of glocks in memory.
    pub(crate) fn count(&self) -> usize {
        self.table.lock().glocks.len()
    }

    /// Returns a retained glock to the idle queue.
    pub(crate) fn end_retention(&self, name: Name) {
        if self.table.lock().retained.get(name).is_some() {
            self.put_glock(&self.get_glock(name));
        }
    }

    /// Whether peers may have the volume mounted.
    #[must_use]
    pub(crate) const fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// The sequence number of the current grant of `name`, which the caller holds. No peer can have changed the
    /// protected data since that grant.
    #[must_use]
    pub(crate) fn grant_seq(&self, name: Name) -> GrantSeq {
        if !self.is_shared {
            return GrantSeq::START;
        }
        let grant_seq = self.table.lock().glocks.get(&name).map(|glock| glock.state.lock().grant_seq);
        grant_seq.unwrap_or_else(|| self.grant_counter.next())
    }

    /// Whether the node has held `name` without interruption since [`Glocks::grant_seq`] returned `grant_seq`, so that
    /// no peer can have changed the protected data.
    #[must_use]
    pub(crate) fn has_held_since(&self, name: Name, grant_seq: GrantSeq) -> bool {
        let is_same_grant = |state: &GlockState| state.granted.covers(Mode::Shared) && state.grant_seq == grant_seq;
        !self.is_shared || self.table.lock().glocks.get(&name).is_some_and(|glock| is_same_grant(&glock.state.lock()))
    }

    /// Whether the node's grant of `name` covers `mode`, with or without a local holder.
    #[must_use]
    pub(crate) fn has(&self, name: Name, mode: Mode) -> bool {
        self.table.lock().glocks.get(&name).is_some_and(|glock| glock.state.lock().granted.covers(mode))
    }

    /// Holds the glock `name` in `mode` until the guard is dropped. The node keeps the grant afterwards.
    ///
    /// # Errors
    /// Those of the lock service; `Interrupted` if the operation is interrupted before it has changed anything.
    pub async fn lock(&self, name: Name, mode: Mode) -> Result<GlockGuard<'_>, FsError> {
        if served::changes_inode(name, mode) {
            return Box::pin(self.lock_for_peer(name, true)).await?.ok_or(FsError::Bug("a queued holder was refused"));
        }
        self.lock_as(name, mode, mode).await
    }

    /// As [`Glocks::lock`], but returns `None` instead of waiting for local operations. It does wait for peers.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn try_lock(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        if served::changes_inode(name, mode) {
            return Box::pin(self.lock_for_peer(name, false)).await;
        }
        self.try_lock_as(name, mode, mode, true).await
    }

    /// As [`Glocks::lock`], but returns `None` instead of waiting for local operations or for peers.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn lock_at_once(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.try_lock_as(name, mode, mode, false).await
    }

    /// As [`Glocks::lock_for_node`], but returns `None` instead of waiting for local operations or for peers.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn lock_for_node_at_once(&self, name: Name) -> Result<Option<GlockGuard<'_>>, FsError> {
        self.try_lock_as(name, Mode::Shared, Mode::Exclusive, false).await
    }

    /// As `lock_as`, but it does not queue behind local holders, and waits for peers only if `waits`.
    async fn try_lock_as(
        &self,
        name: Name,
        mode: Mode,
        grant: Mode,
        waits: bool,
    ) -> Result<Option<GlockGuard<'_>>, FsError> {
        let glock = self.get_glock(name);
        let is_admitted = {
            let mut state = glock.state.lock();
            let is_admitted = state.waiting.is_empty() && state.admits(mode);
            if is_admitted {
                state.admit(mode);
            }
            is_admitted
        };
        if !is_admitted {
            self.put_glock(&glock);
            return Ok(None);
        }
        match self.ensure_grant(GlockGuard::new(self, glock, mode), grant, waits).await? {
            Some(guard) => self.after_served_commit(guard).await.map(Some),
            None => Ok(None),
        }
    }

    /// Takes an exclusive grant for the node, but holds the glock shared among local operations. Those exclude each
    /// other with finer locks.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn lock_for_node(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, Mode::Shared, Mode::Exclusive).await
    }

    /// Excludes all other local operations, but needs only a shared grant, so peers keep their caches.
    pub(crate) async fn lock_excluding_local(&self, name: Name) -> Result<GlockGuard<'_>, FsError> {
        self.lock_as(name, Mode::Exclusive, Mode::Shared).await
    }

    /// Whether `name` is the glock of an inode that this node has created, and that no peer has locked or glimpsed
    /// since.
    #[must_use]
    pub(crate) fn is_new(&self, name: Name) -> bool {
        self.table.lock().glocks.get(&name).is_some_and(|glock| glock.state.lock().is_new)
    }

    /// Holds the glock `name` in `mode` if the node's grant already covers that. It sends no lock request.
    ///
    /// # Errors
    /// `Interrupted`.
    pub(crate) async fn lock_if_granted(&self, name: Name, mode: Mode) -> Result<Option<GlockGuard<'_>>, FsError> {
        if !self.has(name, mode) {
            return Ok(None);
        }
        let guard = self.lock_as(name, mode, Mode::Unlocked).await?;
        Ok(Some(guard).filter(|guard| guard.granted().covers(mode)))
    }

    /// Waits until a failed try-lock of `name` could succeed, by taking the glock in the mode that operations try: an
    /// inode exclusively, a resource group exclusively for the node, the quota file shared. With a weaker mode it could
    /// return at once, and the caller would retry in a busy loop that starves other tasks.
    ///
    /// # Errors
    /// Those of the lock service.
    pub(crate) async fn until_free(&self, name: Name) -> Result<(), FsError> {
        match name.kind {
            Kind::Inode => self.lock(name, Mode::Exclusive).await.map(drop),
            Kind::Quota => self.lock(name, Mode::Shared).await.map(drop),
            _ => self.lock_for_node(name).await.map(drop),
        }
    }

    /// Holds the glock in `mode` among local operations, with a cluster grant that covers `grant`.
    async fn lock_as(&self, name: Name, mode: Mode, grant: Mode) -> Result<GlockGuard<'_>, FsError> {
        self.after_served_commit(self.acquire(name, mode, grant).await?).await
    }

    /// As `lock_as`, although a change for a peer may still be uncommitted.
    async fn acquire(&self, name: Name, mode: Mode, grant: Mode) -> Result<GlockGuard<'_>, FsError> {
        loop {
            let guard = self.enter_queue(name, mode).await?;
            if let Some(guard) = self.ensure_grant(guard, grant, true).await? {
                return Ok(guard);
            }
            // The conversion was refused, because it would deadlock with a peer's. Unlock, and then request again.
            interrupt::unless_interrupted(self.demote_queue.demote_and_wait(name)).await??;
        }
    }

    /// Becomes a local holder in `mode`, whatever the node's grant is.
    async fn enter_queue(&self, name: Name, mode: Mode) -> Result<GlockGuard<'_>, FsError> {
        let glock = self.get_glock(name);
        let wait = glock.state.lock().enter(mode);
        self.wait_for_admission(glock, mode, wait).await
    }

    /// Waits until the local queue admits this holder. `wait` is the result of [`GlockState::enter`].
    async fn wait_for_admission(
        &self,
        glock: Arc<Glock>,
        mode: Mode,
        wait: Option<oneshot::Receiver<()>>,
    ) -> Result<GlockGuard<'_>, FsError> {
        match wait {
            None => Ok(GlockGuard::new(self, glock, mode)),
            Some(wait) => {
                tracing::debug!(lock = %glock.name, %mode, reason = glock.state.lock().obstacle(), "holder waits");
                interrupt::unless_interrupted(
                    QueuedHolder { glocks: self, glock, mode, is_admitted: false, wait }.wait_until_admitted(),
                )
                .await
            }
        }
    }

    /// Requests `grant` from the lock service for the holder of `guard`, unless the node's grant covers it already.
    /// Returns `None`, and releases the holder, if the request is refused.
    async fn ensure_grant<'a>(
        &self,
        mut guard: GlockGuard<'a>,
        grant: Mode,
        waits: bool,
    ) -> Result<Option<GlockGuard<'a>>, FsError> {
        let try_use_grant = |guard: &mut GlockGuard<'_>| {
            let mut state = guard.glock.state.lock();
            if grant == Mode::Exclusive && std::mem::take(&mut state.is_upgraded_early) {
                guard.glock.upgrade_needed.notify_waiters();
            }
            if grant == Mode::Exclusive && state.granted == grant {
                guard.is_working = true;
                state.begin_change();
            }
            state.granted.covers(grant)
        };
        if try_use_grant(&mut guard) {
            return Ok(Some(guard));
        }
        let glock = Arc::clone(&guard.glock);
        let _request_guard = if waits {
            interrupt::unless_interrupted(glock.request_mutex.lock()).await?
        } else {
            // The request in flight may wait for a peer that in turn waits for a glock that this operation holds.
            let Ok(request_guard) = glock.request_mutex.try_lock() else { return Ok(None) };
            request_guard
        };
        if try_use_grant(&mut guard) {
            return Ok(Some(guard));
        }
        let wait = (waits && self.is_shared).then(|| self.contention().wait(guard.name().subject()));
        let requested_at = if self.is_shared { self.contention().now() } else { Duration::ZERO };
        let (mode, reason) = match &wait {
            // After a shared grant for a reader, the refused operation would have to convert again, and a busy peer
            // would always be first.
            Some(_) if glock.state.lock().is_conversion_refused => (Mode::Exclusive, "a conversion was refused"),
            Some(_) => match self.hold_policy.mode_to_request(glock.name, grant, requested_at) {
                mode if mode == grant => (mode, "an operation needs it"),
                mode => (mode, "a change is likely to follow this read"),
            },
            None => (grant, "try-lock"),
        };
        let is_awaited = wait.is_some();
        if is_awaited {
            tracing::debug!(lock = %glock.name, %mode, reason, "requesting a glock");
        }
        glock.state.lock().is_upgraded_early = mode != grant;
        let outcome = self.service.acquire(guard.name(), mode, waits).await;
        drop(wait);
        let payload = self.service.take_payload(glock.name);
        let mut state = glock.state.lock();
        state.is_upgraded_early &= outcome.as_ref().is_ok_and(|outcome| *outcome != Grant::Refused);
        let outcome = outcome?;
        if outcome == Grant::Refused {
            let reason = if waits { "conversion deadlock" } else { "a try-lock conflicts with a peer" };
            tracing::debug!(lock = %glock.name, %mode, reason, "glock refused");
            // A demotion must not wait for the peers that use an inode, so it gets the iopen glock shared.
            state.is_conversion_refused |= waits && glock.name.kind != Kind::Iopen;
            return Ok(None);
        }
        if is_awaited {
            tracing::debug!(lock = %glock.name, from = %state.granted, to = %mode, "glock granted");
        }
        state.is_conversion_refused &= mode != Mode::Exclusive;
        state.granted = mode;
        state.changes = 0;
        if outcome == Grant::Acquired {
            state.grant_seq = self.grant_counter.next();
            if let Some((inbox, payload)) = self.inbox.as_ref().zip(payload) {
                inbox.receive(glock.name, state.grant_seq, &payload);
                state.follows_writer = true;
            }
        }
        state.has_turn =
            self.is_shared && self.hold_policy.begin_turn(glock.name, mode, requested_at, self.contention().now());
        if grant == Mode::Exclusive {
            guard.is_working = true;
            state.begin_change();
        }
        drop(state);
        if mode == Mode::Exclusive && self.is_shared {
            self.demote_queue.on_exclusive_grant(glock.name);
        }
        Ok(Some(guard))
    }

    /// Demotes all glocks to unlocked, except those of directories that still have delegations. The caller has ended
    /// all operations and written back all changes.
    pub(crate) fn demote_all(&self) {
        let mut glocks: Vec<_> = self.table.lock().glocks.drain().map(|(_, glock)| glock).collect();
        glocks.sort_unstable_by_key(|glock| glock.name);
        for glock in glocks {
            let held_mode = {
                let mut state = glock.state.lock();
                state.is_new = false;
                std::mem::replace(&mut state.granted, Mode::Unlocked)
            };
            if held_mode != Mode::Unlocked && !self.has_delegations(glock.name) {
                self.service.demote(glock.name, Mode::Unlocked, None);
            }
        }
    }

    /// Finds or creates the glock and adds one user, which `put_glock` must drop.
    fn get_glock(&self, name: Name) -> Arc<Glock> {
        let mut table = self.table.lock();
        table.retained.remove(name);
        let glock = make_room(&mut table.glocks).entry(name).or_insert_with(|| {
            Arc::new(Glock {
                name,
                request_mutex: tokio::sync::Mutex::default(),
                upgrade_needed: tokio::sync::Notify::new(),
                state: Mutex::new(GlockState::unlocked()),
            })
        });
        glock.state.lock().users += 1;
        Arc::clone(glock)
    }

    /// Drops one user. A glock without users enters the idle queue, whose oldest entries beyond the limit are retained
    /// or demoted.
    fn put_glock(&self, glock: &Glock) {
        let mut table = self.table.lock();
        {
            let mut state = glock.state.lock();
            state.users -= 1;
            state.check(glock.name);
            invariant!(table.retained.get(glock.name).is_none(), "glock {} is retained while in use", glock.name);
            if state.users > 0 || state.is_in_idle_queue {
                return;
            }
            if self.is_shared && state.granted == Mode::Unlocked {
                drop(state);
                table.glocks.remove(&glock.name);
                shrink(&mut table.glocks);
                return;
            }
            if is_demoted_explicitly(glock.name) {
                return;
            }
            state.is_in_idle_queue = true;
        }
        table.idle.push_back(glock.name);
        self.shorten_idle_queue(&mut table);
    }

    fn shorten_idle_queue(&self, table: &mut GlockTable) {
        let mut spared = 0;
        while table.idle.len() > IDLE_MAX {
            let Some(name) = table.idle.pop_front() else { break };
            let Some(glock) = table.glocks.get(&name) else { continue };
            let (is_used, held_mode) = {
                let mut state = glock.state.lock();
                state.is_in_idle_queue = false;
                (state.users > 0, state.granted)
            };
            if is_used {
                continue;
            }
            if !self.is_shared || held_mode == Mode::Unlocked {
                table.glocks.remove(&name);
                continue;
            }
            let is_referenced = name.kind == Kind::Inode && InodeNo::new(name.number).is_some_and(&self.is_referenced);
            let evicted = if is_referenced { table.retained.insert(name, ()) } else { Some(name) };
            let Some(glock) = evicted.and_then(|name| table.glocks.get(&name)) else { continue };
            // Spare a file with cached pages. A program that runs from it would fault them in again, and need the glock
            // again.
            if spared < SPARED_MAX && self.service.kernel_caches().has_cached_pages(glock.name) {
                glock.state.lock().is_in_idle_queue = true;
                table.idle.push_back(glock.name);
                spared += 1;
            } else {
                // The demotion task must write back its blocks first.
                self.demote_queue.add_idle(glock.name);
            }
        }
    }
}

/// Whether the glock stays out of the idle queue, because the code that uses it decides when to demote it.
fn is_demoted_explicitly(name: Name) -> bool {
    matches!(name.kind, Kind::Iopen | Kind::Journal)
        || name.as_node().is_some()
        || [Name::IN_USE, Name::SUPERBLOCK].contains(&name)
}

/// An operation that waits in the queue of a glock.
struct QueuedHolder<'a> {
    glocks: &'a Glocks,
    glock: Arc<Glock>,
    mode: Mode,
    /// The holder has been admitted, and its guard is responsible for releasing it.
    is_admitted: bool,
    wait: oneshot::Receiver<()>,
}

impl<'a> QueuedHolder<'a> {
    async fn wait_until_admitted(mut self) -> GlockGuard<'a> {
        // The sender stays in the queue until it admits this holder, so this cannot fail.
        let _ = (&mut self.wait).await;
        let glock = Arc::clone(&self.glock);
        self.is_admitted = true;
        GlockGuard::new(self.glocks, glock, self.mode)
    }
}

impl Drop for QueuedHolder<'_> {
    /// Cancels the wait. The holder may have been admitted without having been polled since.
    fn drop(&mut self) {
        if self.is_admitted {
            return;
        }
        self.wait.close();
        {
            let mut state = self.glock.state.lock();
            if self.wait.try_recv().is_ok() {
                state.leave(self.mode);
            }
            state.remove_cancelled_waiters();
            state.admit_waiting();
        }
        self.glocks.put_glock(&self.glock);
    }
}

/// A local holder of a glock. Dropping it releases the holder, and leaves the node's grant as it is.
#[must_use]
pub struct GlockGuard<'a> {
    glocks: &'a Glocks,
    glock: Arc<Glock>,
    mode: Mode,
    /// Whether this holder is counted in [`GlockState::working`].
    is_working: bool,
    /// Keeps the kernel from caching the inode during a peer's change.
    invalidation: Option<Box<dyn Send + Sync + 'a>>,
}

impl<'a> GlockGuard<'a> {
    fn new(glocks: &'a Glocks, glock: Arc<Glock>, mode: Mode) -> Self {
        Self { glocks, glock, mode, is_working: false, invalidation: None }
    }
}

impl GlockGuard<'_> {
    /// The glock's name.
    #[must_use]
    pub fn name(&self) -> Name {
        self.glock.name
    }

    /// The mode that the cluster has granted to the node.
    #[must_use]
    pub(crate) fn granted(&self) -> Mode {
        self.glock.state.lock().granted
    }

    /// Records that this holder has changed the protected data although it holds the glock shared locally. The node
    /// then serves the next glimpse again.
    pub(crate) fn note_change(&self) {
        self.glock.state.lock().is_glimpsed = false;
    }

    /// Records that the glock protects an inode that this node has just created. See [`Glocks::is_new`].
    pub(crate) fn mark_new_inode(&self) {
        self.glock.state.lock().is_new = !served::is_serving();
    }

    /// Records that a peer is about to reference the inode, which is then no longer new.
    pub(crate) fn mark_known_to_peer(&self) {
        self.glock.state.lock().is_new = false;
    }

    /// Records that this exclusive holder only demotes the glock. See [`Glocks::read_during_demotion`].
    pub(crate) fn begin_demotion(&self) {
        self.glock.state.lock().is_demoting = true;
    }

    /// Reports `cost`, the time that the demotion has taken, to the hold policy, and calls [`GlockGuard::demote`].
    pub(crate) fn end_turn_and_demote(self, keep: Mode, cost: Duration) {
        self.end_turn(cost);
        self.demote(keep);
    }

    /// Demotes the node's grant to `keep`. This must be the only local holder, and the protected blocks must have been
    /// written back.
    pub fn demote(self, keep: Mode) {
        self.demote_with_payload(keep, None);
    }

    /// As [`GlockGuard::demote`], with a payload for the next holder.
    pub(crate) fn demote_with_payload(self, keep: Mode, payload: Option<&[u8]>) {
        let before = {
            let mut state = self.glock.state.lock();
            let name = self.glock.name;
            // An unmount unlocks all glocks, including one whose demotion is in progress.
            if state.granted == Mode::Unlocked && keep != Mode::Unlocked {
                return;
            }
            invariant!(state.granted.covers(keep), "a demotion raises the mode of glock {name}");
            invariant!(
                state.shared_holders + usize::from(state.has_exclusive_holder) == 1,
                "glock {name} is demoted while another operation holds it"
            );
            state.is_new &= keep == Mode::Exclusive;
            state.follows_writer &= state.is_upgraded_early && keep == Mode::Shared;
            state.is_upgraded_early = false;
            state.has_turn = false;
            std::mem::replace(&mut state.granted, keep)
        };
        if before != keep {
            let payload_bytes = payload.map(<[u8]>::len);
            tracing::debug!(lock = %self.glock.name, from = %before, to = %keep, payload_bytes, "glock demoted");
            self.glocks.service.demote(self.glock.name, keep, payload);
        }
    }
}

impl Drop for GlockGuard<'_> {
    fn drop(&mut self) {
        {
            let mut state = self.glock.state.lock();
            state.working -= u32::from(self.is_working);
            if self.is_working && state.has_turn {
                state.worked_at = self.glocks.contention().now();
            }
            state.leave(self.mode);
            state.admit_waiting();
        }
        self.glocks.put_glock(&self.glock);
    }
}
