//! Implements the *tracker*, which updates the [ledger](super::ledger) with each request, and lets a new daemon
//! continue from an inherited one.
//!
//! A thread takes the tracker's locks in this order, and holds none across an `await`:
//! 1. `resuming`
//! 2. `intake`
//! 3. `holders`, or `calls`
//! 4. `inodes`
//! 5. `mapping_recovery`
//! 6. those within `refused`
//! 7. the ledger's free lists
//!
//! The caches `authors` and `permitted` take no further lock. Only the [`Adoption`] lock of an inode is held across an
//! `await`, and is taken before all others.

mod authors;
mod calls;
mod changes;
mod directories;
mod footprint;
mod holders;
mod inodes;
mod intercept;
mod locks;
mod losses;
mod mappings;
mod refusal;
#[cfg(test)]
mod refusal_test;
mod refused;
mod request;
mod subject;
mod sync_checks;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use calls::Calls;
use fuse::native::intercept::{Interceptor, RequestExecutor};
use fuse::native::{Opcode, StoppableThreads};
use fuse::{Errno, FuseNodeId, Requester};
use futures_util::StreamExt;
use holders::HolderReport;
use inodes::{Adoption, Inodes, untagged};
use parking_lot::{Mutex, RecursiveRwLock};
use tokio::sync::{Notify, watch};

use super::ledger::{HeaderField, Ledger, RequestSlot, state};
use crate::programs::processes::DeviceNumber;
use crate::programs::{Authors, ThreadCache};
use crate::takeover::{DirectoryWatch, PeerLosses, SurvivorLocks, TrackedService, TrackerHost};
pub(crate) use inodes::inventory::Inventory;
pub use inodes::listed_inodes;
pub use inodes::unsettled::unsettled_loss;
pub(super) use inodes::{has_unsynced, mark_unwritten};
use mappings::MappingRecovery;
use refused::RefusedPrograms;

/// A handle has the incarnation of its daemon in the bits from this one on, so handles of different daemons differ.
const INCARNATION_SHIFT: u32 = 43;
/// Marks the handles that the tracker assigns to directories. The service uses their three low bits.
const DIRECTORY: u64 = 1 << 63;
/// The longest interval between two *reviews*, which remove the records of changes that have reached the disk.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
const REVIEWED_AT_ONCE: usize = 256;
const ADOPTED_AT_ONCE: usize = 64;

/// The incarnation of the daemon that has opened a handle.
const fn incarnation_of(handle: u64) -> u64 {
    (handle & !DIRECTORY) >> INCARNATION_SHIFT
}

/// How the tracker treats new requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IntakeMode {
    Serving,
    /// Requests are deferred, except those that an invalidation or a running request may wait for.
    Paused,
    /// The connection belongs to the next process. All requests are deferred, and no reply is sent.
    Closed,
}

/// Maintains the ledger in the daemon.
pub struct Tracker {
    // The layers around the tracker.
    service: Arc<dyn TrackedService>,
    pub host: TrackerHost,
    /// Set if the node has peers, with the device of the mount.
    pub peers: OnceLock<(Box<dyn SurvivorLocks>, DeviceNumber)>,
    /// Set if the node can ask its peers.
    pub peer_losses: OnceLock<Arc<dyn PeerLosses>>,
    /// Set if flock(2) on a directory applies across nodes.
    pub directory_watch: OnceLock<Arc<dyn DirectoryWatch>>,

    // The ledger, and the tables that index it.
    pub(super) ledger: Arc<Ledger>,
    inodes: Mutex<Inodes>,
    calls: Mutex<Calls>,
    /// The next handle for a directory that the service has given none.
    next_directory_handle: AtomicU64,
    /// Whether some file may have an alias or share its number with a stale inode.
    has_aliases: AtomicBool,

    // Pausing, resuming and closing.
    /// Read-locked while a request changes the ledger or replies.
    intake: RecursiveRwLock<IntakeMode>,
    /// The number of running requests that a pause waits for.
    running: AtomicUsize,
    readers: StoppableThreads,
    /// Executes the deferred requests.
    session: OnceLock<Weak<dyn RequestExecutor>>,
    /// Held from the end of a pause until the deferred requests have been started.
    resuming: Mutex<()>,

