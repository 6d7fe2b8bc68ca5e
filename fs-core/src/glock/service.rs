//! The interface between glocks and a lock manager: `LockService` for this node's requests, and `DemoteQueue` for those
//! of its peers. In single-node mode, `LocalLocks` grants every request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::FsError;
use crate::format::log::Writer;
use crate::journal::owner::Owner;
use crate::stats::ContentionTable;
use crate::types::InodeNo;
pub use crate::types::lock::{Kind, Name};

impl Name {
    /// Protects the content of the quota file, for all users and groups. It is separate from that file's inode glock,
    /// so that a corrupt directory entry that leads to the quota file cannot make an operation deadlock with itself.
    pub const QUOTAS: Self = Self { kind: Kind::Quota, number: Owner::QUOTAS.number().0 };
}

/// The modes of a glock, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Not held.
    Unlocked,
    /// Allows reading.
    Shared,
    /// Allows reading and changing.
    Exclusive,
}

impl Mode {
    /// Whether this mode is at least as strong as `other`.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        self as u8 >= other as u8
    }
}

impl std::fmt::Display for Mode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unlocked => "UN",
            Self::Shared => "SH",
            Self::Exclusive => "EX",
        })
    }
}

/// The outcome of a lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// Newly acquired. Peers may have changed the protected data, so all blocks cached under an earlier grant are
    /// stale.
    Acquired,
    /// Converted from another mode. No peer has held the lock exclusively in between, so cached blocks stay valid.
    Converted,
    /// Not granted; the node keeps its previous mode. Either a try-lock conflicts with a peer, or a peer is converting
    /// the same lock upward (conversion deadlock), and one of the two nodes must unlock first.
    Refused,
}

/// Resolves to the outcome of a lock request.
pub type AcquireFuture<'a> = BoxFuture<'a, Result<Grant, FsError>>;

/// Resolves when an action has completed.
pub type Done<'a> = BoxFuture<'a, ()>;

/// Resolves to the holder's reply to a glimpse. `None` means that the caller must request the glock instead.
pub type GlimpseFuture<'a> = BoxFuture<'a, Option<Arc<[u8]>>>;

/// The nodes that may own a journal of the volume, identified as in log headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalWriters {
    /// This node.
    pub me: Writer,
    /// The peers, including failed ones that are not yet recovered. Their journals are not free.
    pub others: BTreeSet<Writer>,
}

/// The lock manager as the filesystem uses it. It also reports the lease, and manages the kernel caches that glocks
/// cover.
///
/// Only methods whose default forgoes an optimization or a detail of a message, or refuses, have one.
pub trait LockService: Send + Sync + 'static {
    /// This node and its peers. `None` in single-node mode, in which no demote request ever arrives.
    fn journal_writers(&self) -> Option<JournalWriters>;

    /// Sets the queue to which the service adds the demote requests and glimpses of peers. Called once, before the
    /// first lock request.
    fn set_demote_queue(&self, queue: Arc<DemoteQueue>);

    /// Requests `name` in `mode`, as a conversion if the node already holds it. Without `waits` it is a try-lock, which
    /// a conflict refuses.
    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_>;

    /// Asks the exclusive holder of `name` for a few bytes about the protected object, without taking the lock from it.
    /// The request arrives there through [`DemoteQueue::add_glimpse`].
    fn glimpse(&self, _name: Name) -> GlimpseFuture<'_> {
        Box::pin(std::future::ready(None))
    }

    /// The names of the other nodes that hold `name`, for messages. Empty if they cannot be determined promptly.
    fn holder_names(&self, _name: Name) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Whether a peer that sends heartbeats holds `name`. False if a failed node, or its recovery, blocks the lock.
    fn is_held_by_live_peer(&self, _name: Name) -> BoxFuture<'_, bool>;

    /// Whether a mount joins the freeze of a peer instead of failing.
    fn mounts_frozen(&self) -> bool {
        false
    }

    /// Whether peers may be about to evict this node. Each change is then committed before it completes.
    fn is_cut_off(&self) -> bool;

    /// Whether the lease is valid, so that none of this node's locks can have been granted to a peer.
    fn is_lease_valid(&self) -> bool;

    /// Waits until the lease is valid.
    ///
    /// # Errors
    /// `Withdrawn` if it will never be renewed.
    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>>;

    /// The kernel caches that the glocks cover.
    fn kernel_caches(&self) -> &dyn KernelCaches;

    /// Demotes the glock: converts the lock down to `keep`, or unlocks it. The caller has already written back the
    /// blocks that it protects. The nodes that get the lock directly from this one may receive `payload`.
    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>);

    /// Keeps versions of lunfs without directory quotas from using the volume, or admits them again.
    ///
    /// # Errors
    /// The header of the cluster area cannot be locked or written.
    fn require_directory_quotas(&self, is_required: bool) -> BoxFuture<'_, Result<(), FsError>>;

    /// Whether the service knows the glocks of [`Name::as_deferred`].
    fn has_deferred_mode(&self) -> bool {
        false
    }

    /// Whether a demotion can pass a payload now.
    fn carries_payloads(&self) -> bool {
        false
    }

    /// The payload of the grant that [`LockService::acquire`] has just returned.
    fn take_payload(&self, _name: Name) -> Option<Arc<[u8]>> {
        None
    }

    /// The channel for shipped operations, if the service has one.
    fn calls(&self) -> Option<&dyn super::calls::CallChannel> {
        None
    }

    /// Waits until the backlog of messages to peers is short. A caller that demotes many glocks that no peer has
    /// requested paces itself with this.
    fn wait_for_send_backlog(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }
}

