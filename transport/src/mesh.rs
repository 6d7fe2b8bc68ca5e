//! One connection to each other node, over TCP.
//!
//! Laws
//! * One connection per pair. Both sides may dial; where both do at once, the one that the lower slot dialed stays. The lower slot
//!   dials at once, the higher one a moment later.
//! * One task per peer owns its connection and gives its messages to the [`Handler`], in order, never two at a time.
//! * What waits for a peer is bounded by [`link::Config::queue_bytes_max`], the number of peers by [`Config::peers_max`], and
//!   those who have not proved that they have the key by [`Config::strangers_max`] and [`Config::handshake_limit`].
//! * The handler is never called with a lock held: it may send.
//! * What a peer breaks is answered by closing its connection in words, which both sides log.
//!
//! Needs nothing but a tokio runtime with I/O and time; one thread is enough.

mod connection;
mod dial;
mod door;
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
use crate::link::{self, Link, Reason, SendError};
use crate::secure::Credentials;
use keys::Keys;
use peer::Peer;

/// Fits through every link that carries IPv6. Where hosts and switches differ in what they take, larger ones vanish without a word, and each new
/// connection would meet that again.
const SEGMENT_BYTES_MAX: u32 = 1200;

/// To be called before a connection is made, or for all that a listener will take.
fn limit_segments<'a>(socket: impl Into<socket2::SockRef<'a>>) -> io::Result<()> {
    socket.into().set_tcp_mss(SEGMENT_BYTES_MAX)
}

/// What a mesh is told once.
#[derive(Clone, Debug)]
pub struct Config {
    /// Who this node is, and the key.
    pub credentials: Credentials,
    /// Versions, keepalive and bounds of each link.
    pub link: link::Config,
    /// Higher than every session that this slot and generation has used before. Nanoseconds since boot will do.
    pub session_first: u64,
    /// How many other nodes there may be.
    pub peers_max: usize,
    /// How many connections may be there whose other end has not proved that it has the key.
    /// Of more, the oldest one of the address with the most is closed.
    pub strangers_max: usize,
    /// How long a proof may take, on both sides.
    pub handshake_limit: Duration,
    /// How long to wait before dialing again: from the first to the second, doubling.
    pub backoff: (Duration, Duration),
}

impl Config {
    /// What suits nodes in one room. `session_first` as in the field.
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
            strangers_max: 64,
            handshake_limit: Duration::from_secs(2),
            backoff: (Duration::from_millis(20), Duration::from_secs(1)),
        }
    }
}

/// What happens to a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// There is a connection.
    Up {
        /// Who is at the other end.
        peer: NodeId,
        /// Protocol version until the next `Down`.
        version: u16,
        /// The stream goes on; otherwise it begins.
        resumed: bool,
    },
    /// There is no connection any more. What is sent waits, as far as there is room.
    Down {
        /// Who was at the other end.
        peer: NodeId,
        /// Why.
        reason: Reason,
    },
    /// The stream is over: see [`link::Output::Ended`].
    Ended {
        /// Whose stream it was.
        peer: NodeId,
        /// How many messages had not been acknowledged.
        unacknowledged: usize,
    },
    /// There is no way to talk to this peer at present. Said once for each new reason.
    Unreachable {
        /// Who is wanted.
        peer: NodeId,
        /// Why, in words.
        why: String,
    },
}

/// What a message was not: its sender is told, and its stream ends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nonsense {
    /// What is wrong, in words.
    pub why: String,
}

/// Who gets what arrives. Called inline by the task of the peer: what takes time here is back pressure on the peer, and what blocks the
/// thread for longer than [`link::Config::silence`] makes the other side believe that this node is down. May send.
pub trait Handler: Send + Sync + 'static {
    /// A message, exactly once and in order within its stream.
    ///
    /// # Errors
    /// [`Nonsense`]: the peer breaks the protocol of the messages.
    fn message(&self, mesh: &Mesh, from: NodeId, message: &Bytes) -> Result<(), Nonsense>;

    /// Something happened to a peer. In order with its messages.
    fn event(&self, mesh: &Mesh, event: Event);
}

/// What can be wrong with a list of peers.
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

/// All connections of this node; a handle that can be cloned. They last until [`Mesh::stop`] or the end of the runtime.
#[derive(Clone)]
pub struct Mesh(Arc<Shared>);

struct Shared {
    keys: watch::Sender<Keys>,
    config: Config,
    handler: Arc<dyn Handler>,
    /// Time of links counts from here.
    origin: Instant,
    address: SocketAddr,
    strangers_refused: AtomicU64,
    peers: Mutex<Peers>,
}

#[derive(Default)]
struct Peers {
    by_slot: BTreeMap<u16, (Arc<Peer>, AbortHandle)>,
    session_next: u64,
    door: Option<AbortHandle>,
    stopped: bool,
}

