//! Requests the cluster locks of services, and exchanges status messages with peers through glimpses.
//!
//! Besides one ownership lock per service and one lock for catalog changes, each node that runs services holds three
//! *beacons* exclusively. A glimpse of a beacon is a message to its holder, which replies with its status. Unlike a
//! lock request, a glimpse never waits for a failed third node. Other nodes only route these messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dlm::{Class, GlimpseId, Input, LockId, Mode, NodeId, Output, RequestFlags, ResourceName};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::catalog::Key;
use crate::node::LockManager;
use crate::status::Status;

const OWNERSHIP: Class = Class(32);
const CATALOG: Class = Class(33);
const BEACON: Class = Class(34);

/// The meaning of a glimpse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Beacon {
    /// Only asks for the status.
    Status,
    /// The status of the sender has changed.
    PeerChanged,
    /// The catalog has changed.
    CatalogChanged,
}

impl Beacon {
    pub(crate) const ALL: [Self; 3] = [Self::Status, Self::PeerChanged, Self::CatalogChanged];

    fn of(self, node: NodeId) -> ResourceName {
        beacon_name(self as u8, node)
    }
}

pub(crate) fn beacon_name(kind: u8, node: NodeId) -> ResourceName {
    let number = u64::from(kind) << 48 | u64::from(node.slot) << 32 | u64::from(node.generation);
    ResourceName { class: BEACON, number, generation: 0 }
}

/// Computes the reply to a node's glimpse, which is sent instead of the status. It must not block or use [`Locks`].
pub(crate) type Responder = Arc<dyn Fn(NodeId) -> Option<Vec<u8>> + Send + Sync>;

/// The notifications received since the last call of [`Locks::take_notices`].
#[derive(Debug, Default)]
pub(crate) struct Notices {
    pub(crate) changed_peers: BTreeSet<NodeId>,
    pub(crate) catalog_changed: bool,
}

struct Request {
    /// `Some(true)`: granted. `Some(false)`: refused. Without a receiver, the `ExclusiveLock` was dropped before the
    /// reply.
    reply: watch::Sender<Option<bool>>,
    beacon: Option<Beacon>,
    responder: Option<Responder>,
}

#[derive(Default)]
struct Table {
    requests: BTreeMap<LockId, Request>,
    glimpses: BTreeMap<GlimpseId, oneshot::Sender<Option<Arc<[u8]>>>>,
    published: Option<Status>,
    notices: Notices,
}

/// The service locks of this node.
pub struct Locks {
    manager: Box<dyn LockManager>,
    table: Mutex<Table>,
    changed: Notify,
}

/// An exclusive lock, requested or granted. Dropping it cancels the request or unlocks.
pub(crate) struct ExclusiveLock {
    locks: Arc<Locks>,
    lock: LockId,
    /// `None` only while it is being dropped.
    reply: Option<watch::Receiver<Option<bool>>>,
}

impl Locks {
    /// Starts without any lock.
    #[must_use]
    pub fn new(manager: Box<dyn LockManager>) -> Arc<Self> {
        Arc::new(Self { manager, table: Mutex::default(), changed: Notify::new() })
    }

    /// Handles an event of the lock manager, and returns whether it concerned a service lock.
    pub fn on_event(&self, event: &Output) -> bool {
        let mut table = self.table.lock();
        let input = match event {
            Output::Granted { lock, .. } | Output::Refused { lock, .. } => {
                let Some(request) = table.requests.get(lock) else { return false };
                let is_granted = matches!(event, Output::Granted { .. });
                let is_abandoned = request.reply.send(Some(is_granted)).is_err();
                if is_abandoned || !is_granted {
                    table.requests.remove(lock);
                }
                (is_abandoned && is_granted).then_some(Input::Unlock { lock: *lock, value: None, payload: None })
            }
            Output::GlimpseCallback { requester, glimpse, lock } => {
                let Some(request) = table.requests.get(lock) else { return false };
                if let Some(responder) = request.responder.clone() {
                    drop(table);
                    let value = responder(*requester);
                    self.manager.submit(Input::GlimpseCallback { requester: *requester, glimpse: *glimpse, value });
                    return true;
                }
                match request.beacon {
                    Some(Beacon::PeerChanged) => _ = table.notices.changed_peers.insert(*requester),
                    Some(Beacon::CatalogChanged) => table.notices.catalog_changed = true,
                    Some(Beacon::Status) | None => {}
                }
                let value = table.published.as_ref().map(Status::encode);
                Some(Input::GlimpseCallback { requester: *requester, glimpse: *glimpse, value })
            }
            Output::Glimpsed { glimpse, value } => {
                let Some(reply) = table.glimpses.remove(glimpse) else { return false };
                reply.send(value.clone()).ok();
                return true;
            }
            _ => return false,
        };
        drop(table);
        if let Some(input) = input {
            self.manager.submit(input);
        }
        self.wake();
        true
    }

