//! Implements the node's frontend for a FUSE mount: the callbacks through which the node invalidates the kernel's
//! caches and reaches the file locks.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use cluster::epoch::Epoch;
use cluster::id::NodeId;
use fs_core::glock::calls::{CallChannel, IncomingCall};
use fs_core::glock::service::{CacheInvalidation, Done};
use node::runtime::member::Member;
use node::runtime::{Durable, Frontend, Gate};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::coherence::{ALL, KernelCache, Uptime};
use crate::file_locks::FileLocks;
use crate::programs::processes::Proc;
use crate::takeover::{self, Ledger, Tracker};

/// The frontend of one mount.
pub struct FuseFrontend {
    pub cache: Arc<KernelCache>,
    pub platform: takeover::TrackerHost,
    /// Set when the node has joined. This forms a reference cycle: the file locks refer to the node, which refers to
    /// this frontend.
    pub file_locks: Mutex<Option<Arc<FileLocks>>>,
    /// The tracker that is notified when a peer fails.
    peer_failure_tracker: OnceLock<Weak<Tracker>>,
    /// The epoch before the first failure that has preceded that tracker.
    unreported_failure: Mutex<Option<u64>>,
    /// The same tracker, but set only if a new daemon would take over the connection.
    pub tracker: OnceLock<Weak<Tracker>>,
    pub epoch: Mutex<Option<Epoch>>,
    is_writable: bool,
    is_successor: bool,
    /// The latest durable heartbeat and commit, and the ledger that keeps them for the next daemon.
    durable: Mutex<(Option<Durable>, Option<Arc<Ledger>>)>,
}

impl FuseFrontend {
    pub fn new(runtime: Handle) -> Self {
        let clock = Arc::new(Uptime(runtime.clone(), std::time::Instant::now()));
        Self::with_platform(takeover::TrackerHost { clock, processes: Arc::new(Proc(runtime)) })
    }

    pub fn locks(&self) -> Option<Arc<FileLocks>> {
        self.file_locks.lock().clone()
    }

    pub fn with_platform(platform: takeover::TrackerHost) -> Self {
        Self {
            cache: Arc::new(KernelCache::new(Arc::clone(&platform.clock))),
            platform,
            file_locks: Mutex::default(),
            peer_failure_tracker: OnceLock::new(),
            unreported_failure: Mutex::default(),
            tracker: OnceLock::new(),
            epoch: Mutex::default(),
            is_writable: true,
            is_successor: false,
            durable: Mutex::default(),
        }
    }

    /// `durable` is the last record of the mount's previous daemon.
    pub fn of_mount(self, is_writable: bool, is_successor: bool, durable: Option<Durable>) -> Self {
        Self { is_writable, is_successor, durable: Mutex::new((durable, None)), ..self }
    }

    /// Notifies `tracker` of the failures of peers, including those since this node has joined.
    pub fn report_failures_to(&self, tracker: &Arc<Tracker>) {
        // A successor has seen its predecessor fail, and its tracker begins with a recovery window of its own.
        self.unreported_failure.lock().take_if(|_| tracker.ledger().get(takeover::HeaderField::Incarnation) > 0);
        self.peer_failure_tracker.set(Arc::downgrade(tracker)).ok();
        self.report_failures(None);
    }

    /// `failed_after`: a peer has failed after that epoch.
    fn report_failures(&self, failed_after: Option<u64>) {
        let mut unreported = self.unreported_failure.lock();
        *unreported = unreported.or(failed_after);
        let Some(tracker) = self.peer_failure_tracker.get().and_then(Weak::upgrade) else { return };
        if let Some(epoch) = unreported.take() {
            tracker.on_peer_failed(epoch);
        }
        if self.epoch.lock().as_ref().is_some_and(|epoch| epoch.victims.is_empty()) {
            tracker.on_peers_recovered();
        }
    }

    /// Records the node's durable heartbeat and commit in `ledger` from now on. Must be called before the first
    /// request.
    pub fn record_in(&self, ledger: &Arc<Ledger>) {
        let mut durable = self.durable.lock();
        if let Some(latest) = durable.0 {
            ledger.set_durable(latest);
        }
        durable.1 = Some(Arc::clone(ledger));
    }
}

impl Frontend for FuseFrontend {
    fn on_joined(&self, member: &Member, lease: &Arc<Gate>, calls: Weak<dyn CallChannel>) {
        self.cache.lease.set(Arc::clone(lease)).ok();
        self.cache.on_joined(calls);
        let locks = FileLocks::new(member.clone(), Arc::clone(lease), Arc::clone(&self.cache.clock));
        self.file_locks.lock().get_or_insert(locks);
    }

