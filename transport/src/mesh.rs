//! Maintains one TCP connection to each peer.
//!
//! # Invariants
//! * Each pair of nodes keeps one connection. Both sides may dial: the lower slot at once, the higher one a moment
//!   later. If both succeed, the connection that the lower slot dialed stays.
//! * One task per peer owns its connection and passes its messages to the [`Handler`], in order and one at a time.
//! * The messages queued for a peer are bounded by [`link::Config::queue_bytes_max`], the number of peers by
//!   [`Config::peers_max`], and unauthenticated connections by [`Config::unauthenticated_max`] and
//!   [`Config::handshake_limit`].
//! * The handler is never called with a lock held, so it may send.
//! * A protocol violation closes the connection with an explanation, which both sides log.
//!
//! The mesh needs only a tokio runtime with I/O and timers; one thread is enough.

mod acceptor;
mod connection;
mod dial;
mod keys;
mod peer;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::identity::NodeId;
use crate::link::{self, Link, PeerEvent, SendError};
use crate::secure::Credentials;
use keys::AcceptedKeys;
use peer::PeerHandle;

/// The TCP segment size, which fits every link that carries IPv6. Where hosts and switches differ in their MTU, larger
/// segments are silently dropped, and reconnecting would not help.
const SEGMENT_BYTES_MAX: u32 = 1200;

/// Sets the segment size. Call it before connecting, or on a listener for all connections that it accepts.
fn limit_segments<'a>(socket: impl Into<socket2::SockRef<'a>>) -> io::Result<()> {
    socket.into().set_tcp_mss(SEGMENT_BYTES_MAX)
}

/// The fixed parameters of a mesh.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's identity and key.
    pub credentials: Credentials,
    /// Versions, keepalive and bounds of each link.
    pub link: link::Config,
    /// The first session number. It must exceed every session that this slot and generation has used; nanoseconds since
    /// boot will do.
    pub session_first: u64,
    /// The maximum number of peers.
    pub peers_max: usize,
    /// The maximum number of unauthenticated incoming connections. Beyond it, the oldest connection from the address
    /// with the most is closed.
    pub unauthenticated_max: usize,
    /// The timeout of the handshake, on both sides.
    pub handshake_limit: Duration,
    /// The minimum and maximum delay before dialing again. The delay doubles after each failure.
    pub backoff: (Duration, Duration),
}

impl Config {
    /// Defaults for a local network. See the field for `session_first`.
    pub const fn new(credentials: Credentials, session_first: u64) -> Self {
        Self {
            credentials,
            link: link::Config {
                versions: 1..=1,
                keepalive: Duration::from_millis(200),
                silence: Duration::from_secs(1),
                queue_bytes_max: 4 << 20,
            },
            session_first,
            peers_max: 256,
            unauthenticated_max: 64,
            handshake_limit: Duration::from_secs(2),
            backoff: (Duration::from_millis(20), Duration::from_secs(1)),
        }
    }
}

/// A handler's rejection of a message. The sender gets the explanation, and its stream ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProtocolViolation {
    /// A description of the violation.
    pub why: String,
}

/// Receives messages and events, and may send. The peer's task calls it inline, so a slow handler applies back pressure
/// to the peer. One that blocks the thread for longer than [`link::Config::silence`] makes the peer consider this node
/// down.
pub trait Handler: Send + Sync + 'static {
    /// Handles a message. Each arrives exactly once, and in order within its stream.
    ///
    /// # Errors
    /// [`ProtocolViolation`]: the message violates the protocol that runs over the stream.
    fn message(&self, from: NodeId, message: &Bytes) -> Result<(), ProtocolViolation>;

    /// Handles an event. Events are delivered in order with the messages of their peer.
    fn event(&self, event: PeerEvent);

    /// Whether a new connection may carry its stream now. Otherwise it is closed, and both sides dial again.
    fn admits_connections(&self) -> bool {
        true
    }
}

/// Why a peer cannot be added.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeerError {
    /// See [`Config::peers_max`].
    #[error("too many peers ({0})")]
    TooMany(usize),
    /// The slot is this node's own.
    #[error("slot {0} belongs to this node")]
    Own(u16),
    /// A newer generation of the slot is known.
    #[error("{0} is already a peer")]
    Older(NodeId),
}

/// A cloneable handle to all connections of this node. They last until [`Mesh::stop`] or the end of the runtime.
#[derive(Clone)]
pub struct Mesh(Arc<Shared>);

struct Shared {
    keys: watch::Sender<AcceptedKeys>,
    config: Config,
    handler: Arc<dyn Handler>,
    /// The zero of the time that is passed to the links.
    origin: Instant,
    address: SocketAddr,
    failed_handshakes: AtomicU64,
    peers: Mutex<PeerTable>,
}

#[derive(Default)]
struct PeerTable {
    by_slot: BTreeMap<u16, (Arc<PeerHandle>, AbortHandle)>,
    session_next: u64,
    acceptor: Option<AbortHandle>,
    stopped: bool,
}

impl Mesh {
    /// Starts listening at `listen`. No peer is known yet, but any node that has the key may connect.
    ///
    /// # Errors
    /// The address cannot be used.
    pub async fn start(config: Config, listen: SocketAddr, handler: Arc<dyn Handler>) -> io::Result<Self> {
        Self::on(config, TcpListener::bind(listen).await?, handler)
    }