impl Mesh {
    /// Starts to listen at `listen`. No peer is known yet, but whoever has the key may come.
    ///
    /// # Errors
    /// The address cannot be used.
    pub async fn start(config: Config, listen: SocketAddr, handler: Arc<dyn Handler>) -> io::Result<Self> {
        Self::on(config, TcpListener::bind(listen).await?, handler)
    }

    /// The same on a socket that listens already: a node that comes back under a new name keeps its address.
    ///
    /// # Errors
    /// The socket does not listen.
    pub fn on(config: Config, listener: TcpListener, handler: Arc<dyn Handler>) -> io::Result<Self> {
        limit_segments(&listener)?;
        let peers = Peers { session_next: config.session_first.max(1), ..Peers::default() };
        let mesh = Self(Arc::new(Shared {
            keys: watch::Sender::new(Keys { current: config.credentials.key.clone(), other: None }),
            config,
            handler,
            origin: Instant::now(),
            address: listener.local_addr()?,
            strangers_refused: AtomicU64::new(0),
            peers: Mutex::new(peers),
        }));
        let door = tokio::spawn(door::run(mesh.clone(), listener)).abort_handle();
        mesh.0.peers.lock().door = Some(door);
        Ok(mesh)
    }

    /// Where this node listens.
    pub fn local_address(&self) -> SocketAddr {
        self.0.address
    }

    /// Who this node is.
    pub fn node(&self) -> NodeId {
        self.0.config.credentials.node
    }

    /// Connections whose other end never proved that it has the key.
    pub fn strangers_refused(&self) -> u64 {
        self.0.strangers_refused.load(Ordering::Relaxed)
    }

    /// There is such a node, and it can be reached at one of these addresses. Without an address it is waited for. A newer
    /// generation than the known one ends the stream with that.
    ///
    /// # Errors
    /// [`PeerError`]; nothing has changed then.
    pub fn set_peer(&self, node: NodeId, addresses: Vec<SocketAddr>) -> Result<(), PeerError> {
        let peer = self.peer(node)?;
        let known = peer.expect(node, self.now());
        if known != node {
            return Err(PeerError::Older(known));
        }
        peer.set_addresses(addresses);
        Ok(())
    }

    /// Forgets a peer with all that waits for it; no event comes of it. Until its node leaves as well, it may connect again. A call of
    /// the handler that has begun on another thread may still be going on.
    pub fn remove_peer(&self, slot: u16) {
        let mut peers = self.0.peers.lock();
        if let Some((peer, task)) = peers.by_slot.remove(&slot) {
            task.abort();
            peer.forget();
            peers.session_next = peers.session_next.max(peer.session().saturating_add(1));
        }
    }

    /// Sends a message, now or when there is a connection. Never waits.
    ///
    /// # Errors
    /// [`SendError`]; nothing was sent then.
    pub fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        self.known(to.slot).ok_or(SendError::Gone)?.send(to, message)
    }

    /// Waits until a message of `bytes` would be taken.
    ///
    /// # Errors
    /// [`SendError::Gone`] or [`SendError::TooLong`].
    pub async fn room(&self, to: NodeId, bytes: usize) -> Result<(), SendError> {
        if bytes > link::MESSAGE_BYTES_MAX {
            return Err(SendError::TooLong { bytes });
        }
        self.known(to.slot).ok_or(SendError::Gone)?.room(to, bytes).await
    }

    /// Known peers, and whether each has a connection.
    pub fn peers(&self) -> Vec<(NodeId, bool)> {
        let peers = self.0.peers.lock();
        peers.by_slot.values().map(|(peer, _)| peer.status()).collect()
    }

    /// Ends all connections and listens no more. A call of the handler that has begun on another thread may still be going on.
    pub fn stop(&self) {
        let mut peers = self.0.peers.lock();
        peers.stopped = true;
        for (peer, task) in peers.by_slot.values() {
            task.abort();
            peer.forget();
        }
        peers.by_slot.clear();
        if let Some(door) = peers.door.take() {
            door.abort();
        }
    }

    fn known(&self, slot: u16) -> Option<Arc<Peer>> {
        self.0.peers.lock().by_slot.get(&slot).map(|(peer, _)| Arc::clone(peer))
    }

    /// The peer in the slot of `node`; a new one if there is none.
    fn peer(&self, node: NodeId) -> Result<Arc<Peer>, PeerError> {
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
        let (peer, work) = Peer::new(Link::new(config.link.clone(), session, node));
        let peer = Arc::new(peer);
        let task = tokio::spawn(peer::run(self.clone(), Arc::clone(&peer), work)).abort_handle();
        peers.by_slot.insert(node.slot, (Arc::clone(&peer), task));
        Ok(peer)
    }

    /// The time of links.
    fn now(&self) -> Duration {
        self.0.origin.elapsed()
    }

    /// For every slot that this node dials first.
    fn dials_first(&self, slot: u16) -> bool {
        self.node().slot < slot
    }
}
