//! Lets `tests/sim` run the daemons and the guardian of a shared mount over a model of the kernel. Not a stable
//! interface.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use cluster::epoch::Epoch;
use cluster::id::Tick;
use fs_core::fs::Fs;
use futures_util::future::BoxFuture;
pub use mutant::{enable as enable_mutants, is_enabled};
use node::runtime::platform::Clock;
use node::runtime::{ClusterNode, Gate};

use crate::server::attach::{start_tracking, watch_peers};
use crate::server::takeover::{inherit, reclaim};
use crate::server::volume::is_superseded;
pub use fuse::FuseProtocol;
use fuse_mount::coherence::CacheMode;
pub use fuse_mount::coherence::TIMEOUT_MAX;
pub use fuse_mount::coherence::kernel::*;
use fuse_mount::frontend::FuseFrontend;
use fuse_mount::handlers::Handlers;
pub use fuse_mount::programs::processes::{DeviceNumber, Mapped, ProcessInfo, ProcessTable};
pub use fuse_mount::takeover::stepped::{ReplySink, SimulatedLedger, Standby};
use fuse_mount::takeover::{self, Tracker, stepped};
use mounts::mountinfo::FsId;

pub mod guardian {
    pub use crate::guardian::machine::{Action, Backoff, Ending, Guardian, GuardianEvent};
}

pub mod lifecycle {
    pub use crate::server::lifecycle::{Action, DaemonEvent, Lifecycle};
}

pub type Session = stepped::SteppedSession<Handlers>;

const FS: FsId = FsId { major: 0, minor: 0 };

/// The kernel-facing state of one simulated daemon: its caches and file locks.
pub struct SimulatedFrontend(Arc<FuseFrontend>);

impl Drop for SimulatedFrontend {
    /// Breaks a reference cycle, which a real daemon ends by its exit.
    fn drop(&mut self) {
        let _locks = self.0.file_locks.lock().take();
    }
}

impl SimulatedFrontend {
    pub fn new(clock: Arc<dyn Clock>, processes: Arc<dyn ProcessTable>) -> Self {
        Self(Arc::new(FuseFrontend::with_platform(takeover::TrackerHost { clock, processes })))
    }

    /// Prepares the daemon to continue the connection of `state`, if an earlier daemon has served it.
    pub fn prepare_takeover(&self, state: &SimulatedLedger) {
        if let Some(durable) = state.0.durable() {
            self.for_node().on_durable(durable);
        }
    }

    pub fn for_node(&self) -> Arc<dyn node::runtime::Frontend> {
        Arc::<FuseFrontend>::clone(&self.0)
    }

    pub fn membership(&self) -> Option<(Arc<Gate>, Epoch)> {
        self.0.cache.lease.get().cloned().zip(self.0.epoch.lock().clone())
    }

    /// Connects a volume to a new kernel or, with `handover`, to that of an earlier daemon. The returned future starts
    /// the daemon's tasks, and must run before the first request.
    pub async fn attach(
        &self,
        fs: Arc<Fs>,
        node: &ClusterNode,
        state: &SimulatedLedger,
        kernel: impl Kernel + ReplySink + Clone + 'static,
        handover: Option<BoxFuture<'_, io::Result<()>>>,
    ) -> io::Result<(Session, BoxFuture<'static, ()>)> {
        let frontend = &self.0;
        let ledger = &state.0;
        let is_superseded = is_superseded(Arc::clone(&fs), Some(node.lost()));
        let mut handlers = Handlers::of_mount(Arc::clone(&fs), CacheMode::Cached, Some((node, frontend)), false);
        handlers.coherence.caches_read_write = is_enabled("CacheReadWrite");
        let handlers = Arc::new(handlers);
        let (tracker, inheritance) = if let Some(handover) = handover {
            let (tracker, inheritance) = inherit(ledger, &fs, frontend, &handlers, is_superseded, handover).await?;
            (tracker, Some(inheritance))
        } else {
            frontend.record_in(ledger);
            let service = handlers.tracked_service(ledger, is_superseded, Tick(0), HashSet::new());
            (Arc::new(Tracker::new(Arc::clone(ledger), service, frontend.platform.clone())), None)
        };
        if tracker.has_new_loss() {
            if is_enabled("ContinueOnLoss") { tracker.end_refusal() } else { tracker.enforce((FS.major, FS.minor)) }
        }
        handlers.connect(Arc::new(kernel.clone()));
        watch_peers(node, frontend, &tracker, FS);
        frontend.tracker.set(Arc::downgrade(&tracker)).ok();
        let session = Session::new(handlers, Arc::clone(&tracker), kernel.protocol(), Box::new(kernel))?;
        let locks = frontend.locks().ok_or(io::ErrorKind::Unsupported)?;
        Ok((session, Box::pin(async move { start_tracking(&fs, &tracker, &locks, inheritance.as_ref()).await })))
    }
}

/// Carries out [`lifecycle::Action::ReleaseLocks`].
pub fn release_locks(state: &SimulatedLedger) {
    reclaim::release_early(&state.0);
}