    // The changes that a crash would lose.
    /// Signalled when an inode becomes unsynced.
    changed: Notify,
    /// No acknowledged change depends on the cache of the disk.
    is_synchronous: AtomicBool,
    authors: Authors,

    // The refusal after a loss on this node.
    refused: RefusedPrograms,
    /// The inodes with a lost change that this daemon has found, and whose authors are not among the refused processes.
    unattributed: OnceLock<BTreeSet<FuseNodeId>>,
    /// The threads that were not refused at some [`RefusedPrograms::version`].
    permitted: ThreadCache<u64>,
    refusal_ended: watch::Sender<()>,

    // The shared memory that a peer's failure has revoked.
    /// The files that a failed peer may have left inconsistent.
    mapping_recovery: Mutex<MappingRecovery>,
    holders: Mutex<HolderReport>,
    /// With `on_loss=continue`, a peer's failure refuses no holder.
    pub admits_holders: AtomicBool,
}

impl std::fmt::Debug for Tracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tracker").finish_non_exhaustive()
    }
}

impl Tracker {
    /// The tracker of a new connection.
    pub fn new(ledger: Arc<Ledger>, service: Arc<dyn TrackedService>, host: TrackerHost) -> Self {
        Self::load(ledger, service, host, true)
    }

    /// Continues a connection that no other process reads. `is_synced`: the previous daemon has written all changes.
    /// [`Tracker::settle_locks`] must follow.
    pub fn inherit(ledger: Arc<Ledger>, service: Arc<dyn TrackedService>, host: TrackerHost, is_synced: bool) -> Self {
        let tracker = Self::load(ledger, service, host, is_synced);
        tracker.has_aliases.store(true, Ordering::Relaxed);
        if !is_synced {
            *tracker.mapping_recovery.lock() =
                MappingRecovery::of_successor(tracker.ledger.get(HeaderField::Epoch), tracker.now());
        }
        for slot in tracker.ledger.requests() {
            if slot.has(state::FAILED) {
                tracker.settle_failed_write(slot);
                continue;
            }
            slot.mark(state::DEFERRED, true);
            match slot.opcode() {
                Opcode::GETATTR => slot.mark(state::ENDS_CREATE, tracker.inodes.lock().is_open_by_create(slot.node())),
                Opcode::RELEASE => tracker.inodes.lock().unlock_released(slot.handle()),
                Opcode::FLUSH => tracker.inodes.lock().flush(slot.handle(), slot.flush_owner()),
                _ => {}
            }
        }
        tracker
    }

    /// Records the loss of a writeback or a direct write for which the kernel has got an error.
    fn settle_failed_write(&self, slot: RequestSlot) {
        let mut inodes = self.inodes.lock();
        if slot.is_writeback() {
            inodes.lose_changes(slot.node());
            for mapper in inodes.mappers(slot.node()) {
                authors::record_all(&self.ledger, &mapper, authors::LOST, slot.node().0);
            }
        } else {
            inodes.revoke_handle(slot.handle());
        }
        self.ledger.finish(slot);
    }

    fn load(ledger: Arc<Ledger>, service: Arc<dyn TrackedService>, host: TrackerHost, is_synced: bool) -> Self {
        Self {
            inodes: Mutex::new(Inodes::load(Arc::clone(&ledger), is_synced)),
            calls: Mutex::new(Calls::load(&ledger)),
            next_directory_handle: AtomicU64::new(DIRECTORY | Self::first_handle(&ledger)),
            authors: Authors::default(),
            refused: RefusedPrograms::load(Arc::clone(&ledger), Arc::clone(&host.processes)),
            host,
            ledger,
            service,
            intake: RecursiveRwLock::new(IntakeMode::Serving),
            running: AtomicUsize::new(0),
            changed: Notify::new(),
            readers: StoppableThreads::default(),
            session: OnceLock::new(),
            resuming: Mutex::new(()),
            has_aliases: AtomicBool::new(false),
            is_synchronous: AtomicBool::new(false),
            mapping_recovery: Mutex::default(),
            holders: Mutex::default(),
            admits_holders: AtomicBool::new(false),
            peers: OnceLock::new(),
            directory_watch: OnceLock::new(),
            peer_losses: OnceLock::new(),
            unattributed: OnceLock::new(),
            permitted: ThreadCache::default(),
            refusal_ended: watch::Sender::default(),
        }
    }

