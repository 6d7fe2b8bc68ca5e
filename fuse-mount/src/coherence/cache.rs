//! The state of the kernel's caches that requests and demotions share, and the demotion itself.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fs_core::env::Env;
use fs_core::glock::service::{self, Done};
use node::runtime::Gate;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Mode;
use super::kernel::{Kernel, Probe};
use super::locations::Location;
use super::metadata::TIMEOUT_MAX;
use super::pages::{ALL, Recall};
use super::table::{Table, Time};
use crate::kernel::{NodeId, TICK_MAX};
use crate::takeover::{Field, Ledger};

/// The interval of polls for something that the kernel does not signal.
pub(super) const POLL: Duration = Duration::from_millis(1);
/// How long a lookup waits for the invalidation of a moved directory's old location.
const RELOCATION_WAIT: Duration = Duration::from_millis(100);
/// Lookups do not wait for such an invalidation once it has been blocked for this long.
const RELOCATION_STUCK: Duration = Duration::from_secs(1);

/// Everything that the kernel may have cached of one shared mount.
pub(crate) struct KernelCache {
    pub(crate) clock: Arc<dyn Clock>,
    /// Its monotonic time is that of the ledger, which all daemons of the mount share.
    pub(super) env: Arc<dyn Env>,
    /// The node's lease, which no cache timeout may outlast.
    pub(crate) lease: OnceLock<Arc<Gate>>,
    /// The connection, the inode that the kernel knows as [`NodeId::ROOT`], and the mode.
    connection: OnceLock<(Arc<dyn Kernel>, u64, Mode)>,
    pub(super) table: Mutex<Table>,
    /// Signalled when a READ or an invalidation of pages ends.
    pub(super) changed: Notify,
    pub(super) probes: Mutex<Vec<Weak<Probe>>>,
    pub(super) has_warned_of_probes: AtomicBool,
    pub(super) ledger: OnceLock<Arc<Ledger>>,
    /// A restart is waiting for the timeouts to expire.
    pub(super) is_uncached: AtomicBool,
    pub(super) is_handed_over: watch::Sender<bool>,
    /// The number of old locations that are being invalidated, and when the last one began.
    relocations: Arc<watch::Sender<(usize, Time)>>,
}

impl std::fmt::Debug for KernelCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelCache").finish_non_exhaustive()
    }
}

