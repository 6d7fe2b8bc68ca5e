//! Assembles a whole node from filesystem, glocks, membership and recovery, over the traits of [`platform`] and a
//! [`Frontend`].
//!
//! ```text
//!   Frontend ◀── invalidation ── ClusterLocks ◀── grants, blocking callbacks ── Member ──▶ Network, Fencer
//!                                   ▲                                             │ events
//!                                   │ lock requests                               ▼
//!                                  Fs ──▶ Gate ──▶ disk ◀─────── recovery ────── Core ◀──▶ NodeLifecycle
//! ```
//!
//! Invariants
//! * This module reads only the platform's clock, starts no thread and makes no random choice, so a simulation can
//!   repeat a run.
//! * Only the life cycle decides when the lease gate closes for good and when the node leaves.

mod admission;
mod area_version;
mod calls;
mod dispatch;
mod durable;
mod frontend;
mod gate;
mod glimpses;
mod isolation;
pub(crate) mod lifecycle;
mod locks;
mod lvb_watch;
pub mod member;
mod nodes;
pub mod platform;
mod recovery;
mod reports;
mod retry;
mod rotation;
mod services;
mod single_node;
mod times;
mod unflushed;
mod volume;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use block::device::BlockDevice;
use cluster::engine::io as membership;
use cluster::id::Tick;
use cluster::times::{DeadAfter, Lease};
use fs_core::fs::Fs;
use fs_core::glock::service::LockService;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

pub(crate) use admission::JoinError;
pub use calls::FRONTEND_CALL;
pub use durable::Durable;
pub use frontend::Frontend;
use frontend::NoFrontend;
pub use gate::Gate;
use lifecycle::{LifecycleEvent, NodeLifecycle, Phase, StopCause};
use locks::ClusterLocks;
pub use locks::writer;
use member::{Member, Settings};
pub use nodes::ClusterHandle;
use platform::{Clock, Platform};
use retry::RetryingDevice;
pub use single_node::SingleNodeLocks;
pub use times::{TimesChange, VolumeTimes};
pub use volume::unmount;

/// How long a leaving node waits for its peers to acknowledge. They evict it afterwards.
const LEAVE_MAX: Duration = Duration::from_secs(30);

/// The options with which a node joins.
#[derive(Default)]
pub struct Terms {
    /// Present for a mount, absent for a command.
    pub frontend: Option<Arc<dyn Frontend>>,
    /// The journals of failed nodes are left to the caller.
    pub skips_replay: bool,
    /// The nodes that the operator confirms to be powered off, by name or by slot and generation.
    pub dead: Vec<String>,
}

/// The parts of a node that handle the events of its member.
pub(crate) struct Core {
    this: Weak<Self>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The disk behind the lease gate.
    device: Arc<dyn BlockDevice>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) locks: Arc<ClusterLocks>,
    frontend: Arc<dyn Frontend>,
    durable: Arc<durable::DurableTracker>,
    services: services::Hooks,
    reports: reports::Reports,
    scans: recovery::Scans,
    /// Set once a shared filesystem is mounted.
    fs: OnceLock<Weak<Fs>>,
    is_single_node: bool,
    skips_replay: bool,
    confirmed_dead: Vec<String>,
    lifecycle: watch::Sender<NodeLifecycle>,
    /// See [`ClusterNode::lost`].
    lost: watch::Sender<bool>,
    /// See [`ClusterNode::replaceable`].
    replaceable: watch::Sender<bool>,
}

impl Core {
    pub(crate) fn phase(&self) -> Phase {
        self.lifecycle.borrow().phase().clone()
    }

    /// Whether an epoch has named this node as a member.
    pub(crate) fn is_admitted(&self) -> bool {
        self.lifecycle.borrow().node().is_some()
    }

    async fn until_phase(&self, is_reached: impl Fn(&Phase) -> bool) -> Phase {
        // The sender lives as long as `self`.
        self.lifecycle.subscribe().wait_for(|lifecycle| is_reached(lifecycle.phase())).await.ok();
        self.phase()
    }

    async fn until_left(&self) {
        self.until_phase(|phase| matches!(phase, Phase::Left { .. })).await;
    }
}

/// One running node of a volume's cluster, as a mount or a command uses it.
pub struct ClusterNode {
    pub(crate) member: Member,
    pub(crate) core: Arc<Core>,
}

impl ClusterNode {
    /// Begins to join the cluster of the volume on `device`. [`ClusterNode::admitted`] returns the outcome.
    #[must_use]
    pub fn start(device: Arc<dyn BlockDevice>, settings: Settings, platform: Platform, terms: Terms) -> Self {
        let clock = Arc::clone(&platform.clock);
        let gate = Arc::new(Gate::new(Arc::clone(&clock)));
        let frontend = terms.frontend.unwrap_or_else(|| Arc::new(NoFrontend));
        let durable = Arc::new(durable::DurableTracker::new(Arc::clone(&frontend)));
        // A new daemon and a mount at boot proceed even if the volume is frozen: programs wait for the former, and no
        // operator would repeat the latter.
        let mounts_frozen = frontend.durable().is_some() || platform.fencer.boot_wait().is_some();
        let core = Arc::new_cyclic(|this| Core {
            this: Weak::clone(this),
            device: Arc::new(RetryingDevice::new(device, Arc::clone(&gate), Arc::clone(&clock), Arc::clone(&durable))),
            locks: Arc::new(ClusterLocks::new(
                Arc::clone(&gate),
                Arc::clone(&frontend),
                Arc::clone(&clock),
                mounts_frozen,
            )),
            clock,
            gate,
            frontend,
            durable,
            services: services::Hooks::default(),
            reports: reports::Reports::default(),
            scans: recovery::Scans::default(),
            fs: OnceLock::new(),
            is_single_node: settings.is_single_node,
            skips_replay: terms.skips_replay,
            confirmed_dead: terms.dead,
            lifecycle: watch::Sender::default(),
            lost: watch::Sender::default(),
            replaceable: watch::Sender::default(),
        });
        Self { member: Member::start(settings, platform, Arc::<Core>::clone(&core)), core }
    }

