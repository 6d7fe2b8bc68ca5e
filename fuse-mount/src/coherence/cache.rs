//! The state of the kernel's caches that requests and demotions share, and the demotion itself.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fs_core::glock::service::{self, Done};
use node::linux::clock::now;
use node::runtime::Gate;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::guard_table::GuardTable;
use super::inodes::KernelInodes;
use super::locations::Location;
use super::metadata::{Metadata, TIMEOUT_MAX};
use super::mutant::Mutant;
use super::pages::{ALL, Pages, Recall};
use super::prune::Pruner;
use crate::kernel::{Field, Ledger, NodeId, Notifier, TICK_MAX};
use crate::system::connection;
use crate::system::mountinfo::FsId;

/// The interval of polls for something that the kernel does not signal.
const POLL: Duration = Duration::from_millis(1);
/// How long a lookup waits for the invalidation of a moved directory's old location.
const RELOCATION_WAIT: Duration = Duration::from_millis(100);
/// Lookups do not wait for such an invalidation once it has been blocked for this long.
const RELOCATION_STUCK: Duration = Duration::from_secs(1);

/// Everything that the kernel may have cached of one mount.
#[derive(Debug)]
pub(crate) struct KernelCache {
    /// The node's lease, which no cache timeout may outlast.
    pub(crate) lease: OnceLock<Arc<Gate>>,
    /// The connection, and the inode that the kernel knows as [`NodeId::ROOT`].
    kernel: OnceLock<(Notifier, u64)>,
    fs: OnceLock<FsId>,
    pub(super) metadata: Mutex<Metadata>,
    pub(super) inodes: KernelInodes,
    pub(crate) pages: Arc<Pages>,
    pub(crate) table: Arc<GuardTable>,
    pub(super) ledger: OnceLock<Arc<Ledger>>,
    /// A restart is waiting for the timeouts to expire.
    pub(super) is_uncached: AtomicBool,
    pruner: Arc<Pruner>,
    /// The number of old locations that are being invalidated, and when the last one began.
    relocations: Arc<watch::Sender<(usize, Option<Instant>)>>,
}

impl KernelCache {
    /// `note` is the name under which peers on this host look for the guard table.
    ///
    /// # Errors
    /// Those of memfd_create(2).
    pub(crate) fn new(note: &str) -> io::Result<Self> {
        let table = Arc::new(GuardTable::new(note)?);
        Ok(Self {
            lease: OnceLock::new(),
            kernel: OnceLock::new(),
            fs: OnceLock::new(),
            metadata: Mutex::new(Metadata::new(Arc::clone(&table), Instant::now())),
            inodes: KernelInodes::default(),
            pages: Arc::new(Pages::default()),
            table,
            ledger: OnceLock::new(),
            is_uncached: AtomicBool::new(false),
            pruner: Arc::default(),
            relocations: Arc::default(),
        })
    }

    /// Called before the first request.
    pub(super) fn connect(&self, notifier: Notifier, root: u64) {
        self.pages.connect(notifier.clone());
        self.inodes.connect(notifier.clone());
        self.kernel.set((notifier, root)).ok();
    }

    pub(super) fn mounted_as(&self, fs: FsId) {
        self.fs.set(fs).ok();
        self.pruner.mounted_as(fs);
        self.inodes.mounted_as(fs);
    }

    pub(super) fn notifier(&self) -> Option<&Notifier> {
        self.kernel.get().map(|(notifier, _)| notifier)
    }

    pub(super) fn node_of(&self, number: u64) -> NodeId {
        if self.kernel.get().is_some_and(|(_, root)| *root == number) { NodeId::ROOT } else { NodeId(number) }
    }

    /// The longest timeout that a reply may get now. Four fifths of a lease is how long peers on the same host wait
    /// after a daemon has died without its guardian.
    pub(super) fn timeout_limit(&self) -> Duration {
        let lease = self.lease.get().filter(|_| !self.is_uncached.load(Ordering::SeqCst));
        let limit = (lease.map_or(Duration::ZERO, |lease| lease.rest()) * 4 / 5).min(TIMEOUT_MAX);
        if let Some(ledger) = self.ledger.get().filter(|_| !limit.is_zero()) {
            ledger.raise(Field::CacheExpiry, now().0 + u64::try_from(limit.as_micros()).unwrap_or(0));
        }
        limit.saturating_sub(TICK_MAX)
    }

    /// A peer wants to deallocate an inode.
    pub(crate) fn prune(&self, number: u64) {
        if let Some(notifier) = self.notifier() {
            self.pruner.prune(notifier.clone(), number);
        }
    }