impl KernelCache {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let (lease, connection, changed, probes, has_warned_of_probes, ledger, is_uncached, relocations) =
            Default::default();
        let table = Mutex::new(Table::new());
        Self {
            env: clock.env(),
            clock,
            lease,
            connection,
            table,
            changed,
            probes,
            has_warned_of_probes,
            ledger,
            is_uncached,
            is_handed_over: watch::Sender::new(false),
            relocations,
        }
    }

    /// Called before the first request.
    pub(super) fn connect(&self, kernel: Arc<dyn Kernel>, root: u64, mode: Mode) {
        self.connection.set((kernel, root, mode)).ok();
    }

    pub(super) fn kernel(&self) -> Option<&dyn Kernel> {
        self.connection.get().map(|(kernel, ..)| &**kernel)
    }

    pub(super) fn now(&self) -> Time {
        Time::from_micros(self.clock.now().0)
    }

    pub(crate) fn node_of(&self, number: u64) -> NodeId {
        if self.connection.get().is_some_and(|(_, root, _)| *root == number) { NodeId::ROOT } else { NodeId(number) }
    }

    /// The longest timeout that a reply may get now. Four fifths of a lease is how long peers on the same host wait
    /// after a daemon has died without its guardian.
    pub(super) fn timeout_limit(&self) -> Duration {
        let caches = matches!(self.connection.get(), Some((.., Mode::Cached)));
        let lease = self.lease.get().filter(|_| caches && !self.is_uncached.load(Ordering::SeqCst));
        let limit = (lease.map_or(Duration::ZERO, |lease| lease.rest()) * 4 / 5).min(TIMEOUT_MAX);
        if let Some(ledger) = self.ledger.get().filter(|_| !limit.is_zero()) {
            ledger.raise(Field::CacheExpiry, u64::try_from((self.env.monotonic() + limit).as_micros()).unwrap_or(0));
        }
        limit.saturating_sub(TICK_MAX)
    }

    /// A peer wants to deallocate an inode. The dentries in a directory pin it until its own dentry is invalidated.
    pub(crate) fn prune(self: &Arc<Self>, number: u64) {
        let Some(kernel) = self.kernel() else { return };
        let mut table = self.table.lock();
        let Some(location) = table.locations.forget(NodeId(number)) else {
            drop(table);
            return kernel.prune(vec![NodeId(number)]);
        };
        table.deleted.push_back(location);
        if table.deleted.len() == 1 {
            self.clock.spawn(Arc::clone(self).invalidate_deleted());
        }
    }

    /// One at a time, because each can block a thread on the inode lock of its parent.
    async fn invalidate_deleted(self: Arc<Self>) {
        let mut next = self.table.lock().deleted.front().cloned();
        while let Some(((parent, name), kernel)) = next.zip(self.kernel()) {
            kernel.invalidate_entries(parent, vec![name.into()]).await;
            let Table { deleted, locations, .. } = &mut *self.table.lock();
            deleted.pop_front();
            // A new directory under the name has replaced the dentry, and may be in use.
            while deleted.front().is_some_and(|location| locations.is_taken(location)) {
                deleted.pop_front();
            }
            next = deleted.front().cloned();
        }
    }

    /// Begins to give up an inode's glock, except for shared access if `keeps_shared`.
    pub(crate) fn demote(self: &Arc<Self>, number: u64, keeps_shared: bool) -> Demotion<'_> {
        let node = self.node_of(number);
        if !keeps_shared {
            self.table.lock().begin_demotion(node, self.now());
        }
        let mut pages = self.recall(node, ALL, keeps_shared);
        pages.passes_inode_lock = true;
        Demotion { cache: self, node, keeps_shared, pages }
    }

    /// Invalidates all attributes, and with them all dentries. For a node whose locks peers get before its lease ends.
    pub(crate) fn invalidate_all_attributes(&self) {
        let nodes = self.table.lock().with_timeout(self.now());
        self.kernel().inspect(|kernel| nodes.into_iter().for_each(|node| _ = kernel.invalidate_attributes(node)));
    }

    /// Leaves an invalidation to the requests through which a process reaches the inode, and to a task.
    fn defer_invalidation(self: &Arc<Self>, kernel: &dyn Kernel, node: NodeId) {
        let mut table = self.table.lock();
        let (has_task, parents) = (!table.missed.is_empty(), table.miss_invalidation(node, self.now()));
        drop(table);
        parents.into_iter().for_each(|parent| _ = kernel.invalidate_attributes(parent));
        let cache = Arc::clone(self);
        if !has_task {
            self.clock.spawn(async move {
                while !cache.table.lock().missed.is_empty() {
                    cache.clock.sleep(POLL).await;
                    cache.repeat_missed_invalidations();
                }
            });
        }
    }

    pub(super) fn repeat_missed_invalidations(&self) {
        let missed = self.table.lock().missed.clone();
        let is_done = |node: &NodeId| self.kernel().is_some_and(|kernel| kernel.invalidate_attributes(*node));
        missed.into_iter().filter(is_done).for_each(|node| _ = self.table.lock().missed.remove(&node));
    }

    /// The session has ended. Returns when the kernel answers nothing from its caches, so that the locks can go.
    pub(crate) async fn drain(self: &Arc<Self>) {
        drop(self.recall_pages().await);
        if self.kernel().is_some_and(Kernel::is_aborted_and_mounted) {
            self.invalidate_all_attributes();
        }
        let has_timeouts = || self.now() < self.table.lock().last_expiry + TICK_MAX;
        while has_timeouts() && self.kernel().is_some_and(Kernel::is_aborted_and_mounted) {
            self.clock.sleep(POLL).await;
        }
        // The kernel sends no FORGET now.
        self.table.lock().inodes.values_mut().for_each(|inode| inode.grant.expiry = None);
        self.table.lock().missed.clear();
    }

    /// Invalidates the old location of a directory that a peer has moved. If the requester holds that directory's inode
    /// lock, its lookup fails with ESTALE, and the kernel's retry waits for the invalidation.
    pub(super) async fn invalidate_location(&self, (parent, name): Location) {
        let Some(kernel) = self.kernel() else { return };
        let relocations = Arc::clone(&self.relocations);
        relocations.send_modify(|(count, began)| (*count, *began) = (*count + 1, self.now()));
        let invalidation = kernel.invalidate_entries(parent, vec![name.into()]);
        self.clock.spawn(async move {
            invalidation.await;
            relocations.send_modify(|(count, _)| *count -= 1);
        });
        self.await_relocations().await;
    }

    pub(super) async fn await_relocations(&self) {
        let (count, began) = *self.relocations.borrow();
        if count > 0 && self.now() < began + RELOCATION_STUCK {
            let mut relocations = self.relocations.subscribe();
            self.clock.timeout(RELOCATION_WAIT, async { relocations.wait_for(|it| it.0 == 0).await.is_ok() }).await;
        }
    }
}

