//! The kernel's caches, and what keeps them coherent with the other nodes.
//!
//! Invariants:
//! 1. The kernel caches an inode's attributes, dentries, listing and pages only while the node holds its glock.
//! 2. No timeout outlasts the lease. The kernel refreshes attributes before it uses a directory's dentries or reads a
//!    file's pages, so their timeout bounds all caches except mappings, which the daemon or its guardian invalidates.
//! 3. A demotion never waits for a kernel lock that a request may hold while it waits for a peer.
//!
//! | Concern | Module |
//! | --- | --- |
//! | The calls that handlers make | `replies`, `files` |
//! | Demotion, loss of the lease, end of the mount | `cache` |
//! | Attributes, dentries, listings | `metadata`, `barrier`, `locations`, `prune` |
//! | `i_size` and owner | `inodes`, `size`, `probe` |
//! | Pages | `pages`, `failed_writes` |
//! | Inodes from an earlier daemon | `adoption` |
//! | The guardian's input | `guard_table`, `guarded` |
//! | Differences between kernels | `kernels` |
//!
//! `docs/internals/coherence.md` describes the protocol.

mod adoption;
mod barrier;
mod cache;
mod failed_writes;
mod files;
mod guard_table;
pub(crate) mod guarded;
mod inodes;
mod kernels;
mod locations;
mod metadata;
mod mutant;
mod pages;
mod probe;
mod prune;
mod replies;
mod size;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use fs_core::fs::Fs;

use crate::kernel::{NodeId, Notifier};
use crate::system::mountinfo::FsId;
pub(crate) use adoption::until_expiry;
pub(crate) use cache::KernelCache;
use failed_writes::FailedWrites;
pub(crate) use guard_table::{GuardTable, InheritedTable};
pub(crate) use mutant::Mutant;
pub(crate) use pages::ALL;
pub(crate) use probe::execute as execute_probe;

/// Who else can change the volume, and so what the kernel may cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// No other node can. Nothing expires.
    Private,
    /// No other node can while this one has its lease. Nothing expires; the daemon invalidates on a lease loss.
    Single,
    /// As `Single`, but the node cannot write to the disk and only notices others. Timeouts are short.
    Unseen,
    /// Peers can. The kernel caches only mapped pages.
    Strict,
    /// Peers can. The kernel caches what the node's glocks cover.
    Cached,
}

impl Mode {
    pub(crate) const fn is_shared(self) -> bool {
        matches!(self, Self::Strict | Self::Cached)
    }
}

/// Decides what the kernel may cache of each reply.
pub(crate) struct Coherence {
    pub(crate) mode: Mode,
    fs: Arc<Fs>,
    /// Present if the node is a cluster member.
    cache: Option<Arc<KernelCache>>,
    kernel: OnceLock<Notifier>,
    failed_writes: FailedWrites,
    /// Numbers the open descriptions.
    opens: AtomicU64,
    has_warned_of_mappings: AtomicBool,
}

impl Coherence {
    pub(crate) fn new(fs: Arc<Fs>, mode: Mode, cache: Option<Arc<KernelCache>>) -> Self {
        Self {
            mode,
            fs,
            cache,
            kernel: OnceLock::new(),
            failed_writes: FailedWrites::default(),
            opens: AtomicU64::new(0),
            has_warned_of_mappings: AtomicBool::new(false),
        }
    }

    /// The cache, if peers can change the volume.
    fn shared(&self) -> Option<&KernelCache> {
        self.cache.as_deref().filter(|_| self.mode.is_shared())
    }

    /// Called before the first request.
    pub(crate) fn connect(&self, notifier: Notifier) {
        if let Some(cache) = &self.cache {
            cache.connect(notifier.clone(), self.fs.root().get());
            if self.mode != Mode::Strict
                && let Err(error) = cache.table.arm()
            {
                tracing::warn!(%error, "cannot tell peers on this host that this mount caches attributes");
            }
            if self.mode == Mode::Single {
                cache.metadata.lock().guard_while_known(NodeId::ROOT);
            }
        }
        self.kernel.set(notifier).ok();
    }

    pub(crate) fn mounted_as(&self, fs: FsId) {
        if let Some(cache) = &self.cache {
            cache.mounted_as(fs);
        }
    }

    /// A request has changed attributes in a way that the kernel does not expect.
    pub(crate) fn invalidate_attributes(&self, node: NodeId) {
        // This fails only if the kernel has evicted the inode.
        self.kernel.get().map(|kernel| kernel.invalidate_attributes(node));
    }

    /// Whether the running request comes from the daemon's own probe.
    pub(crate) fn serves_probe(&self) -> bool {
        self.shared().is_some_and(|cache| cache.inodes.serves_probe())
    }
}