    /// Begins to give up an inode's glock, except for shared access if `keeps_shared`.
    pub(crate) fn demote(&self, number: u64, keeps_shared: bool) -> Demotion<'_> {
        let node = self.node_of(number);
        if !keeps_shared {
            self.metadata.lock().begin_demotion(node, Instant::now());
        }
        Demotion { cache: self, node, keeps_shared, pages: self.pages.recall(number, ALL, keeps_shared) }
    }

    /// Invalidates all attributes, and with them all dentries. For a node whose locks peers get before its lease ends.
    pub(crate) fn invalidate_all_attributes(&self) {
        let nodes = self.metadata.lock().with_timeout(Instant::now());
        if let Some(notifier) = self.notifier() {
            nodes.into_iter().for_each(|node| _ = notifier.invalidate_attributes(node));
        }
    }

    /// Whether a process may still use the mount, and get cached attributes, although the connection has ended.
    fn is_serving_after_abort(&self) -> bool {
        self.notifier().is_some_and(Notifier::is_over)
            && Instant::now() < self.metadata.lock().last_expiry + TICK_MAX
            && self.fs.get().is_some_and(|fs| connection::is_alive(*fs) != Some(false))
    }

    /// The session has ended. Returns when the kernel answers nothing from its caches, so that the locks can go.
    pub(crate) async fn drain(&self) {
        drop(self.pages.invalidate_open_files().await);
        while self.is_serving_after_abort() {
            tokio::time::sleep(POLL).await;
        }
        self.metadata.lock().forget_timeouts();
    }

    /// Invalidates the old location of a directory that a peer has moved. If the requester holds that directory's inode
    /// lock, its lookup fails with ESTALE, and the kernel's retry waits for the invalidation.
    pub(super) async fn invalidate_location(&self, (parent, name): Location) {
        let Some(notifier) = self.notifier().cloned() else { return };
        let relocations = Arc::clone(&self.relocations);
        relocations.send_modify(|(count, began)| (*count, *began) = (*count + 1, Some(Instant::now())));
        tokio::task::spawn_blocking(move || {
            if let Err(error) = notifier.invalidate_entry(parent, &name) {
                tracing::debug!(%error, "cannot invalidate the old dentry of a moved directory");
            }
            relocations.send_modify(|(count, _)| *count -= 1);
        });
        self.await_relocations().await;
    }

    pub(super) async fn await_relocations(&self) {
        let (count, began) = *self.relocations.borrow();
        if count > 0 && began.is_some_and(|began| began.elapsed() < RELOCATION_STUCK) {
            let mut relocations = self.relocations.subscribe();
            tokio::time::timeout(RELOCATION_WAIT, relocations.wait_for(|(count, _)| *count == 0)).await.ok();
        }
    }
}

/// A demotion of an inode's glock. No reply gets a timeout for the inode until this is dropped.
pub(crate) struct Demotion<'a> {
    cache: &'a KernelCache,
    node: NodeId,
    keeps_shared: bool,
    pages: Recall,
}

impl Demotion<'_> {
    /// Invalidates attributes and pages while local operations still run, since the kernel may wait for one.
    pub(crate) async fn invalidate(&self) {
        let pages = async {
            if !Mutant::KeepPages.is_enabled() {
                self.pages.invalidate().await;
            }
        };
        tokio::join!(self.invalidate_attributes(), pages);
    }

    async fn invalidate_attributes(&self) {
        let (cache, node) = (self.cache, self.node);
        let Some(kernel) = cache.notifier() else { return };
        if self.keeps_shared || !cache.metadata.lock().is_known(node) || Mutant::KeepAttributes.is_enabled() {
            return;
        }
        cache.inodes.yield_to_barrier(node).await;
        // This fails while the reply that names the inode, or the FORGET that ends it, is in flight.
        while kernel.invalidate_attributes(node).is_err() && cache.metadata.lock().has_timeout(node, Instant::now()) {
            tokio::time::sleep(POLL).await;
        }
        cache.metadata.lock().invalidated(node);
    }

    /// Called while no operation holds the glock. False: the kernel has cached pages again.
    pub(crate) fn complete(&self) -> bool {
        if !self.pages.is_complete() && !Mutant::KeepPages.is_enabled() {
            return false;
        }
        let is_cached = self.cache.metadata.lock().complete_demotion(self.node, self.keeps_shared, Instant::now());
        if let Some(kernel) = self.cache.notifier().filter(|_| is_cached) {
            kernel.invalidate_attributes(self.node).ok();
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
        Box::pin(self.invalidate())
    }

    fn is_complete(&self) -> bool {
        Self::is_complete(self)
    }
}

impl Drop for Demotion<'_> {
    fn drop(&mut self) {
        if !self.keeps_shared {
            self.cache.metadata.lock().end_demotion(self.node, Instant::now());
        }
    }
}
