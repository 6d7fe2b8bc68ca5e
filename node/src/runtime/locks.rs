//! Implements the filesystem's lock service on the distributed lock manager. It turns glock requests into lock requests
//! and conversions, and blocking callbacks into demote requests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::epoch::Epoch;
use cluster::id::Tick;
use dlm::wire::Payload;
use dlm::{LockId, Misuse, Refusal, RequestFlags};
use fs_core::error::FsError;
use fs_core::format::log::Writer;
use fs_core::glock::calls::CallChannel;
use fs_core::glock::interrupt;
use fs_core::glock::service::{
    AcquireFuture, CacheInvalidation, DemoteQueue, Done, GlimpseFuture, GlimpseRequest, Grant, JournalWriters,
    KernelCaches, Kind, LockService, Mode, Name, NoInvalidation,
};
use fs_core::types::fast::{HashMap, make_room, shrink};
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::area_version::{self, WeakClusterHandle};
use super::calls::Calls;
use super::frontend::Frontend;
use super::gate::Gate;
use super::glimpses::PendingGlimpses;
use super::lvb_watch::LvbWatch;
use super::platform::Clock;
use crate::engine::bridge;
use crate::runtime::member::{Member, WeakMember};

/// The interval between warnings about a blocked lock request. Peers demote a glock well within it, unless something is
/// wrong or slow.
pub(super) const WARN_INTERVAL: Duration = Duration::from_secs(10);
/// How long a leaving node waits for the replies to its cancelled requests.
const CANCEL_MAX: Duration = Duration::from_secs(1);

/// The ID by which log headers name a node.
pub fn writer(node: cluster::id::NodeId) -> Writer {
    Writer { slot: u32::from(node.slot.0), generation: node.generation.0 }
}

/// The lock manager's locks behind the glocks of this node.
pub(crate) struct ClusterLocks {
    member: OnceLock<WeakMember>,
    pub(super) cluster_handle: OnceLock<WeakClusterHandle>,
    /// A partition has cut this node off, so each operation commits its change at once; see `isolation`.
    pub(super) is_cut_off: AtomicBool,
    mounts_frozen: bool,
    pub(super) lvb_watch: LvbWatch,
    demote_queue: OnceLock<Arc<DemoteQueue>>,
    table: Mutex<DlmLocks>,
    glimpses: PendingGlimpses,
    pub(super) calls: Calls,
    gate: Arc<Gate>,
    frontend: Arc<dyn Frontend>,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct DlmLocks {
    held: HashMap<Name, DlmLock>,
    names: HashMap<LockId, Name>,
    writers: Option<JournalWriters>,
}

struct DlmLock {
    lock: LockId,
    pending: Option<Box<PendingLockRequest>>,
    /// The lock is exclusive, and was granted without a valid lock value block (LVB).
    lacks_lvb: bool,
}

/// A request or conversion to which the lock manager has not replied yet.
struct PendingLockRequest {
    mode: dlm::Mode,
    since: Tick,
    reply: oneshot::Sender<Result<(), Refusal>>,
}

impl PendingLockRequest {
    fn boxed(since: Tick, mode: dlm::Mode, reply: oneshot::Sender<Result<(), Refusal>>) -> Option<Box<Self>> {
        Some(Box::new(Self { mode, since, reply }))
    }
}

impl ClusterLocks {
    /// No lock may be requested before [`ClusterLocks::attach_member`].
    pub(super) fn new(
        gate: Arc<Gate>,
        frontend: Arc<dyn Frontend>,
        clock: Arc<dyn Clock>,
        mounts_frozen: bool,
    ) -> Self {
        Self {
            member: OnceLock::new(),
            cluster_handle: OnceLock::new(),
            is_cut_off: AtomicBool::new(false),
            lvb_watch: LvbWatch::default(),
            mounts_frozen,
            demote_queue: OnceLock::new(),
            table: Mutex::default(),
            glimpses: PendingGlimpses::default(),
            calls: Calls::default(),
            gate,
            frontend,
            clock,
        }
    }

