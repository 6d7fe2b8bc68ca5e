//! The kernel's caches and file locks, as the node reaches them.

mod file_locks;
mod grace;
mod lock_releases;
mod node_locks;
mod witness;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use cluster::epoch::Epoch;
use cluster::id::NodeId;
use fs_core::glock::service::{Done, Recall};
use node::runtime::member::Member;
use node::runtime::{Gate, Host};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::coherence::{ALL, KernelCache};
use crate::error::MountError;
pub(crate) use file_locks::{FileLocks, HeldLock};
pub(crate) use grace::Protection;
pub(crate) use witness::{Census, Witness};

/// The kernel's side of one mount.
pub(crate) struct KernelHost {
    runtime: Handle,
    pub(crate) cache: Arc<KernelCache>,
    /// Set when the node has joined.
    pub(crate) file_locks: OnceLock<Arc<FileLocks>>,
    /// Called before this node is granted a lock of a peer that has failed. Must not block.
    pub(crate) on_peer_failed: OnceLock<Box<dyn Fn() + Send + Sync>>,
    epoch: Mutex<Option<Epoch>>,
}

impl KernelHost {
    pub(crate) fn new(runtime: Handle) -> Result<Self, MountError> {
        let cache = KernelCache::new(&node::linux::under_way::name(std::process::id()));
        let cache = Arc::new(cache.map_err(MountError::system("setting up the record of cached inodes"))?);
        Ok(Self {
            runtime,
            cache,
            file_locks: OnceLock::new(),
            on_peer_failed: OnceLock::new(),
            epoch: Mutex::default(),
        })
    }
}

impl Host for KernelHost {
    fn on_joined(&self, member: &Member, lease: &Arc<Gate>) {
        self.cache.lease.set(Arc::clone(lease)).ok();
        self.file_locks.set(Arc::new(FileLocks::new(member.clone(), Arc::clone(lease)))).ok();
    }

    fn on_epoch(&self, epoch: &Epoch, predecessor: Option<NodeId>) {
        let Some(before) = self.epoch.lock().replace(epoch.clone()) else { return };
        // An epoch that this node has missed may have evicted a node that was leaving.
        let is_next = before.number.checked_add(1) == Some(epoch.number);
        let has_left =
            |node: NodeId| is_next && before.leaving.contains(node.slot) && epoch.victim(node.slot).is_none();
        let has_failed = |node: &NodeId| !epoch.has(*node) && !has_left(*node) && Some(*node) != predecessor;
        if before.members.iter().any(has_failed) {
            self.on_peer_failed.get().inspect(|notify| notify());
        }
    }

    fn cache_pages(&self, inode: u64, range_bytes: Range<u64>) {
        self.cache.pages.cache(inode, range_bytes);
    }

    fn has_cached_pages(&self, inode: u64) -> bool {
        self.cache.pages.has_cached(inode, &ALL)
    }

    fn prune(&self, inode: u64) {
        self.cache.prune(inode);
    }

    fn demote(&self, inode: u64, keeps_shared: bool) -> Box<dyn Recall + '_> {
        Box::new(self.cache.demote(inode, keeps_shared))
    }

    fn freeze(&self) -> Done<'_> {
        Box::pin(self.cache.pages.freeze())
    }

    fn thaw(&self) {
        self.cache.pages.thaw();
    }

    fn invalidate_all_attributes(&self) {
        self.cache.invalidate_all_attributes();
    }

    fn invalidate_open_files(&self) -> Vec<Box<dyn Recall>> {
        self.cache.pages.recall_open_files().into_iter().map(|recall| Box::new(recall) as _).collect()
    }

    fn drain(&self) -> Done<'_> {
        Box::pin(self.cache.drain())
    }

    fn on_lock_event(&self, event: &dlm::Output) -> bool {
        self.file_locks.get().is_some_and(|locks| locks.witness.on_event(event) || locks.hear(event, &self.runtime))
    }

    fn file_locks(&self) -> Vec<node::status::FileLock> {
        self.file_locks.get().map_or(Vec::new(), |locks| locks.list())
    }

    fn release_file_locks(&self) {
        self.file_locks.get().inspect(|locks| locks.witness.close()).inspect(|locks| locks.give_all_back());
    }

    fn end_file_locks(&self) {
        self.file_locks.get().inspect(|locks| locks.witness.close()).inspect(|locks| locks.end());
    }
}