    /// The service's handles must be greater than this, by less than 2^43.
    pub(crate) fn first_handle(ledger: &Ledger) -> u64 {
        (ledger.get(HeaderField::Incarnation) << INCARNATION_SHIFT) & !DIRECTORY
    }

    pub(super) fn now(&self) -> Duration {
        Duration::from_micros(self.host.clock.now().0)
    }

    pub const fn ledger(&self) -> &Arc<Ledger> {
        &self.ledger
    }

    /// Records the loss of all file locks, except on the files of the `restored` handles. Returns the number of files
    /// that have lost locks.
    pub fn settle_locks(&self, restored: &[u64]) -> usize {
        self.inodes.lock().settle_locks(restored)
    }

    /// The number of open descriptions, and of those that are revoked.
    pub fn count_handles(&self) -> (usize, usize) {
        self.inodes.lock().count_handles()
    }

    /// Adopts all open files, which protects them from deallocation. Other inodes are adopted on first use.
    pub async fn adopt_open_files(&self) {
        let mut open = self.inodes.lock().open_inodes();
        open.sort_unstable();
        let adopt = |id| async move {
            let adoption = self.inodes.lock().check_inode(id);
            if let Ok(Some(adoption)) = adoption {
                self.adopt(Requester::none(), id, adoption).await.ok();
            }
        };
        futures_util::stream::iter(open).for_each_concurrent(ADOPTED_AT_ONCE, adopt).await;
    }

    async fn adopt(&self, requester: &Requester, id: FuseNodeId, adoption: Adoption) -> Result<(), Errno> {
        let _guard = tokio::select! {
            biased;
            guard = adoption.lock() => guard,
            () = fs_core::glock::interrupt::wait_for_interrupt() => return Err(Errno::INTR),
        };
        let inherited = {
            let mut inodes = self.inodes.lock();
            inodes.check_inode(id)?;
            inodes.inherited(id, |handle| handle & !DIRECTORY < Self::first_handle(&self.ledger))
        };
        let Some(inherited) = inherited else { return Ok(()) };
        let adopted = self.service.adopt(requester, inherited).await;
        tracing::debug!(inode = untagged(id).0, errno = adopted.err().map(|errno| errno.0), "adoption ended");
        if matches!(adopted, Ok(()) | Err(Errno::STALE))
            && self.update(|inodes| inodes.adopted(id, adopted.is_ok())) == Some(true)
        {
            self.service.release(untagged(id));
        }
        adopted
    }

    /// Changes the tables, unless the ledger belongs to the next process.
    fn update<T>(&self, change: impl FnOnce(&mut Inodes) -> T) -> Option<T> {
        let intake = self.intake.read();
        (*intake != IntakeMode::Closed).then(|| change(&mut self.inodes.lock()))
    }

    /// Follows the journal, so that a crash revokes only descriptions that may have lost changes. Never returns.
    pub async fn follow_commits(&self) {
        loop {
            if !self.review_all() {
                self.changed.notified().await;
            }
            self.host.clock.timeout(REVIEW_EVERY, self.service.wait_for_progress()).await;
        }
    }

    /// Reviews all unsynced inodes. Returns whether there were any.
    pub fn review_all(&self) -> bool {
        let unsynced = self.inodes.lock().unsynced();
        for ids in unsynced.chunks(REVIEWED_AT_ONCE) {
            self.review(ids);
        }
        !unsynced.is_empty()
    }

    /// Reviews after an fsync of `id`. Its commit has also covered other inodes, which are reviewed too if they are
    /// few.
    fn review_synced(&self, id: FuseNodeId) {
        if self.inodes.lock().count_unsynced() <= REVIEWED_AT_ONCE { _ = self.review_all() } else { self.review(&[id]) }
    }

    fn review(&self, ids: &[FuseNodeId]) {
        // The failed changes of a superseded daemon leave no trace in the journal, and would appear to be on the disk.
        if self.service.is_superseded() {
            return;
        }
        self.update(|inodes| {
            for id in ids.iter() {
                inodes.review(*id, |node| self.service.unsynced(node));
            }
        });
    }

    /// Whether a pause waits for the request. The next daemon can repeat the others.
    fn is_awaited(slot: RequestSlot) -> bool {
        let opcode = slot.opcode();
        let is_reading_pages = opcode == Opcode::READ && slot.locks_pages();
        !(opcode.has_no_reply() || matches!(opcode, Opcode::SETLKW | Opcode::INTERRUPT) || is_reading_pages)
    }