    /// Sets the member through which locks are requested.
    pub(super) fn attach_member(&self, member: &Member) {
        self.member.set(member.downgrade()).ok();
    }

    /// Records the members and victims of a new epoch, whose journals are not free. `me` is one of the members.
    pub(super) fn enter_epoch(&self, me: Writer, epoch: &Epoch) {
        let others: BTreeSet<Writer> = epoch.nodes().map(writer).filter(|node| *node != me).collect();
        self.table.lock().writers = Some(JournalWriters { me, others });
        self.calls.enter_epoch(epoch);
    }

    /// Unlocks all locks, after the filesystem has ended.
    pub(super) async fn unlock_all(&self) {
        // The lock manager does not unlock a lock with a request in flight, such as one of an unfinished demotion.
        // Those requests are cancelled first, and their requesters get `Withdrawn`.
        let intercept = |held: &mut DlmLock| {
            let (reply, receiver) = oneshot::channel();
            Some((held.lock, std::mem::replace(&mut held.pending.as_mut()?.reply, reply), receiver))
        };
        let mut requests: Vec<_> = self.table.lock().held.values_mut().filter_map(intercept).collect();
        requests.sort_unstable_by_key(|(lock, ..)| *lock);
        let cancel = |(lock, _requester, receiver)| {
            self.submit(dlm::Input::Cancel { lock });
            receiver
        };
        self.clock.timeout(CANCEL_MAX, join_all(requests.into_iter().map(cancel))).await;
        let mut names: Vec<Name> = self.table.lock().held.keys().copied().collect();
        names.sort_unstable();
        for name in names {
            self.unlock(name, None, None);
        }
        if let Ok(member) = self.member().as_ref() {
            self.lvb_watch.retain(member, |_| false);
        }
    }

    /// Voids all locks. Each waiting request fails.
    pub(super) fn end(&self) {
        let mut table = self.table.lock();
        let mut held: Vec<_> = table.held.drain().collect();
        table.names.clear();
        drop(table);
        // Requesters wake in this order, which a simulation must be able to repeat.
        held.sort_unstable_by_key(|(name, _)| *name);
        drop(held);
        self.glimpses.end();
        self.calls.end();
    }

    /// How many locks the node holds or requests.
    pub(super) fn count(&self) -> usize {
        self.table.lock().held.len()
    }

    /// The pending requests and calls, oldest first: the glock, whether the mode is exclusive, and the time waited.
    pub(crate) fn waits(&self) -> Vec<(Name, bool, Duration)> {
        let table = self.table.lock();
        let pending = table.held.iter().filter_map(|(name, held)| Some((name.subject(), held.pending.as_ref()?)));
        let mut waits: Vec<_> = pending
            .map(|(name, pending)| (name, pending.mode == dlm::Mode::Exclusive, self.clock.elapsed(pending.since)))
            .collect();
        waits.extend(self.calls.waits().into_iter().map(|(name, since)| (name, true, self.clock.elapsed(since))));
        waits.sort_by_key(|(_, _, waited)| std::cmp::Reverse(*waited));
        waits
    }

    /// The peers that hold a glock.
    pub(super) async fn holders(&self, name: Name) -> Vec<dlm::NodeId> {
        match self.member() {
            Ok(member) => self.glimpses.holders(&member, name).await.unwrap_or_default(),
            Err(_) => Vec::new(),
        }
    }

    /// The names of the peers that hold a glock.
    pub(crate) async fn names_of_holders(&self, name: Name) -> Vec<String> {
        match self.member() {
            Ok(member) => self.glimpses.names_of_holders(&member, name).await,
            Err(_) => Vec::new(),
        }
    }

