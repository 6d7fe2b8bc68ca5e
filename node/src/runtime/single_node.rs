//! The lock service of single-node mode. It grants every glock locally, so the kernel can cache everything without a
//! timeout. The glocks and the caches are valid only while the lease keeps other nodes off the volume.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::glock::service::{AcquireFuture, DemoteQueue, JournalWriters, LocalLocks, LockService, Mode, Name};

use super::area_version::{self, WeakClusterHandle};
use super::gate::Gate;

/// Local glocks that are valid while the lease gate is open.
#[derive(Debug, Clone)]
pub struct SingleNodeLocks(pub(crate) Arc<Gate>, pub(super) Option<Arc<WeakClusterHandle>>);

impl SingleNodeLocks {
    /// For a read-only mount that is not a member.
    pub(crate) const fn for_non_member(gate: Arc<Gate>) -> Self {
        Self(gate, None)
    }

    /// Returns when the lease gate is closed, so that other nodes may be using the volume. The lock service's wait for
    /// a lease then tells whether that is temporary or permanent.
    pub async fn lapsed(&self) {
        self.0.closed().await;
    }
}

impl LockService for SingleNodeLocks {
    fn neighbours(&self) -> Option<JournalWriters> {
        LocalLocks.neighbours()
    }

    fn ask_by(&self, demote_queue: Arc<DemoteQueue>) {
        LocalLocks.ask_by(demote_queue);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        LocalLocks.acquire(name, mode, waits)
    }

    fn is_lease_valid(&self) -> bool {
        self.0.is_open()
    }

    fn wait_for_lease(&self) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        Box::pin(async move { self.0.wait_for_lease().await.map_err(|_| FsError::Withdrawn) })
    }

    fn require_directory_quotas(
        &self,
        is_required: bool,
    ) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        area_version::require_directory_quotas(self.1.as_deref(), is_required)
    }

    fn release(&self, name: Name, keep: Mode) {
        LocalLocks.release(name, keep);
    }

    // For callers that use the released names.
    fn is_in_force(&self) -> bool {
        self.is_lease_valid()
    }

    fn in_force(&self) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        self.wait_for_lease()
    }
}