    fn count(&self, slot: RequestSlot) {
        if Self::is_awaited(slot) {
            self.running.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Frees the slot of a request that is complete.
    fn finish(&self, slot: RequestSlot) {
        let (is_awaited, call) = (Self::is_awaited(slot), slot.has(state::SHIPPED).then(|| slot.unique()));
        if !slot.has(state::FAILED) {
            self.ledger.finish(slot);
        }
        if let Some(unique) = call {
            self.calls.lock().remove(&self.ledger, unique);
        }
        if is_awaited {
            self.running.fetch_sub(1, Ordering::SeqCst);
        }
    }

    /// Marks the deferred requests as running, and returns them with their bytes.
    fn take_deferred(&self) -> Vec<(RequestSlot, Vec<u8>)> {
        let deferred = self.ledger.requests().into_iter().filter(|slot| slot.has(state::DEFERRED));
        let take = |slot: RequestSlot| {
            // Without its bytes the request fails as malformed.
            let bytes = self.ledger.load(slot).unwrap_or_default();
            self.count(slot);
            slot.start();
            (slot, bytes)
        };
        let taken = deferred.map(take).collect();
        self.ledger.clear_spill();
        taken
    }

    /// Defers new requests until [`Tracker::resume`] or [`Tracker::close`].
    pub fn pause(&self) {
        let mut intake = self.intake.write();
        if *intake == IntakeMode::Serving {
            *intake = IntakeMode::Paused;
        }
    }

    /// Whether no request is running, except waits for a file lock and READs for the page cache.
    pub fn is_idle(&self) -> bool {
        self.running.load(Ordering::SeqCst) == 0
    }

    /// Executes the requests that were deferred during a pause.
    pub fn resume(self: &Arc<Self>) {
        let _resuming = self.resuming.lock();
        let mut intake = self.intake.write();
        if *intake == IntakeMode::Paused {
            *intake = IntakeMode::Serving;
            drop(intake);
            if let Some(session) = self.session.get().and_then(Weak::upgrade) {
                Arc::clone(self).replay(session);
            }
        }
    }

    /// Records whether the disk may have lost its cache.
    pub fn set_disk_cache_may_be_lost(&self, may_be_lost: bool) {
        let may_be_lost = may_be_lost && !self.is_synchronous.load(Ordering::SeqCst);
        self.update(|_| self.ledger.set(HeaderField::DiskCacheMayBeLost, may_be_lost.into()));
    }

    /// Records whether each change is durable when it completes, as the node reports by `on_synchronous`.
    pub(crate) fn set_synchronous(&self, is_synchronous: bool) {
        self.review_all();
        self.is_synchronous.store(is_synchronous, Ordering::SeqCst);
    }

    /// Leaves the connection to the next process. On return the daemon neither reads nor replies. Blocks.
    pub fn close(&self) {
        let mut intake = self.intake.write();
        // The disk may be the cause of a withdrawal or an eviction, and may have lost its cache. A restart flushes
        // everything, so the next daemon then ignores this field.
        if std::mem::replace(&mut *intake, IntakeMode::Closed) != IntakeMode::Closed {
            self.ledger.set(HeaderField::DiskCacheMayBeLost, (!self.is_synchronous.load(Ordering::SeqCst)).into());
            for slot in self.ledger.requests() {
                slot.mark(state::ABANDONED, true);
            }
        }
        // The service closes its dentry store here, which must happen under the lock. Otherwise a request could end
        // without its reply, and still change the ledger's dentries as if the kernel had that reply.
        self.service.on_connection_left();
        drop(intake);
        self.readers.stop();
    }

    pub fn is_closed(&self) -> bool {
        *self.intake.read() == IntakeMode::Closed
    }

    /// Checks the tables against the ledger, unless it belongs to the next process. For simulations, between two steps.
    pub(super) fn check_invariants(&self) {
        if cfg!(debug_assertions) && self.ledger.is_complete() {
            self.update(|inodes| {
                inodes.check_invariants();
                invariant!(
                    self.has_aliases.load(Ordering::Relaxed) || !inodes.has_aliases(),
                    "notifications would miss an inode that has an alias"
                );
            });
        }
    }
}