    /// Handles an event of the lock manager.
    pub(super) fn on_event(&self, event: dlm::Output) {
        match event {
            dlm::Output::Granted { lock, mode, value } => {
                self.reply(lock, Ok(mode == dlm::Mode::Exclusive && !value.is_some_and(|it| it.valid)))
            }
            dlm::Output::Refused { lock, reason, held: Some(_) } => self.reply(lock, Err(reason)),
            dlm::Output::Refused { lock, reason, held: None } => {
                // The entry is removed first, because the requester may request the same glock again at once.
                if let Some(pending) = self.remove_lock(lock).and_then(|held| held.pending) {
                    pending.reply.send(Err(reason)).ok();
                }
            }
            dlm::Output::Blocking { lock, wanted } => {
                let name = self.table.lock().names.get(&lock).copied();
                if let (Some(name), Some(demote_queue)) = (name, self.demote_queue.get()) {
                    let keep = if wanted.compatible(dlm::Mode::ProtectedRead) { Mode::Shared } else { Mode::Unlocked };
                    tracing::trace!(lock = %name, %keep, "demote request");
                    demote_queue.add(name, keep);
                }
            }
            dlm::Output::Glimpsed { glimpse, value } => self.glimpses.on_glimpse_reply(glimpse, value),
            dlm::Output::Holders { glimpse, holders } => self.glimpses.on_holders_reply(glimpse, holders),
            dlm::Output::GlimpseCallback { requester, glimpse, lock } => {
                let name = self.table.lock().names.get(&lock).copied();
                let Ok(member) = self.member() else { return };
                let submit = move |value| {
                    if let Err(error) = member.lock(dlm::Input::GlimpseCallback { requester, glimpse, value }) {
                        tracing::debug!(%error, "cannot reply to a glimpse");
                    }
                };
                match (name, self.demote_queue.get()) {
                    (Some(name), Some(demote_queue)) => demote_queue.add_glimpse(GlimpseRequest::new(name, submit)),
                    // This node has unlocked the lock in the meantime.
                    _ => submit(None),
                }
            }
            _ => {}
        }
    }

    /// Passes the lock manager's reply to the requester. A grant carries the new `lacks_lvb` of the lock.
    fn reply(&self, lock: LockId, reply: Result<bool, Refusal>) {
        let mut table = self.table.lock();
        let name = table.names.get(&lock).copied();
        tracing::trace!(lock = name.map(tracing::field::display), granted = reply.is_ok(), "lock reply");
        let Some(held) = name.and_then(|name| table.held.get_mut(&name)) else { return };
        if let Some(pending) = held.pending.take() {
            held.lacks_lvb = reply == Ok(true);
            // The requester may be gone, along with the whole filesystem.
            pending.reply.send(reply.map(drop)).ok();
        }
    }

    fn remove_lock(&self, lock: LockId) -> Option<DlmLock> {
        let mut table = self.table.lock();
        let name = table.names.remove(&lock)?;
        table.held.remove(&name)
    }

    pub(super) fn member(&self) -> Result<Member, FsError> {
        self.member.get().and_then(WeakMember::upgrade).ok_or(FsError::Withdrawn)
    }

    /// Requests a lock that the node does not hold.
    async fn request(&self, name: Name, mode: dlm::Mode, flags: RequestFlags) -> Result<Result<(), Refusal>, FsError> {
        let (sender, reply) = oneshot::channel();
        let submitted = self.member()?.new_lock(|lock| {
            let mut table = self.table.lock();
            make_room(&mut table.names).insert(lock, name);
            make_room(&mut table.held).insert(
                name,
                DlmLock { lock, pending: PendingLockRequest::boxed(self.clock.now(), mode, sender), lacks_lvb: false },
            );
            dlm::Input::Request { lock, name: bridge::resource(name), mode, flags }
        });
        submitted.map_err(log_as_withdrawn)?;
        self.wait_for_reply(name, mode, reply).await
    }

    /// Converts a lock that the node holds to another mode.
    async fn convert(&self, name: Name, mode: dlm::Mode, flags: RequestFlags) -> Result<Result<(), Refusal>, FsError> {
        let (sender, reply) = oneshot::channel();
        let lock = {
            let mut table = self.table.lock();
            let held = table.held.get_mut(&name).ok_or(FsError::Withdrawn)?;
            held.pending = PendingLockRequest::boxed(self.clock.now(), mode, sender);
            held.lock
        };
        self.member()?
            .lock(dlm::Input::Convert { lock, mode, flags, value: None, payload: None })
            .map_err(log_as_withdrawn)?;
        self.wait_for_reply(name, mode, reply).await
    }

