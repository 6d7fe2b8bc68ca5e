//! Serves decoded FUSE requests: each handler calls the filesystem and builds the reply.
//!
//! There is one file per group of requests. The handlers are independent of the transport.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fuse::{Errno, FuseNodeId};
use mounts::mountinfo::FsId;
use node::runtime::ClusterNode;

use crate::coherence::kernel::Kernel;
use crate::coherence::{CacheMode, Coherence};
use crate::file_locks::FileLocks;
use crate::frontend::FuseFrontend;

mod attrs;
mod data;
mod directory_quotas;
mod dirs;
mod entries;
mod ioctl;
mod quotas;
mod service;
mod space;
mod takeover;
mod xattrs;

pub use takeover::IsSuperseded;

/// All handlers of one mounted volume.
pub struct Handlers {
    fs: Arc<Fs>,
    pub coherence: Coherence,
    /// Set when the mount has appeared.
    mount: Arc<OnceLock<FsId>>,
    /// Whether a peer has failed or is stalled.
    is_degraded: Box<dyn Fn() -> bool + Send + Sync>,
    /// The cluster-wide flock(2) and fcntl(2) locks. `None` if the kernel handles them locally.
    file_locks: Option<Arc<FileLocks>>,
    allows_idmap: bool,
    /// BMAP is refused, so that the kernel does not learn where files are on the device.
    refuses_bmap: AtomicBool,
}

impl Handlers {
    /// Handlers for `fs`.
    #[must_use]
    pub fn new(fs: Arc<Fs>) -> Self {
        let mode = if fs.is_shared() { CacheMode::Strict } else { CacheMode::Private };
        Self::of_mount(fs, mode, None, true)
    }

    /// Handlers for a mount. `sharing` is present if the node is a cluster member.
    pub fn of_mount(
        fs: Arc<Fs>,
        mode: CacheMode,
        sharing: Option<(&ClusterNode, &FuseFrontend)>,
        allows_idmap: bool,
    ) -> Self {
        let with_peers = sharing.filter(|_| mode.is_shared());
        Self {
            coherence: Coherence::new(
                Arc::clone(&fs),
                mode,
                with_peers.map(|(_, frontend)| Arc::clone(&frontend.cache)),
            ),
            mount: Arc::default(),
            fs,
            is_degraded: with_peers.map_or_else(|| Box::new(|| false) as _, |(sharing, _)| sharing.is_degraded()),
            file_locks: with_peers.and_then(|(_, frontend)| frontend.locks()),
            allows_idmap,
            refuses_bmap: AtomicBool::new(mode.is_shared()),
        }
    }

    /// Leaves file locks to the kernel. A mount that `is_read_only` from its start then needs no OPEN.
    pub fn use_local_locks(&mut self, is_read_only: bool) {
        self.file_locks = None;
        if is_read_only {
            self.coherence.omit_opens();
        }
    }

    /// Called before the first request.
    pub fn connect(&self, kernel: Arc<dyn Kernel>) {
        if let Some(locks) = &self.file_locks {
            locks.connect(Arc::clone(&kernel), &self.fs);
        }
        self.coherence.connect(kernel);
    }

    /// Records the device number that the kernel has given the mount.
    pub fn set_fs_id(&self, fs: FsId) {
        self.mount.set(fs).ok();
    }

    /// Starts to use the connection's ledger. A `single` mount lists the kernel's inodes in it.
    pub fn record_in(&self, ledger: &Arc<crate::takeover::Ledger>) {
        self.coherence.record_in(ledger);
    }

    /// Refuses BMAP, and so swapon(2), which would write to the superblock's device directly.
    pub fn refuse_bmap(&self) {
        self.refuses_bmap.store(true, Ordering::Relaxed);
    }

    fn file_locks(&self) -> Result<&FileLocks, Errno> {
        self.file_locks.as_deref().ok_or(Errno::NOSYS)
    }

    fn inode(&self, node: FuseNodeId) -> Result<InodeNo, Errno> {
        if node == FuseNodeId::ROOT { Ok(self.fs.root()) } else { InodeNo::new(node.0).ok_or(Errno::STALE) }
    }
}