/// The kernel's caches of pages, attributes and dentries, as far as glocks cover them.
pub trait KernelCaches: Send + Sync {
    /// Records that the kernel is about to cache a range of a file. The caller holds the inode glock `name`, and the
    /// node holds it exclusively if the pages can be dirtied.
    fn cache_pages(&self, name: Name, range_bytes: Range<u64>);

    /// Whether the kernel may have cached pages under `name`, which a demotion would have to invalidate.
    fn has_cached_pages(&self, name: Name) -> bool;

    /// Whether a local append or SETATTR may change a file's size now. The caller holds the glock `name` exclusively.
    /// Only a truncation is refused.
    fn permits_resize(&self, name: Name, old_bytes: u64, new_bytes: u64) -> bool;

    /// Tries to make a refused truncation permitted. The caller still holds the glock.
    fn lower_size(&self, _name: Name, _size_bytes: u64) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    /// Prepares for the open of a file that a peer is creating for this node, before any other node can see it.
    fn expect_open(&self, name: Name) -> Done<'_>;

    /// Begins to invalidate the kernel caches under `name` that the mode `keep` does not allow.
    fn begin_invalidation(&self, name: Name, keep: Mode) -> Box<dyn CacheInvalidation + '_>;

    /// Writes back the kernel's dirty pages, and blocks stores to mappings until [`KernelCaches::thaw`].
    fn freeze(&self) -> Done<'_>;

    /// Allows stores to mappings again.
    fn thaw(&self);
}

/// For a host whose caches no demotion or freeze has to reach.
#[derive(Debug, Clone, Copy)]
pub struct NoKernelCaches;

impl KernelCaches for NoKernelCaches {
    fn cache_pages(&self, _: Name, _: Range<u64>) {}

    fn has_cached_pages(&self, _: Name) -> bool {
        false
    }

    fn permits_resize(&self, _: Name, _: u64, _: u64) -> bool {
        true
    }

    fn expect_open(&self, _: Name) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn begin_invalidation(&self, _: Name, _: Mode) -> Box<dyn CacheInvalidation + '_> {
        Box::new(NoInvalidation)
    }

    fn freeze(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn thaw(&self) {}
}

/// An invalidation of the kernel caches under one glock. Until it is dropped, the kernel may cache nothing new that the
/// demotion would have to invalidate.
pub trait CacheInvalidation: Send {
    /// Performs the invalidation, and resolves when the kernel has written back and dropped the cached data. It may
    /// have to wait for operations of this node.
    fn run(&mut self) -> Done<'_>;