    /// Waits for the reply to a request, and logs a warning if that takes long. If the operation is interrupted, it
    /// cancels the request. A reply still follows, and may be a grant that overtook the cancellation.
    async fn wait_for_reply(
        &self,
        name: Name,
        mode: dlm::Mode,
        mut reply: oneshot::Receiver<Result<(), Refusal>>,
    ) -> Result<Result<(), Refusal>, FsError> {
        let mut waited = Duration::ZERO;
        let mut is_cancelled = false;
        let mut interrupt = pin!(interrupt::wait_for_interrupt());
        loop {
            let outcome = tokio::select! {
                biased;
                outcome = self.clock.timeout(WARN_INTERVAL, &mut reply) => outcome,
                () = &mut interrupt, if !is_cancelled => {
                    is_cancelled = true;
                    let lock = self.table.lock().held.get(&name).map(|held| held.lock);
                    if let Some(lock) = lock {
                        self.submit(dlm::Input::Cancel { lock });
                    }
                    continue;
                }
            };
            match outcome {
                Some(Ok(Err(Refusal::Cancelled))) => return Err(FsError::Interrupted),
                Some(reply) => return reply.map_err(|_| FsError::Withdrawn),
                None => {
                    waited += WARN_INTERVAL;
                    let holders = self.names_of_holders(name).await;
                    // The node that knows the holders may itself be the one that hangs.
                    let unknown = || "unknown".to_owned();
                    let holder_list = if holders.is_empty() { unknown() } else { holders.join(", ") };
                    tracing::warn!(lock = %name, exclusive = mode == dlm::Mode::Exclusive, waited_s = waited.as_secs(), node = %holder_list, "lock request is blocked by another node; see 'lunfs status' and 'lunfs locks'");
                }
            }
        }
    }

    fn unlock(&self, name: Name, value: Option<Vec<u8>>, payload: Option<Payload>) {
        let lock = {
            let mut table = self.table.lock();
            // `unlock_all` cancels the request first.
            if table.held.get(&name).is_some_and(|held| held.pending.is_some()) {
                return;
            }
            let Some(held) = table.held.remove(&name) else { return };
            table.names.remove(&held.lock);
            shrink(&mut table.held);
            shrink(&mut table.names);
            held.lock
        };
        self.submit(dlm::Input::Unlock { lock, value, payload });
    }

    fn submit(&self, input: dlm::Input) {
        if let Ok(Err(error)) = self.member().map(|member| member.lock(input)) {
            tracing::debug!(%error, "cannot release a lock");
        }
    }
}

fn log_as_withdrawn(error: Misuse) -> FsError {
    tracing::debug!(%error, "cannot request a lock");
    FsError::Withdrawn
}

impl LockService for ClusterLocks {
    fn journal_writers(&self) -> Option<JournalWriters> {
        self.table.lock().writers.clone()
    }

    fn set_demote_queue(&self, demote_queue: Arc<DemoteQueue>) {
        self.demote_queue.set(demote_queue).ok();
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        Box::pin(async move {
            tracing::trace!(lock = %name, %mode, waits, "lock request");
            let Some(mode) = bridge::mode(mode) else { return Ok(Grant::Converted) };
            let is_deferred = name.as_deferred().is_some() && !mutant!(DeferredBesideReaders);
            let mode = if is_deferred { dlm::Mode::ConcurrentWrite } else { mode };
            let flags = RequestFlags { try_only: !waits, alternate: None };
            let is_held = self.table.lock().held.contains_key(&name);
            if is_held {
                return Ok(if self.convert(name, mode, flags).await?.is_ok() {
                    Grant::Converted
                } else {
                    Grant::Refused
                });
            }
            let acquired = if mutant!(AcquiredAsConverted) { Grant::Converted } else { Grant::Acquired };
            Ok(if self.request(name, mode, flags).await?.is_ok() { acquired } else { Grant::Refused })
        })
    }

    fn glimpse(&self, name: Name) -> GlimpseFuture<'_> {
        Box::pin(async move { self.glimpses.lvb(&self.member().ok()?, name).await })
    }

