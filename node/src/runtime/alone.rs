//! What a node relies on that has the volume for itself: it gets every lock, and its kernel believes everything for ever. Both count only as
//! long as nobody else can have the volume.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::glock::service::{Answer, Demands, LocalLocks, LockService, Mode, Name, Neighbours};

use super::gate::Gate;

/// That this node has the volume for itself.
#[derive(Debug, Clone)]
pub struct Alone(pub(crate) Arc<Gate>);

impl Alone {
    /// Returns when others may have the volume, for now or for good. [`LockService::in_force`] tells which.
    pub async fn lapsed(&self) {
        self.0.closed().await;
    }
}

impl LockService for Alone {
    fn neighbours(&self) -> Option<Neighbours> {
        LocalLocks.neighbours()
    }

    fn ask_by(&self, demands: Arc<Demands>) {
        LocalLocks.ask_by(demands);
    }

    fn acquire(&self, name: Name, mode: Mode, waits: bool) -> Answer<'_> {
        LocalLocks.acquire(name, mode, waits)
    }

    fn is_in_force(&self) -> bool {
        self.0.is_open()
    }

    fn in_force(&self) -> Pin<Box<dyn Future<Output = Result<(), FsError>> + Send + '_>> {
        Box::pin(async move { self.0.in_force().await.map_err(|_| FsError::Withdrawn) })
    }

    fn release(&self, name: Name, keep: Mode) {
        LocalLocks.release(name, keep);
    }
}