    /// Whether the caches are still invalid. An operation that was already running may have filled them again.
    fn is_complete(&self) -> bool;
}

/// The invalidation for a glock under which the kernel caches nothing.
#[derive(Debug, Clone, Copy)]
pub struct NoInvalidation;

impl CacheInvalidation for NoInvalidation {
    fn run(&mut self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn is_complete(&self) -> bool {
        true
    }
}

/// The most concurrent demotions that no peer has requested. One journal commit serves them all.
pub(crate) const BACKGROUND_DEMOTIONS_MAX: usize = 256;

/// The most glimpses that wait for a reply. Further ones are declined, and their requesters ask for the glock.
const GLIMPSES_MAX: usize = 4096;

/// The work for the demotion task: demote requests, idle glocks, glimpses from peers, and glock prefetches for creates.
#[derive(Debug, Default)]
pub struct DemoteQueue {
    state: Mutex<DemoteQueueState>,
    demotion_ready: tokio::sync::Notify,
    glimpses: Mutex<VecDeque<GlimpseRequest>>,
    glimpse_ready: tokio::sync::Notify,
    /// The block after which the next prefetch for creates begins. A newer request replaces one that has not started.
    prefetch_after: Mutex<Option<InodeNo>>,
    /// The block after which the latest prefetch for creates begins.
    last_prefetch_after: Mutex<Option<InodeNo>>,
    prefetch_ready: tokio::sync::Notify,
    pub(super) contention: ContentionTable,
}

#[derive(Debug, Default)]
struct DemoteQueueState {
    requested: BTreeMap<Name, QueuedDemotion>,
    /// The idle glocks that wait for demotion, and the number whose demotion is in progress.
    idle: BTreeSet<Name>,
    idle_in_progress: usize,
    /// The demotions in progress, each with the operations that wait for its end.
    in_progress: BTreeMap<Name, Vec<oneshot::Sender<()>>>,
}

#[derive(Debug)]
struct QueuedDemotion {
    keep: Mode,
    waiters: Vec<oneshot::Sender<()>>,
}

impl DemoteQueue {
    /// Queues a request to demote `name` to `keep`.
    pub fn add(&self, name: Name, keep: Mode) {
        self.contention.demote_requested(name.subject());
        self.enqueue(name, keep, None);
    }

    /// Queues the demotion of `name`, which this node no longer needs.
    pub(crate) fn add_idle(&self, name: Name) {
        self.state.lock().idle.insert(name);
        self.demotion_ready.notify_one();
    }

    /// The number of idle glocks that wait for demotion.
    pub(crate) fn backlog(&self) -> usize {
        self.state.lock().idle.len()
    }

    /// Queues a request to demote `name` to unlocked. Returns when that is done, or when the node has been granted
    /// `name` exclusively.
    ///
    /// # Errors
    /// `Withdrawn`: a withdrawn node keeps its glocks.
    pub(crate) async fn demote_and_wait(&self, name: Name) -> Result<(), FsError> {
        let (sender, done) = oneshot::channel();
        self.enqueue(name, Mode::Unlocked, Some(sender));
        done.await.map_err(|_| FsError::Withdrawn)
    }

    /// Ends the waits in [`DemoteQueue::demote_and_wait`]. They could otherwise deadlock, because the demotion of an
    /// exclusive grant can wait for those operations.
    pub(super) fn on_exclusive_grant(&self, name: Name) {
        let DemoteQueueState { requested, in_progress, .. } = &mut *self.state.lock();
        let lists =
            requested.get_mut(&name).map(|queued| &mut queued.waiters).into_iter().chain(in_progress.get_mut(&name));
        for waiter in lists.flat_map(std::mem::take) {
            _ = waiter.send(());
        }
    }

    /// Requests a prefetch of the glocks of the free blocks after `ino`, a new inode. Further creates will probably use
    /// those blocks.
    pub(crate) fn request_create_prefetch(&self, ino: InodeNo) {
        *self.prefetch_after.lock() = Some(ino);
        *self.last_prefetch_after.lock() = Some(ino);
        self.prefetch_ready.notify_one();
    }

