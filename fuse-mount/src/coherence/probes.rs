//! Runs *probes*: system calls on the daemon's own mount that show which attributes the kernel has cached, or force a
//! lookup.
//!
//! A READ or WRITE runs probes while it has pages locked, and so in the place of its file in the lock order. A probe
//! therefore waits for no glock but that of its own inode, and one with `Action::Nothing` for no lock at all.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fs_core::glock::interrupt;
use fuse::{Errno, FuseNodeId, Requester};
use parking_lot::Mutex;

use super::cache::KernelCache;
use super::kernel::{Action, AttributeSnapshot, ForcedLookup, MountProbe, ProbeError};

pub(super) const WARN_AFTER: Duration = Duration::from_secs(10);

impl KernelCache {
    /// The probe that has sent the running request.
    pub(super) fn running_probe(&self, requester: &Requester) -> Option<Arc<MountProbe>> {
        let is_requester = |probe: &Arc<MountProbe>| probe.thread.load(Ordering::SeqCst) == requester.thread;
        self.probes.lock().iter().filter_map(Weak::upgrade).find(is_requester).filter(|_| requester.thread != 0)
    }

    pub(super) fn serves_probe(&self, requester: &Requester) -> bool {
        self.running_probe(requester).is_some()
    }

    /// Whether the running request is the permission check of the root with which a probe of another inode begins.
    /// A peer may hold the root's glock while it waits for that inode, so the reply must not need it.
    pub(super) fn serves_probe_of_other(&self, requester: &Requester, node: FuseNodeId) -> bool {
        node == FuseNodeId::ROOT
            && self.running_probe(requester).is_some_and(|probe| probe.node != node)
            && !mutant!(ProbeLocksRoot)
    }

    /// Runs a probe. Returns the attributes that the kernel holds, and those that the daemon has replied to the probe's
    /// own request. `None`: the daemon cannot reach the inode, and the running request proceeds without its coherence
    /// guarantee.
    pub(super) async fn probe(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        action: Action,
    ) -> Result<Option<(AttributeSnapshot, Option<AttributeSnapshot>)>, Errno> {
        let Some(probe) = self.new_probe(requester, node, action, None) else { return Ok(None) };
        self.run_probe(probe).await
    }

    pub(super) fn new_probe(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        action: Action,
        lookup: Option<ForcedLookup>,
    ) -> Option<Arc<MountProbe>> {
        let (ino, generation) = self.with_attributes(node, |cached| cached.identity())?;
        let probe = Arc::new(MountProbe {
            node,
            ino,
            generation,
            requester: requester.thread,
            action,
            thread: AtomicU32::new(0),
            reported: Mutex::new(None),
            applied: Mutex::new(None),
            lookup,
        });
        self.probes.lock().retain(|probe| probe.strong_count() > 0);
        self.probes.lock().push(Arc::downgrade(&probe));
        Some(probe)
    }

    pub(super) async fn run_probe(
        &self,
        probe: Arc<MountProbe>,
    ) -> Result<Option<(AttributeSnapshot, Option<AttributeSnapshot>)>, Errno> {
        let Some(kernel) = self.kernel() else { return Ok(None) };
        let found = self.while_serving(kernel.probe(Arc::clone(&probe))).await.ok_or(Errno::IO)?;
        self.with_attributes(probe.node, |cached| {
            cached.is_unreachable = matches!(found, Err(ProbeError::Unreachable(_)))
        });
        match found {
            Ok(found) => Ok(Some((found, *probe.reported.lock()))),
            Err(ProbeError::Request(errno)) => Err(errno),
            Err(ProbeError::Unreachable(error)) => {
                // The kernel may have evicted a file that no request uses.
                let is_in_use = probe.requester != 0 || self.is_open(probe.node);
                if is_in_use && !self.has_warned_of_probes.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        inode = probe.ino,
                        %error,
                        "cannot open a file through this mount; programs may read zeroes beside a peer's truncation or \
                         append. Keep the mount point visible to the daemon, and give the daemon CAP_DAC_READ_SEARCH"
                    );
                }
                Ok(None)
            }
        }
    }
}

pub(super) async fn unless_killed<T>(work: impl Future<Output = Result<T, Errno>>) -> Result<T, Errno> {
    tokio::select! {
        biased;
        done = work => done,
        () = interrupt::wait_for_interrupt() => Err(Errno::INTR),
    }
}