/// A demotion of an inode's glock. No reply gets a timeout for the inode until this is dropped.
pub(crate) struct Demotion<'a> {
    cache: &'a Arc<KernelCache>,
    node: NodeId,
    keeps_shared: bool,
    pages: Recall,
}

impl Demotion<'_> {
    /// Invalidates attributes and pages while local operations still run, since the kernel may wait for one.
    pub(crate) async fn invalidate(&self) {
        let pages = async {
            if !mutant!(KeepPages) {
                self.pages.invalidate().await;
            }
        };
        tokio::join!(self.invalidate_attributes(), pages);
    }

    async fn invalidate_attributes(&self) {
        let (cache, node) = (self.cache, self.node);
        let Some(kernel) = cache.kernel() else { return };
        if self.keeps_shared || !cache.table.lock().is_known(node) || mutant!(KeepAttributes) {
            return;
        }
        cache.yield_to_barrier(node).await;
        // This fails while the reply that names the inode, or the FORGET that ends it, is in flight.
        while !kernel.invalidate_attributes(node) && !mutant!(InvalidateOnce) {
            let Some(expiry) = cache.table.lock().grant(node).and_then(|grant| grant.expiry) else { break };
            // A listing is applied after the lookups of its names, which can wait for the peer that wants this glock.
            if cache.now() >= expiry {
                cache.defer_invalidation(kernel, node);
                break;
            }
            cache.clock.sleep(POLL).await;
        }
        cache.table.lock().grant(node).into_iter().for_each(|grant| grant.expiry = None);
    }

    /// Called while no operation holds the glock. False: the kernel has cached pages again.
    pub(crate) fn complete(&self) -> bool {
        if !self.pages.is_complete() && !mutant!(KeepPages) {
            return false;
        }
        if cfg!(debug_assertions) && !self.keeps_shared && self.cache.kernel().is_some() {
            self.cache.table.lock().check_released(self.node);
        }
        let is_cached = self.cache.table.lock().complete_demotion(self.node, self.keeps_shared, self.cache.now());
        if let Some(kernel) = self.cache.kernel().filter(|_| is_cached) {
            kernel.invalidate_attributes(self.node);
        }
        true
    }
}

impl service::Recall for Demotion<'_> {
    fn taken_back(&mut self) -> Done<'_> {
        Box::pin(self.invalidate())
    }

    fn is_complete(&self) -> bool {
        self.complete()
    }
}

impl service::Recall for Recall {
    fn taken_back(&mut self) -> Done<'_> {
        if mutant!(IgnoreBlockedPages) {
            return Box::pin(async { _ = self.cache.clock.timeout(POLL, self.invalidate()).await });
        }
        Box::pin(self.invalidate())
    }

    fn is_complete(&self) -> bool {
        Self::is_complete(self)
    }
}

impl Drop for Demotion<'_> {
    fn drop(&mut self) {
        if !self.keeps_shared {
            self.cache.table.lock().end_demotion(self.node, self.cache.now());
        }
    }
}
