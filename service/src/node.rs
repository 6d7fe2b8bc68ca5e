//! The interface to the cluster member and the volume of this node.

use std::net::IpAddr;

use dlm::{Input, Misuse, NodeId};
use futures_util::future::BoxFuture;

use crate::event::Event;

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its incarnation.
    pub id: NodeId,
    /// Its name, as used in priority lists.
    pub name: String,
    /// The addresses at which its peers reach it.
    pub addresses: Vec<IpAddr>,
}

/// The cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The number of the epoch.
    pub epoch: u64,
    /// This node.
    pub own: Member,
    /// The other members, without evicted nodes.
    pub peers: Vec<Member>,
    /// This node may access the volume.
    pub has_lease: bool,
    /// Requests to the volume may block through no fault of a service: a lease is suspended, a node is unreachable or
    /// being recovered, or the volume is frozen.
    pub is_stalled: bool,
    /// Once this node has lost its disk for long: the peers that have theirs, and could take over if it resigned.
    pub successors: Vec<NodeId>,
}

/// Access to the lock manager. Its events go to [`Locks::on_event`](crate::locks::Locks::on_event), possibly before
/// these calls return.
pub trait LockManager: Send + Sync {
    /// Submits the input that `build` returns for a fresh lock or glimpse ID.
    ///
    /// # Errors
    /// This node is not a member.
    fn submit_new(&self, build: Box<dyn FnOnce(u64) -> Input + '_>) -> Result<(), Misuse>;

    /// Submits an input for an existing lock or glimpse. Errors are ignored: the locks of a former member are void.
    fn submit(&self, input: Input);
}

/// This node. Errors are messages for the operator.
pub trait Node: Send + Sync {
    /// `None`: this node is not a member.
    fn view(&self) -> Option<View>;

    /// Says whether this node holds or requests the lock of a service. Only then does it need a long service deadline.
    fn set_runs_services(&self, runs_services: bool);

    /// Kills the services and ends this node, whose uncommitted changes are lost. A node without its disk cannot demote
    /// its glocks, so a service could not use its files on a peer otherwise.
    fn resign(&self);

    /// The UUID of the volume. Definitions that were stored on another volume start no service.
    fn volume_id(&self) -> Option<String>;

    /// Records an event. It must not block.
    fn record(&self, event: &Event);

    /// Reads the stored catalog, if there is one. The future must be driven to its end.
    fn load(&self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>>;

    /// Replaces the stored catalog atomically and durably. The future must be driven to its end.
    fn store(&self, catalog: Vec<u8>) -> BoxFuture<'_, Result<(), String>>;
}
