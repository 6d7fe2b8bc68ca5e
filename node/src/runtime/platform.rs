//! The interfaces through which a node reaches time, the network and fencing. `linux` implements them for a mount, and
//! the simulation for a test.

use std::any::Any;
use std::io;
use std::net::{SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::area::descriptor::HostProcess;
use cluster::engine::io::{FenceMethodKind, PowerState};
use cluster::epoch::Epoch;
use cluster::id::{Nonce, Tick};
use fs_core::types::env::Env;
use futures_util::FutureExt;
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use transport::identity::NodeId;
use transport::link::SendError;
use transport::mesh::{Config, Handler, PeerError};
use transport::secure::PreSharedKey;

use super::member::Member;
use crate::fence::Target;

/// The environment of one node.
pub struct Platform {
    /// Time and tasks.
    pub clock: Arc<dyn Clock>,
    /// The node's port.
    pub network: Arc<dyn Network>,
    /// The node's fencing methods.
    pub fencer: Arc<dyn Fencer>,
    /// Random bits that differ for each process.
    pub seed: u64,
}

/// Time and tasks. The runtime reads no other clock and starts no thread.
pub trait Clock: std::fmt::Debug + Send + Sync + 'static {
    /// Monotonic time that includes suspension of the host. Leases are measured in it.
    fn now(&self) -> Tick;
    /// Wall-clock time at `Tick(0)`, in microseconds since 1970.
    fn unix_at_zero(&self) -> Tick;
    /// Ready after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Runs a task to its end, but not within this call.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>);
    /// The clock and timers for the filesystem.
    fn env(&self) -> Arc<dyn Env>;
    /// The number of known *pauses*, during which the machine and [`Clock::now`] have stood still. Its lease may have
    /// ended in one, or it may have been reverted to a snapshot. Call it directly before each write to the disk.
    fn pauses(&self) -> u64 {
        0
    }
}

impl dyn Clock {
    /// See [`Clock::spawn_boxed`].
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    pub(super) fn spawn_abortable(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let (task, handle) = abortable(task);
        self.spawn(task.map(drop));
        handle
    }

    /// The output of `future`, or `None` if `limit` passes first.
    pub async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = async { self.sleep(limit).await } => None,
        }
    }

    pub(super) fn elapsed(&self, since: Tick) -> Duration {
        Duration::from_micros(self.now().since(since).0)
    }
}

/// One port, for membership datagrams and for the streams of all incarnations of a node.
pub trait Network: Send + Sync + 'static {
    /// The port number.
    fn port(&self) -> u16;
    /// Sends a datagram to each address. It may be lost.
    fn send(&self, datagram: &[u8], addresses: &[SocketAddrV6]);
    /// Receives a datagram, and returns its length and its source.
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>>;
    /// Accepts streams for a new incarnation.
    ///
    /// # Errors
    /// The port cannot be used.
    fn listen(&self, config: Config, handler: Arc<dyn Handler>) -> io::Result<Arc<dyn Mesh>>;
}

/// The streams of one incarnation. Each method has the contract of its counterpart in [`transport::mesh::Mesh`]. `room`
/// waits until a stream has space for a message of the given length.
pub trait Mesh: Send + Sync + 'static {
    fn node(&self) -> NodeId;
    fn set_peer(&self, node: NodeId, addresses: Vec<SocketAddr>) -> Result<(), PeerError>;
    fn remove_peer(&self, slot: u16);
    fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError>;
    /// Waits until the send queue for `to` has space for `bytes`.
    fn room(&self, to: NodeId, bytes: usize) -> BoxFuture<'_, Result<(), SendError>>;
    fn peers(&self) -> Vec<(NodeId, bool)>;
    fn stop(&self);
    /// The default suits a mesh without authentication.
    fn set_keys(&self, _current: PreSharedKey, _other: Option<PreSharedKey>) {}
}

/// A step that the fencer must complete before the member's client handles the next event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// The lease was renewed.
    PetWatchdog,
    /// The lease gate is closed, and no write is in flight.
    DisarmWatchdog,
    /// The node has left, so the fencer ends its part in the disk's persistent reservation.
    GiveUpDisk {
        /// No peer needs to fence it.
        is_clean: bool,
    },
}

/// The methods by which this node fences peers, and by which peers can fence it.
pub trait Fencer: Any + Send + Sync {
    /// Identifies this process to its peers.
    fn host(&self) -> HostProcess;
    /// Whether heartbeats that are missing for long count as a fencing confirmation (the method `silence`).
    fn trusts_silence(&self) -> bool;
    /// Registers a new incarnation with the disk, and tells `member` the available methods.
    fn register(self: Arc<Self>, member: Member, nonce: Nonce) -> BoxFuture<'static, ()>;
    /// Applies one method, and returns whether the victim is certain to write nothing more.
    fn fence(self: Arc<Self>, member: Member, method: FenceMethodKind, target: Target) -> BoxFuture<'static, bool>;
    /// Asks the fence agent for the state of a peer's machine.
    fn power_state(self: Arc<Self>, member: Member, target: Target) -> BoxFuture<'static, PowerState>;
    /// Whether a process of this boot has exited. `None`: that cannot be determined.
    fn has_exited(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, Option<bool>>;
    /// Waits until a process of this boot has exited, and returns whether a write of it may still reach the disk.
    fn wait_for_exit(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, io::Result<bool>>;
    /// Performs a duty.
    fn perform(self: Arc<Self>, member: Member, duty: Duty) -> BoxFuture<'static, ()>;
    /// Whether peers count on a watchdog that is not armed. The lease gate stays closed then.
    fn is_watchdog_disarmed(&self) -> bool;
    /// If this host has just booted: how much longer its peers may take to boot as well.
    fn boot_grace(&self) -> Option<Duration>;

    /// Completes what must not end with this process. The node has left.
    fn finish(self: Arc<Self>, _member: Member) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// The machine was reverted to a snapshot, or is a clone of a machine that may still run.
    fn on_reverted(&self) {}

    /// The node has lost its locks while the machine was paused, so programs may have read outdated caches.
    fn on_evicted_during_pause(&self) {}

    /// If this host has just booted: how long a mount that begins now waits for late peers and networks.
    fn boot_wait(&self) -> Option<Duration> {
        self.boot_grace()
    }

    /// Whether this node simulates a hang for a fencing test.
    fn is_hanging(&self) -> bool {
        false
    }
    /// Ready when this node is not simulating a hang.
    fn resumed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Lets a fencing test follow its victim.
    fn on_epoch(&self, _epoch: &Epoch) {}
    /// The state of each method, for `lunfs status`.
    fn findings(&self) -> Vec<FenceMethodStatus>;
}

/// The availability of one fencing method, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceMethodStatus {
    /// The name of the fencing method.
    pub method: &'static str,
    /// `Ok` if the method is available, otherwise the reason why it is not.
    pub answer: Result<(), String>,
}

impl std::fmt::Display for FenceMethodStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.answer {
            Ok(()) => write!(f, "{}: available", self.method),
            // The reason begins with the name of the method.
            Err(why) => write!(f, "{why}"),
        }
    }
}