    fn on_epoch(&self, epoch: &Epoch, predecessor: Option<NodeId>) {
        // A new member may not know how to ask for cached flock(2) locks, and a new incarnation has no beacon.
        if let Some(locks) = self.locks() {
            locks.release_cached_later();
        }
        let before = self.epoch.lock().replace(epoch.clone());
        let has_lost_member = before.as_ref().is_some_and(|it| it.members.iter().any(|node| !epoch.has(*node)));
        let is_resumed = before.as_ref().zip(predecessor).is_some_and(|(before, predecessor)| before.has(predecessor));
        self.cache.on_epoch(epoch, is_resumed, has_lost_member);
        let failed_after = match before {
            Some(before) => {
                // An epoch that this node has missed may have evicted a node that was leaving.
                let is_next = before.number.checked_add(1) == Some(epoch.number);
                let has_left =
                    |node: NodeId| is_next && before.leaving.contains(node.slot) && epoch.victim(node.slot).is_none();
                let has_failed = |node: &NodeId| !epoch.has(*node) && !has_left(*node) && Some(*node) != predecessor;
                before.members.iter().any(has_failed).then_some(before.number)
            }
            // This node mounts during a recovery, in which survivors may still have their old locks. The victims still
            // have their glocks, so the previous epoch is early enough.
            None => (epoch.members.len() > 1 && !epoch.victims.is_empty()).then(|| epoch.number.saturating_sub(1)),
        };
        self.report_failures(failed_after);
    }

    fn is_writable(&self) -> bool {
        self.is_writable
    }

    fn is_successor(&self) -> bool {
        self.is_successor
    }

    fn durable(&self) -> Option<Durable> {
        self.durable.lock().0
    }

    fn on_durable(&self, durable: Durable) {
        let (latest, ledger) = &mut *self.durable.lock();
        *latest = Some(durable);
        if let Some(ledger) = ledger.as_ref() {
            ledger.set_durable(durable);
        }
    }

    fn on_reverted(&self) {
        // The ledger lacks all that the programs have done since the snapshot.
        if let Some(ledger) = self.durable.lock().1.as_ref() {
            ledger.set(takeover::HeaderField::IsIncomplete, 1);
        }
    }

    fn cache_pages(&self, inode: u64, range_bytes: Range<u64>) {
        self.cache.cache_pages(self.cache.node_of(inode), range_bytes, fuse::polled::is_write_through());
    }

    fn has_cached_pages(&self, inode: u64) -> bool {
        self.cache.has_cached(self.cache.node_of(inode), &ALL)
    }

    fn on_call(&self, call: Box<dyn IncomingCall>) {
        self.cache.on_call(call);
    }

    fn permits_resize(&self, inode: u64, old_bytes: u64, new_bytes: u64) -> bool {
        self.cache.permits_resize(self.cache.node_of(inode), old_bytes, new_bytes)
    }

    fn lower_size(&self, inode: u64, size_bytes: u64) -> Done<'_> {
        Box::pin(self.cache.lower_peers(self.cache.node_of(inode), size_bytes))
    }

    fn expect_open(&self, inode: u64) -> Done<'_> {
        Box::pin(self.cache.watch(self.cache.node_of(inode)))
    }

    fn prune(&self, inode: u64) {
        self.cache.prune(inode);
    }

    fn demote(&self, inode: u64, keeps_shared: bool) -> Box<dyn CacheInvalidation + '_> {
        Box::new(self.cache.demote(inode, keeps_shared))
    }

    fn freeze(&self) -> Done<'_> {
        Box::pin(self.cache.freeze())
    }

    fn block_stores(&self) -> Done<'_> {
        Box::pin(self.cache.block_stores())
    }

    fn write_back(&self) -> Done<'_> {
        Box::pin(self.cache.write_back_all_mappings())
    }

    fn on_synchronous(&self, is_synchronous: bool) {
        if let Some(tracker) = self.tracker.get().and_then(Weak::upgrade) {
            tracker.set_synchronous(is_synchronous);
        }
    }

    fn pause(&self) {
        if let Some(tracker) = self.tracker.get().and_then(Weak::upgrade) {
            tracker.pause();
        }
    }

    fn thaw(&self) {
        self.cache.thaw();
    }

    fn invalidate_all_attributes(&self) {
        self.cache.invalidate_all_attributes();
    }

    fn invalidate_open_files(&self) -> Vec<Box<dyn CacheInvalidation>> {
        // An `O_PATH` descriptor or a bind mount reaches a closed file without passing a directory.
        let cache = Arc::clone(&self.cache);
        self.cache.clock.spawn(async move { cache.invalidate_all_attributes() });
        self.cache
            .begin_invalidating_without_lease()
            .into_iter()
            .map(|invalidation| Box::new(invalidation) as _)
            .collect()
    }

    fn drain(&self) -> Done<'_> {
        Box::pin(self.cache.drain())
    }

    fn on_lock_event(&self, event: &dlm::Output) -> bool {
        self.locks().is_some_and(|locks| locks.witness.on_event(event) || locks.on_event(event))
    }

    fn has_file_lock(&self, inode: u64) -> bool {
        self.locks().is_some_and(|locks| locks.has_lock(self.cache.node_of(inode)))
    }

    fn file_locks(&self) -> Vec<control::FileLock> {
        self.locks().map_or(Vec::new(), |locks| locks.list())
    }

    fn release_file_locks(&self) {
        if let Some(locks) = self.locks() {
            locks.witness.close();
            locks.release_all();
        }
    }

    fn end_file_locks(&self) {
        if let Some(locks) = self.locks() {
            locks.witness.close();
            locks.end();
        }
    }
}
