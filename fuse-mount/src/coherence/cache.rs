//! Defines the caching modes of a mount, and `KernelCache`, the state that requests and glock demotions share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fs_core::glock::calls::CallChannel;
use fs_core::types::env::Env;
use fuse::{FuseNodeId, TICK_MAX};
use node::runtime::Gate;
use node::runtime::platform::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::dentries::Relocations;
use super::kernel::{Kernel, MountProbe};
use super::table::CacheTable;
use super::timeouts::{CacheTime, TIMEOUT_MAX};
use crate::takeover::{HeaderField, Ledger};

/// The interval of polls for something that the kernel does not signal.
pub(super) const POLL: Duration = Duration::from_millis(1);

/// Whether other nodes can change the volume, and so what the kernel may cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheMode {
    /// No other node can change it. Nothing expires.
    Private,
    /// No other node can change it while this node has its lease. Nothing expires; the daemon invalidates on a lease
    /// loss.
    Single,
    /// As `Single`, but the device is read-only, so this node cannot announce itself and only detects that another node
    /// has mounted the volume. Timeouts are short.
    Unseen,
    /// Peers can change it. The kernel caches only mapped pages.
    Strict,
    /// Peers can change it. The kernel caches what this node's glocks cover.
    Cached,
}

impl CacheMode {
    pub const fn is_shared(self) -> bool {
        matches!(self, Self::Strict | Self::Cached)
    }
}

/// Tracks everything that the kernel may have cached for one shared mount.
pub struct KernelCache {
    pub clock: Arc<dyn Clock>,
    /// Provides the monotonic time that the ledger uses, which all daemons of the mount share.
    pub(super) env: Arc<dyn Env>,
    /// The node's lease, which no cache timeout may outlast.
    pub lease: OnceLock<Arc<Gate>>,
    /// Carries calls to the other members.
    pub(super) channel: OnceLock<Weak<dyn CallChannel>>,
    /// The connection, the inode that the kernel knows as [`FuseNodeId::ROOT`], and the mode.
    connection: OnceLock<(Arc<dyn Kernel>, u64, CacheMode)>,
    pub(super) table: Mutex<CacheTable>,
    /// Signalled when the table changes in a way that a task may wait for.
    pub(super) changed: Notify,
    pub(super) probes: Mutex<Vec<Weak<MountProbe>>>,
    pub(super) has_warned_of_probes: AtomicBool,
    pub(super) ledger: OnceLock<Arc<Ledger>>,
    /// A daemon restart is waiting for the timeouts to expire, so replies get none.
    pub(super) is_uncached: AtomicBool,
    pub(super) is_handed_over: watch::Sender<bool>,
    pub(super) relocations: Relocations,
}

impl std::fmt::Debug for KernelCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelCache").finish_non_exhaustive()
    }
}

impl KernelCache {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            env: clock.env(),
            clock,
            lease: OnceLock::new(),
            channel: OnceLock::new(),
            connection: OnceLock::new(),
            table: Mutex::new(CacheTable::new()),
            changed: Notify::new(),
            probes: Mutex::default(),
            has_warned_of_probes: AtomicBool::new(false),
            ledger: OnceLock::new(),
            is_uncached: AtomicBool::new(false),
            is_handed_over: watch::Sender::new(false),
            relocations: Relocations::default(),
        }
    }

    /// Called before the first request.
    pub(super) fn connect(&self, kernel: Arc<dyn Kernel>, root: u64, mode: CacheMode) {
        self.connection.set((kernel, root, mode)).ok();
    }

    pub(super) fn kernel(&self) -> Option<&dyn Kernel> {
        self.connection.get().map(|(kernel, ..)| &**kernel)
    }

    pub(super) fn now(&self) -> CacheTime {
        CacheTime::from_micros(self.clock.now().0)
    }

    pub(crate) fn node_of(&self, number: u64) -> FuseNodeId {
        if self.connection.get().is_some_and(|(_, root, _)| *root == number) {
            FuseNodeId::ROOT
        } else {
            FuseNodeId(number)
        }
    }

    /// The longest timeout that a reply may get now. Four fifths of a lease is how long peers on the same host wait
    /// after a daemon has died without its guardian.
    pub(super) fn timeout_limit(&self) -> Duration {
        let caches = matches!(self.connection.get(), Some((.., CacheMode::Cached)));
        let lease = self.lease.get().filter(|_| caches && !self.is_uncached.load(Ordering::SeqCst));
        let limit = (lease.map_or(Duration::ZERO, |lease| lease.remaining()) * 4 / 5).min(TIMEOUT_MAX);
        if let Some(ledger) = self.ledger.get().filter(|_| !limit.is_zero()) {
            ledger.raise(
                HeaderField::CacheExpiry,
                u64::try_from((self.env.monotonic() + limit).as_micros()).unwrap_or(0),
            );
        }
        limit.saturating_sub(TICK_MAX)
    }
}
