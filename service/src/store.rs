//! Reads and replaces the catalog on the volume.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::catalog::{Catalog, Key};
use crate::definition::Invalid;
use crate::event::Event;
use crate::locks::{Beacon, ExclusiveLock, Locks};
use crate::node::Node;

/// A node that takes longer to reply is reported as unresponsive.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest wait for the catalog or its lock.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(45);

/// Why the definitions are unavailable.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The volume failed or did not respond.
    #[error("{0}")]
    Unreadable(String),
    /// The stored bytes are unusable.
    #[error(
        "the service definitions on the volume are invalid: {0}. To replace them, run: lunfs service apply --prune \
         --force MOUNTPOINT FILE"
    )]
    Invalid(#[from] Invalid),
}

/// The catalog of this node's volume. Errors are messages for the operator.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) locks: Arc<Locks>,
}

impl Store {
    /// Reads the catalog. The future must be driven to its end. The services of a catalog from another volume are
    /// disabled.
    pub(crate) async fn load(&self) -> Result<Catalog, LoadError> {
        let stored = self.node.load().await.map_err(LoadError::Unreadable)?;
        let mut catalog = stored.as_deref().map(Catalog::decode).transpose()?.unwrap_or_default();
        if self.is_foreign(&catalog) {
            for service in &mut catalog.services {
                service.enabled = false;
            }
            catalog.unmanaged.clear();
        }
        Ok(catalog)
    }

    pub(crate) fn is_foreign(&self, catalog: &Catalog) -> bool {
        catalog.volume.as_ref().zip(self.node.volume_id()).is_some_and(|(stored, own)| *stored != own)
    }

    /// Locks the catalog, which excludes other changes until the result is dropped.
    pub(crate) async fn lock(&self) -> Result<ExclusiveLock, String> {
        let lock = self.locks.request_catalog_lock();
        if timeout(LOCK_TIMEOUT, lock.granted()).await != Ok(true) {
            return Err("cannot lock the service definitions; nothing was changed. See 'lunfs status'".to_owned());
        }
        Ok(lock)
    }

    /// Stores `catalog`, records `events`, releases the lock, and notifies all nodes.
    pub(crate) async fn commit(
        &self,
        mut catalog: Catalog,
        events: &[Event],
        lock: ExclusiveLock,
    ) -> Result<(), String> {
        catalog.volume = self.node.volume_id();
        self.node.store(catalog.encode().map_err(|error| error.to_string())?).await?;
        for event in events.iter() {
            self.node.record(event);
        }
        drop(lock);
        self.locks.notify_catalog_changed();
        let peers = self.node.view().into_iter().flat_map(|view| view.peers);
        join_all(peers.map(|peer| timeout(REPLY_TIMEOUT, self.locks.glimpse(peer.id, Beacon::CatalogChanged)))).await;
        Ok(())
    }

    /// Whether the lock of each of these services has been free within `limit`. A node reads the catalog after it has
    /// got a lock, so no instance that predates the current catalog can exist or start from then on.
    pub(crate) async fn have_stopped(&self, names: impl Iterator<Item = &String>, limit: Duration) -> bool {
        let locks = names.map(|name| self.locks.request_service_lock(Key::of(name)));
        let granted = join_all(locks.map(async |lock| lock.granted().await));
        timeout(limit, granted).await.is_ok_and(|granted| !granted.contains(&false))
    }

    /// Waits briefly for the services of the handover to stop, and ends it if they have. Returns whether it has ended.
    /// Any node may do this, so a handover does not depend on the node that began it.
    pub(crate) async fn end_handover(&self) -> Result<bool, String> {
        let catalog = self.load().await.map_err(|error| error.to_string())?;
        if catalog.handover.is_empty() {
            return Ok(true);
        }
        if !self.have_stopped(catalog.handover.iter(), REPLY_TIMEOUT).await {
            return Ok(false);
        }
        let lock = self.lock().await?;
        let mut current = self.load().await.map_err(|error| error.to_string())?;
        if current.revision != catalog.revision {
            return Ok(current.handover.is_empty());
        }
        current.revision = current.revision.wrapping_add(1);
        self.commit(current.without_handover().map_err(|error| error.to_string())?, &[], lock).await.map(|()| true)
    }
}