    /// The number of blocks that one [`DemoteQueue::request_create_prefetch`] covers.
    pub(crate) const CREATE_PREFETCH_BLOCKS: u32 = 64;

    /// Called for a new inode whose glock the node already holds. If `ino` is at least a quarter into the last
    /// prefetched range, this requests the next range, so that no create waits for a glock.
    pub(crate) fn continue_create_prefetch(&self, ino: InodeNo) {
        let (Some(start), blocks) = (*self.last_prefetch_after.lock(), u64::from(Self::CREATE_PREFETCH_BLOCKS)) else {
            return;
        };
        if (blocks / 4..=blocks).contains(&ino.get().wrapping_sub(start.get()))
            && let Some(next) = InodeNo::new(start.get().saturating_add(blocks))
        {
            self.request_create_prefetch(next);
        }
    }

    /// Waits for the next [`DemoteQueue::request_create_prefetch`], and returns its inode number.
    pub(crate) async fn next_create_prefetch(&self) -> InodeNo {
        loop {
            let prefetch_after = self.prefetch_after.lock().take();
            if let Some(prefetch_after) = prefetch_after {
                return prefetch_after;
            }
            self.prefetch_ready.notified().await;
        }
    }

    /// Queues a peer's glimpse of a glock that this node holds. If the queue is full, the glimpse is declined.
    pub fn add_glimpse(&self, glimpse: GlimpseRequest) {
        let refused = {
            let mut glimpses = self.glimpses.lock();
            if glimpses.len() < GLIMPSES_MAX {
                glimpses.push_back(glimpse);
                None
            } else {
                Some(glimpse)
            }
        };
        drop(refused);
        self.glimpse_ready.notify_one();
    }

    /// Waits for the next glimpse.
    pub(crate) async fn next_glimpse(&self) -> GlimpseRequest {
        loop {
            let next = self.glimpses.lock().pop_front();
            if let Some(next) = next {
                return next;
            }
            self.glimpse_ready.notified().await;
        }
    }

    pub(super) fn check_invariants(&self) {
        let state = self.state.lock();
        invariant!(
            state.idle_in_progress <= state.in_progress.len().min(BACKGROUND_DEMOTIONS_MAX),
            "the demotions of idle glocks are miscounted, or too many"
        );
    }

    /// Adds a demote request. Two requests for the same glock merge into one, for the weaker mode.
    fn enqueue(&self, name: Name, keep: Mode, waiter: Option<oneshot::Sender<()>>) {
        let mut state = self.state.lock();
        let queued = state.requested.entry(name).or_insert(QueuedDemotion { keep, waiters: Vec::new() });
        if queued.keep != keep {
            queued.keep = Mode::Unlocked;
        }
        queued.waiters.extend(waiter);
        drop(state);
        self.demotion_ready.notify_one();
    }

    /// Waits for the next demote request; idle glocks come last. It returns no further request for the same glock until
    /// the [`DemoteRequest`] is dropped.
    pub async fn next(&self) -> DemoteRequest<'_> {
        loop {
            if let Some(next) = self.try_next() {
                return next;
            }
            self.demotion_ready.notified().await;
        }
    }

    fn try_next(&self) -> Option<DemoteRequest<'_>> {
        let mut state = self.state.lock();
        let idle = state.idle.iter().take_while(|_| state.idle_in_progress < BACKGROUND_DEMOTIONS_MAX);
        let name = state.requested.keys().chain(idle).find(|name| !state.in_progress.contains_key(name)).copied()?;
        let queued = state.requested.remove(&name);
        let is_idle = queued.is_none() && state.idle.remove(&name);
        let QueuedDemotion { keep, waiters } =
            queued.unwrap_or(QueuedDemotion { keep: Mode::Unlocked, waiters: Vec::new() });
        state.idle_in_progress += usize::from(is_idle);
        state.in_progress.insert(name, waiters);
        Some(DemoteRequest { queue: self, name, keep, is_idle, is_done: false })
    }
}