    /// The volume's device, behind the lease gate.
    #[must_use]
    pub fn device(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.core.device)
    }

    /// The lock service of a shared filesystem.
    #[must_use]
    pub fn locks(&self) -> Arc<dyn LockService> {
        Arc::<ClusterLocks>::clone(&self.core.locks)
    }

    /// The lock service in single-node mode.
    #[must_use]
    pub fn single_node_locks(&self) -> SingleNodeLocks {
        let member = self.member.downgrade();
        let core = Arc::downgrade(&self.core);
        SingleNodeLocks(Arc::clone(&self.core.gate), Some(Arc::new(area_version::WeakClusterHandle { member, core })))
    }

    /// Returns a function that makes the daemon's heartbeat for its guardian. That calls `build` with the end of the
    /// lease, its length and `dead_after`. It locks the member, so it blocks if the node hangs.
    pub fn guardian_heartbeat<T: 'static>(
        &self,
        build: fn(Tick, Lease, DeadAfter) -> T,
    ) -> impl Fn() -> T + Send + Sync + 'static {
        let member = self.member.clone();
        let gate = Arc::clone(&self.core.gate);
        move || {
            let (lease, dead_after) =
                member.inspect(|node| (node.membership().epoch().lease, node.membership().dead_after()));
            build(gate.lease_end(), lease, dead_after)
        }
    }

    /// See [`Engine::is_degraded`](cluster::engine::Engine::is_degraded).
    pub fn is_degraded(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        let member = self.member.clone();
        Box::new(move || member.inspect(|node| node.membership().is_degraded()))
    }

    /// Returns a function that tells after which epoch no node has failed with the glock of an inode in exclusive mode.
    /// That is known for a file which has been locked here since this node last changed it.
    pub fn intact_since(&self) -> impl Fn(u64) -> BoxFuture<'static, Option<u64>> + Send + Sync + use<> {
        let member = self.member.downgrade();
        let locks = Arc::downgrade(&self.core.locks);
        move |inode| {
            let member = member.upgrade();
            let locks = locks.upgrade();
            Box::pin(async move { locks?.lvb_watch.intact_since(&member?, inode).await })
        }
    }

    /// Becomes true when the node has stopped and a new one should replace it, before any operation fails for that
    /// reason: after an eviction, the removal of the device, or a withdrawal that asks for a remount.
    #[must_use]
    pub fn lost(&self) -> watch::Receiver<bool> {
        self.core.lost.subscribe()
    }

    /// Becomes true after [`ClusterNode::lost`], once the frontend has invalidated its pages or has had a second to do
    /// so. A new node can then replace this one.
    #[must_use]
    pub fn replaceable(&self) -> watch::Receiver<bool> {
        self.core.replaceable.subscribe()
    }

    /// The handle for status and administration.
    #[must_use]
    pub fn cluster_handle(&self) -> ClusterHandle {
        ClusterHandle { member: self.member.clone(), core: Arc::clone(&self.core) }
    }

    /// Stops the node when `removed` is ready, because requests to a removed device never complete.
    pub(crate) fn stop_when_removed(&self, removed: impl Future<Output = ()> + Send + 'static) {
        let member = self.member.clone();
        let core = Arc::clone(&self.core);
        self.core.clock.spawn(async move {
            tokio::select! {
                biased;
                () = core.until_left() => {}
                () = removed => core.handle(&member, LifecycleEvent::Failed(StopCause::DeviceRemoved)),
            }
        });
    }

    /// Tells the peers that the node is about to leave, so that it loses a tie in a partition.
    pub fn begin_unmount(&self) {
        self.member.input(membership::Input::Unmounting);
    }

    /// Leaves the cluster, after the filesystem has ended. Unless its journal is `clean`, a peer recovers it.
    pub async fn leave(self, clean: bool) {
        self.depart(clean).await;
        self.member.fencer().finish(self.member.clone()).await;
    }

    async fn depart(&self, clean: bool) {
        self.core.handle(&self.member, LifecycleEvent::Leave { clean });
        // The process must not exit, or reuse the device, while a write is in flight.
        self.core.gate.drained(self.member.drain_time()).await;
        if self.core.clock.timeout(LEAVE_MAX, self.core.until_left()).await.is_none() {
            tracing::warn!("the other nodes did not acknowledge that this node is leaving; they will evict it");
        }
    }
}