    /// Makes the service manager reevaluate the state of the cluster. Call it for each new epoch.
    pub fn wake(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(crate) fn take_notices(&self) -> Notices {
        std::mem::take(&mut self.table.lock().notices)
    }

    /// Notifies this node's own manager of a catalog change.
    pub(crate) fn notify_catalog_changed(&self) {
        self.table.lock().notices.catalog_changed = true;
        self.wake();
    }

    /// Sets the reply to glimpses, and returns whether it has changed.
    pub(crate) fn publish(&self, status: Status) -> bool {
        self.table.lock().published.replace(status.clone()) != Some(status)
    }

    pub(crate) fn published(&self) -> Option<Status> {
        self.table.lock().published.clone()
    }

    /// Sends a glimpse at once. It yields `None` if the peer runs no services or its lock is being recovered, and stays
    /// pending while the peer hangs.
    pub(crate) fn glimpse(&self, peer: NodeId, beacon: Beacon) -> impl Future<Output = Option<Status>> + use<> {
        let reply = self.glimpse_resource(beacon.of(peer));
        async move { Status::decode(&reply.await?) }
    }

    /// As `glimpse`, for any resource and with the reply as bytes.
    pub(crate) fn glimpse_resource(&self, name: ResourceName) -> impl Future<Output = Option<Arc<[u8]>>> + use<> {
        let (sender, reply) = oneshot::channel();
        let mut glimpse = GlimpseId(0);
        let submitted = self.manager.submit_new(Box::new(|id| {
            glimpse = GlimpseId(id);
            self.table.lock().glimpses.insert(glimpse, sender);
            Input::Glimpse { glimpse, name }
        }));
        if submitted.is_err() {
            self.table.lock().glimpses.remove(&glimpse);
        }
        async move { reply.await.ok().flatten() }
    }

    pub(crate) fn request_service_lock(self: &Arc<Self>, key: Key) -> ExclusiveLock {
        self.request(ResourceName { class: OWNERSHIP, number: key.0.into(), generation: 0 }, None, None)
    }

    pub(crate) fn request_catalog_lock(self: &Arc<Self>) -> ExclusiveLock {
        self.request(ResourceName { class: CATALOG, number: 0, generation: 0 }, None, None)
    }

    /// Acquires an exclusive lock for another part of the node, and holds it until the result is dropped. `None` if the
    /// request is refused.
    pub async fn hold(self: &Arc<Self>, name: ResourceName) -> Option<impl Send + use<>> {
        let lock = self.request(name, None, None);
        lock.granted().await.then_some(lock)
    }

    pub(crate) fn request_beacon(self: &Arc<Self>, own: NodeId, beacon: Beacon) -> ExclusiveLock {
        self.request(beacon.of(own), Some(beacon), None)
    }

    pub(crate) fn request(
        self: &Arc<Self>,
        name: ResourceName,
        beacon: Option<Beacon>,
        responder: Option<Responder>,
    ) -> ExclusiveLock {
        let (sender, reply) = watch::channel(None);
        let mut lock = LockId(0);
        let submitted = self.manager.submit_new(Box::new(|id| {
            lock = LockId(id);
            self.table.lock().requests.insert(lock, Request { reply: sender, beacon, responder });
            Input::Request { lock, name, mode: Mode::Exclusive, flags: RequestFlags::default() }
        }));
        if submitted.is_err() {
            self.table.lock().requests.remove(&lock);
        }
        ExclusiveLock { locks: Arc::clone(self), lock, reply: Some(reply) }
    }
}

impl ExclusiveLock {
    pub(crate) fn is_granted(&self) -> bool {
        self.reply.as_ref().is_some_and(|reply| *reply.borrow() == Some(true))
    }

    /// Waits for the reply, and returns whether it is a grant.
    pub(crate) async fn granted(&self) -> bool {
        if let Some(mut reply) = self.reply.clone() {
            reply.wait_for(Option::is_some).await.ok();
        }
        self.is_granted()
    }
}

impl Drop for ExclusiveLock {
    fn drop(&mut self) {
        let mut table = self.locks.table.lock();
        let input = if self.is_granted() {
            table.requests.remove(&self.lock).map(|_| Input::Unlock { lock: self.lock, value: None, payload: None })
        } else {
            table.requests.contains_key(&self.lock).then_some(Input::Cancel { lock: self.lock })
        };
        // Drop the receiver under the table lock, so that `on_event` unlocks a grant that arrives later.
        self.reply = None;
        drop(table);
        if let Some(input) = input {
            self.locks.manager.submit(input);
        }
    }
}