/// A request to demote one glock.
#[derive(Debug)]
#[must_use]
pub struct DemoteRequest<'a> {
    queue: &'a DemoteQueue,
    /// The glock.
    pub name: Name,
    /// The strongest mode that the node may keep.
    pub keep: Mode,
    /// The glock is idle; no peer has requested it.
    pub(crate) is_idle: bool,
    is_done: bool,
}

impl DemoteRequest<'_> {
    /// Marks the request as served. If it is dropped without this call, its waiters fail with `Withdrawn`.
    pub fn done(mut self) {
        self.is_done = true;
    }
}

impl Drop for DemoteRequest<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.idle_in_progress -= usize::from(self.is_idle);
        let waiters = state.in_progress.remove(&self.name);
        drop(state);
        if self.is_done {
            for waiter in waiters.into_iter().flatten() {
                // The waiter may have been interrupted.
                waiter.send(()).ok();
            }
        }
        // Another request for the same glock may be queued already.
        self.queue.demotion_ready.notify_one();
    }
}

/// A peer's request for information about the object that a glock protects.
#[must_use]
pub struct GlimpseRequest {
    /// The glock.
    pub name: Name,
    send_reply: Option<SendReply>,
}

type SendReply = Box<dyn FnOnce(Option<Vec<u8>>) + Send>;

impl GlimpseRequest {
    /// `send_reply` is called exactly once, with the reply.
    pub fn new(name: Name, send_reply: impl FnOnce(Option<Vec<u8>>) + Send + 'static) -> Self {
        Self { name, send_reply: Some(Box::new(send_reply)) }
    }

    /// Sends the reply. `None` declines, and the peer then requests the glock. Dropping the request declines too.
    pub fn reply(mut self, value: Option<Vec<u8>>) {
        if let Some(send_reply) = self.send_reply.take() {
            send_reply(value);
        }
    }
}

impl Drop for GlimpseRequest {
    fn drop(&mut self) {
        if let Some(send_reply) = self.send_reply.take() {
            send_reply(None);
        }
    }
}

impl std::fmt::Debug for GlimpseRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GlimpseRequest").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The lock service of single-node mode, which grants every request.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalLocks;

impl LockService for LocalLocks {
    fn journal_writers(&self) -> Option<JournalWriters> {
        None
    }

    fn set_demote_queue(&self, _: Arc<DemoteQueue>) {}

    fn acquire(&self, _: Name, _: Mode, _: bool) -> AcquireFuture<'_> {
        Box::pin(std::future::ready(Ok(Grant::Converted)))
    }

    fn demote(&self, _: Name, _: Mode, _: Option<&[u8]>) {}

    fn is_held_by_live_peer(&self, _: Name) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn is_lease_valid(&self) -> bool {
        true
    }

    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn kernel_caches(&self) -> &dyn KernelCaches {
        &NoKernelCaches
    }

    fn require_directory_quotas(&self, _: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::Mode::{Shared, Unlocked};
    use super::{DemoteQueue, Kind, Name};

    #[tokio::test]
    async fn demotions_of_one_glock_run_one_at_a_time() {
        let queue = DemoteQueue::default();
        let name = Name { kind: Kind::Inode, number: 7 };
        queue.add(name, Shared);
        let first = queue.next().await;
        assert_eq!((first.name, first.keep), (name, Shared));
        let mut first_waiter = pin!(queue.demote_and_wait(name));
        assert!(poll!(&mut first_waiter).is_pending());
        {
            let mut next = pin!(queue.next());
            assert!(poll!(&mut next).is_pending());
            drop(first);
            let second = next.await;
            assert_eq!((second.name, second.keep), (name, Unlocked));
            assert!(poll!(&mut first_waiter).is_pending());
            second.done();
        }
        first_waiter.await.unwrap();
        let mut second_waiter = pin!(queue.demote_and_wait(name));
        assert!(poll!(&mut second_waiter).is_pending());
        drop(queue.next().await);
        assert!(second_waiter.await.is_err(), "a node that has withdrawn lets nobody try for ever");
    }
}