    fn holder_names(&self, name: Name) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.names_of_holders(name))
    }

    fn is_held_by_live_peer(&self, name: Name) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let holders = self.holders(name).await;
            let Ok(member) = self.member() else { return false };
            let statuses = member.inspect(|node| node.membership().peer_statuses(member.now()));
            statuses.iter().any(|peer| peer.is_reachable && holders.contains(&crate::engine::lock_node(peer.node)))
        })
    }

    fn mounts_frozen(&self) -> bool {
        self.mounts_frozen
    }

    fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::SeqCst)
    }

    fn is_lease_valid(&self) -> bool {
        self.gate.is_open()
    }

    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move { self.gate.wait_for_lease().await.map_err(|_| FsError::Withdrawn) })
    }

    fn kernel_caches(&self) -> &dyn KernelCaches {
        self
    }

    fn has_deferred_mode(&self) -> bool {
        true
    }

    fn calls(&self) -> Option<&dyn CallChannel> {
        Some(self)
    }

    fn carries_payloads(&self) -> bool {
        self.member().is_ok_and(|member| member.inspect(|node| node.locks().is_some_and(dlm::Lockspace::is_settled)))
    }

    fn take_payload(&self, name: Name) -> Option<Arc<[u8]>> {
        let lock = self.table.lock().held.get(&name)?.lock;
        self.member().ok()?.take_payload(lock).map(Payload::into_bytes)
    }

    fn require_directory_quotas(&self, is_required: bool) -> BoxFuture<'_, Result<(), FsError>> {
        area_version::require_directory_quotas(self.cluster_handle.get(), is_required)
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        let payload = payload.and_then(Payload::new);
        tracing::trace!(lock = %name, %keep, "lock demoted");
        let lacks_lvb = self.table.lock().held.get_mut(&name).is_some_and(|it| std::mem::take(&mut it.lacks_lvb));
        let watcher =
            self.member().ok().filter(|_| name.kind == Kind::Inode && self.frontend.has_file_lock(name.number));
        let value = watcher.map(|member| self.lvb_watch.watch(&member, name.number)).filter(|_| lacks_lvb);
        let Some(mode) = bridge::mode(keep) else { return self.unlock(name, value, payload) };
        let lock = self.table.lock().held.get(&name).map(|held| held.lock);
        if let Some(lock) = lock {
            self.submit(dlm::Input::Convert { lock, mode, flags: RequestFlags::default(), value, payload });
        }
    }

    fn wait_for_send_backlog(&self) -> Done<'_> {
        Box::pin(async {
            if let Ok(member) = self.member() {
                member.wait_for_backlog().await;
            }
        })
    }
}

impl KernelCaches for ClusterLocks {
    fn cache_pages(&self, name: Name, range_bytes: Range<u64>) {
        self.frontend.cache_pages(name.number, range_bytes);
    }

    fn has_cached_pages(&self, name: Name) -> bool {
        name.kind == Kind::Inode && self.frontend.has_cached_pages(name.number)
    }

    fn permits_resize(&self, name: Name, old_bytes: u64, new_bytes: u64) -> bool {
        self.frontend.permits_resize(name.number, old_bytes, new_bytes)
    }

    fn lower_size(&self, name: Name, size_bytes: u64) -> Done<'_> {
        self.frontend.lower_size(name.number, size_bytes)
    }

    fn expect_open(&self, name: Name) -> Done<'_> {
        self.frontend.expect_open(name.number)
    }

    fn begin_invalidation(&self, name: Name, keep: Mode) -> Box<dyn CacheInvalidation + '_> {
        if name.kind == Kind::Iopen {
            // A peer wants to deallocate the inode. Pruning has no effect if it is in use here.
            self.frontend.prune(name.number);
        }
        if name.kind != Kind::Inode {
            return Box::new(NoInvalidation);
        }
        self.frontend.demote(name.number, keep == Mode::Shared || mutant!(FrontendKeepsSharedCache))
    }

    fn freeze(&self) -> Done<'_> {
        self.frontend.freeze()
    }

    fn thaw(&self) {
        self.frontend.thaw();
    }
}
