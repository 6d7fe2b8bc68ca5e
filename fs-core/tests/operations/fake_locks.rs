//! The one `LockService` of these tests. Each test supplies only the behaviour of its cluster.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::glock::service::{
    AcquireFuture, DemoteQueue, Done, JournalWriters, KernelCaches, LockService, Mode, Name, NoKernelCaches,
};
use futures_util::future::BoxFuture;

/// The methods of [`LockService`] in which the tests differ.
pub(crate) trait FakeLocks: Send + Sync + Sized + 'static {
    fn journal_writers(&self) -> Option<JournalWriters>;

    fn set_demote_queue(&self, _: Arc<DemoteQueue>) {}

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_>;

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>);

    /// Without a lease, each wait for one is interrupted.
    fn is_lease_valid(&self) -> bool {
        true
    }

    fn carries_payloads(&self) -> bool {
        false
    }

    fn take_payload(&self, _: Name) -> Option<Arc<[u8]>> {
        None
    }

    fn wait_for_send_backlog(&self) -> Done<'_> {
        Box::pin(std::future::ready(()))
    }

    fn service(self: &Arc<Self>) -> Arc<dyn LockService> {
        Arc::new(Service(Arc::clone(self)))
    }
}

struct Service<T>(Arc<T>);

impl<T: FakeLocks> LockService for Service<T> {
    fn journal_writers(&self) -> Option<JournalWriters> {
        self.0.journal_writers()
    }

    fn set_demote_queue(&self, queue: Arc<DemoteQueue>) {
        self.0.set_demote_queue(queue);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> AcquireFuture<'_> {
        self.0.acquire(name, mode, waits)
    }

    fn demote(&self, name: Name, keep: Mode, payload: Option<&[u8]>) {
        self.0.demote(name, keep, payload);
    }

    fn carries_payloads(&self) -> bool {
        self.0.carries_payloads()
    }

    fn take_payload(&self, name: Name) -> Option<Arc<[u8]>> {
        self.0.take_payload(name)
    }

    fn wait_for_send_backlog(&self) -> Done<'_> {
        self.0.wait_for_send_backlog()
    }

    fn is_held_by_live_peer(&self, _: Name) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(true))
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    fn is_lease_valid(&self) -> bool {
        self.0.is_lease_valid()
    }

    fn wait_for_lease(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { self.0.is_lease_valid().then_some(()).ok_or(FsError::Interrupted) })
    }

    fn kernel_caches(&self) -> &dyn KernelCaches {
        &NoKernelCaches
    }

    fn require_directory_quotas(&self, _: bool) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(std::future::ready(Ok(())))
    }
}