    /// As [`Mesh::start`], on an existing listener, so that a node keeps its address across incarnations.
    ///
    /// # Errors
    /// The socket does not listen.
    pub fn on(config: Config, listener: TcpListener, handler: Arc<dyn Handler>) -> io::Result<Self> {
        limit_segments(&listener)?;
        let peers = PeerTable { session_next: config.session_first.max(1), ..PeerTable::default() };
        let mesh = Self(Arc::new(Shared {
            keys: watch::Sender::new(AcceptedKeys { current: config.credentials.key.clone(), other: None }),
            config,
            handler,
            origin: Instant::now(),
            address: listener.local_addr()?,
            failed_handshakes: AtomicU64::new(0),
            peers: Mutex::new(peers),
        }));
        let acceptor = tokio::spawn(acceptor::run(mesh.clone(), listener)).abort_handle();
        mesh.0.peers.lock().acceptor = Some(acceptor);
        Ok(mesh)
    }

    /// Where this node listens.
    pub fn local_address(&self) -> SocketAddr {
        self.0.address
    }

    /// This node's ID.
    pub fn node(&self) -> NodeId {
        self.0.config.credentials.node
    }

    /// The number of incoming connections that were closed without having authenticated.
    pub fn failed_handshakes(&self) -> u64 {
        self.0.failed_handshakes.load(Ordering::Relaxed)
    }

    /// Adds or updates the peer `node`, which is dialed at `addresses`. Without an address, this node waits for the
    /// peer to dial. A newer generation ends the stream with the previous one.
    ///
    /// # Errors
    /// [`PeerError`]; the mesh is unchanged.
    pub fn set_peer(&self, node: NodeId, addresses: Vec<SocketAddr>) -> Result<(), PeerError> {
        let peer = self.peer(node)?;
        let known = peer.expect(node, self.now());
        if known != node {
            return Err(PeerError::Older(known));
        }
        peer.set_addresses(addresses);
        Ok(())
    }

    /// Removes a peer and drops its queued messages, without an event. A peer that is still running may reconnect,
    /// which adds it again. A handler call that has begun on another thread may still be running.
    pub fn remove_peer(&self, slot: u16) {
        let mut peers = self.0.peers.lock();
        if let Some((peer, task)) = peers.by_slot.remove(&slot) {
            task.abort();
            peer.mark_removed();
            peers.session_next = peers.session_next.max(peer.session().saturating_add(1));
        }
    }

    /// Queues a message, which is sent as soon as there is a connection. Never blocks.
    ///
    /// # Errors
    /// [`SendError`]; the message was not queued.
    pub fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        self.known(to.slot).ok_or(SendError::Gone)?.send(to, message)
    }

    /// Waits until the send queue for `to` has space for a message of `bytes`.
    ///
    /// # Errors
    /// [`SendError::Gone`] or [`SendError::TooLong`].
    pub async fn wait_for_space(&self, to: NodeId, bytes: usize) -> Result<(), SendError> {
        if bytes > link::MESSAGE_BYTES_MAX {
            return Err(SendError::TooLong { bytes });
        }
        self.known(to.slot).ok_or(SendError::Gone)?.wait_for_space(to, bytes).await
    }

    /// Known peers, and whether each has a connection.
    pub fn peers(&self) -> Vec<(NodeId, bool)> {
        let peers = self.0.peers.lock();
        peers.by_slot.values().map(|(peer, _)| peer.status()).collect()
    }

    /// Closes all connections and stops listening. A handler call that has begun on another thread may still be
    /// running.
    pub fn stop(&self) {
        let mut peers = self.0.peers.lock();
        peers.stopped = true;
        for (peer, task) in peers.by_slot.values() {
            task.abort();
            peer.mark_removed();
        }
        peers.by_slot.clear();
        if let Some(acceptor) = peers.acceptor.take() {
            acceptor.abort();
        }
    }

    fn known(&self, slot: u16) -> Option<Arc<PeerHandle>> {
        self.0.peers.lock().by_slot.get(&slot).map(|(peer, _)| Arc::clone(peer))
    }

    /// Returns the peer in the slot of `node`. If there is none, creates it and starts its task.
    fn peer(&self, node: NodeId) -> Result<Arc<PeerHandle>, PeerError> {
        let config = &self.0.config;
        if node.slot == config.credentials.node.slot {
            return Err(PeerError::Own(node.slot));
        }
        let mut peers = self.0.peers.lock();
        if let Some((peer, _)) = peers.by_slot.get(&node.slot) {
            return Ok(Arc::clone(peer));
        }
        if peers.by_slot.len() >= config.peers_max || peers.stopped {
            return Err(PeerError::TooMany(peers.by_slot.len()));
        }
        let session = peers.session_next;
        peers.session_next = session.saturating_add(1);
        let (peer, offers) = PeerHandle::new(Link::new(config.link.clone(), session, node));
        let peer = Arc::new(peer);
        let task = tokio::spawn(peer::run(self.clone(), Arc::clone(&peer), offers)).abort_handle();
        peers.by_slot.insert(node.slot, (Arc::clone(&peer), task));
        Ok(peer)
    }

    /// The monotonic time that is passed to the links.
    fn now(&self) -> Duration {
        self.0.origin.elapsed()
    }

    /// Whether this node, having the lower slot, dials before the peer in `slot`.
    fn dials_first(&self, slot: u16) -> bool {
        self.node().slot < slot
    }
}
