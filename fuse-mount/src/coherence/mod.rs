//! Keeps the kernel's caches coherent with the other nodes.
//!
//! Invariants:
//! 1. The kernel caches an inode's attributes, dentries, readdir results and pages only while this node holds its
//!    glock.
//! 2. The attributes of directories and open files expire within the lease. The kernel refreshes them before it uses a
//!    dentry or reads a page, so they bound all caches except mappings, which the daemon or its guardian invalidates.
//! 3. A glock demotion never waits for a kernel lock that a request may hold while it waits for a peer.
//!
//! `dentries`, `attributes` and `file` each define the state of their caches, and keep its fields private. `file` is
//! the state machine of a file's size and pages, which `size` and `pages` drive through `driver`. The `table` composes
//! those states, for the mount and for each inode, and `cache` holds it under one mutex. A folder adds its waits and
//! calls into the kernel to [`KernelCache`], and the entry points for handlers to [`Coherence`]. The other files span
//! the caches:
//!
//! | Concern | Module |
//! | --- | --- |
//! | Whether a reply may get a timeout, and its bounds | `glock_history`, `timeouts` |
//! | Requests that concern several caches | `replies`, `opens`, `handles`, `credentials` |
//! | Demotion, end of the mount | `demotion` |
//! | Calls on the daemon's own mount | `probes` |
//! | Inodes from an earlier daemon | `adoption` |
//! | A mount without peers | `unshared` |
//! | The kernel: its interface, a real one, differences between versions | `kernel`, `linux`, `policy` |
//!
//! In this module, a variable `node` is FUSE's ID of an inode, not a cluster node. The *requester* is the thread that
//! waits for the running request; its ID is 0 if the daemon cannot see it.
//!
//! `docs/internals/coherence.md` describes the protocol.

mod adoption;
mod attributes;
mod cache;
mod credentials;
mod demotion;
mod dentries;
mod driver;
mod eviction;
mod file;
mod glock_history;
mod handles;
pub mod kernel;
mod linux;
mod opens;
mod pages;
mod policy;
mod probes;
mod replies;
mod size;
mod table;
mod timeouts;
mod unshared;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use attributes::FailedWrites;
pub use cache::{CacheMode, KernelCache};
pub(crate) use file::CallKind;
pub(crate) use file::ranges::ALL;
use fs_core::fs::Fs;
use fuse::FuseNodeId;
use kernel::Kernel;
pub use linux::{InodeAddress, execute_probe, open_inode};
pub(crate) use linux::{Linux, Uptime};
use parking_lot::Mutex;
use policy::PagePolicy;
pub use timeouts::TIMEOUT_MAX;
use unshared::Unshared;

enum CachePolicy {
    Unshared(Unshared),
    Shared(Arc<KernelCache>),
}

/// Decides what the kernel may cache of each reply.
pub struct Coherence {
    pub mode: CacheMode,
    fs: Arc<Fs>,
    policy: CachePolicy,
    kernel: OnceLock<Arc<dyn Kernel>>,
    pages: OnceLock<PagePolicy>,
    failed_writes: FailedWrites,
    /// Numbers the open file descriptions.
    opens: AtomicU64,
    /// The causes of unmappable opens that the log has named.
    explained_causes: Mutex<BTreeSet<&'static str>>,
    pub omits_opens: bool,
    /// The mount has the option `rdwr=cached`.
    pub caches_read_write: bool,
    /// The mount has the option `direct_writes=parallel`.
    pub prefers_parallel_writes: bool,
}

impl Coherence {
    /// `cache` is present if this node is a cluster member.
    pub(crate) fn new(fs: Arc<Fs>, mode: CacheMode, cache: Option<Arc<KernelCache>>) -> Self {
        let unshared = || CachePolicy::Unshared(Unshared::new(mode));
        let policy = cache.filter(|_| mode.is_shared()).map_or_else(unshared, CachePolicy::Shared);
        Self {
            mode,
            fs,
            policy,
            kernel: OnceLock::new(),
            pages: OnceLock::new(),
            failed_writes: FailedWrites::default(),
            opens: AtomicU64::new(0),
            explained_causes: Mutex::default(),
            omits_opens: false,
            caches_read_write: false,
            prefers_parallel_writes: false,
        }
    }

    /// The cache, if peers can change the volume.
    const fn shared(&self) -> Option<&Arc<KernelCache>> {
        match &self.policy {
            CachePolicy::Shared(cache) => Some(cache),
            CachePolicy::Unshared(_) => None,
        }
    }

    fn page_policy(&self) -> PagePolicy {
        self.pages.get().copied().unwrap_or_default()
    }

    /// Called before the first request.
    pub(crate) fn connect(&self, kernel: Arc<dyn Kernel>) {
        self.fs.check_credentials(Box::new(credentials::RequesterCredentials(self.shared().cloned())));
        if let Some(cache) = self.shared() {
            cache.table.lock().dentries.set_records_max(self.fs.inode_budget().saturating_mul(3) / 2);
            self.fs.set_mappings(Box::new(pages::KernelMappings(Arc::clone(cache))));
            self.pages.set(PagePolicy::new(kernel.protocol(), self.mode, self.caches_read_write)).ok();
            cache.connect(Arc::clone(&kernel), self.fs.root().get(), self.mode);
        }
        self.kernel.set(kernel).ok();
    }

    /// Lets the kernel open files without sending OPEN, if it may cache them. Call this before any other method.
    pub(crate) fn omit_opens(&mut self) {
        self.omits_opens = self.mode == CacheMode::Cached;
        if let Some(cache) = self.shared() {
            cache.table.lock().omits_opens = self.omits_opens;
        }
    }

    /// Invalidates the attributes of `node`, after a request has changed them in a way that the kernel does not expect.
    pub(crate) fn invalidate_attributes(&self, node: FuseNodeId) {
        if let Some(kernel) = self.kernel.get() {
            kernel.invalidate_attributes(node);
        }
    }

    /// Whether descriptors with `O_DIRECT` write in parallel.
    pub(crate) fn has_parallel_writes(&self) -> bool {
        self.shared().is_some() && self.kernel.get().is_some_and(|kernel| kernel.protocol().has_parallel_writes())
    }
}
