//! The lock service of single-node mode. It grants every glock locally, so the kernel can cache everything without a
//! timeout. The glocks and the caches are valid only while the lease keeps other nodes off the volume.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::glock::service::{
    AcquireFuture, DemoteQueue, JournalWriters, KernelCaches, LocalLocks, LockService, Mode, Name, NoKernelCaches,
};
use futures_util::future::BoxFuture;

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
    fn journal_writers(&self) -> Option<JournalWriters> {
        LocalLocks.journal_writers()
    }

    fn set_demote_queue(&self, demote_queue: Arc<DemoteQueue>) {
        LocalLocks.set_demote_queue(demote_queue);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        LocalLocks.acquire(name, mode, waits)
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        LocalLocks.demote(name, keep, payload);
    }

    fn is_held_by_live_peer(&self, _: Name) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn is_lease_valid(&self) -> bool {
        self.0.is_open()
    }

    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move { self.0.wait_for_lease().await.map_err(|_| FsError::Withdrawn) })
    }

    fn kernel_caches(&self) -> &dyn KernelCaches {
        &NoKernelCaches
    }

    fn require_directory_quotas(&self, is_required: bool) -> BoxFuture<'_, Result<(), FsError>> {
        area_version::require_directory_quotas(self.1.as_deref(), is_required)
    }
}
