//! Runs the task of one peer, which obtains a connection, carries frames until it breaks, and reconnects.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use super::connection::{Arrived, Connection};
use super::dial::dial;
use super::{Event, Mesh};
use crate::identity::NodeId;
use crate::link::{Input, Link, Output, Reason, SendError};
use crate::secure::Channel;

/// The number of accepted connections that may wait for the peer's task. Further ones are closed.
const OFFERS_MAX: usize = 4;
/// The bytes that are encrypted before a socket write: several full frames, so that bulk transfers need few system
/// calls.
const WRITE_BYTES: usize = 256 << 10;
/// The timeout for writing the last frames before a connection is closed.
const FAREWELL_LIMIT: Duration = Duration::from_millis(100);

/// The state that a peer's task shares with the mesh.
pub(super) struct Peer {
    link: Mutex<Link>,
    addresses: Mutex<Vec<SocketAddr>>,
    /// Wakes the task: the link, the addresses or the keys have changed.
    work: Notify,
    /// Wakes the senders that wait for queue space.
    acknowledged: Notify,
    offers: mpsc::Sender<Connection>,
    /// Whether the mesh has removed this peer.
    forgotten: AtomicBool,
}

/// Receives the connections from [`PeerHandle::offer`].
pub(super) type Offers = mpsc::Receiver<Connection>;

impl Peer {
    pub(super) fn new(link: Link) -> (Self, Offers) {
        let (sender, offers) = mpsc::channel(OFFERS_MAX);
        let peer = Self {
            link: Mutex::new(link),
            addresses: Mutex::new(Vec::new()),
            work: Notify::new(),
            acknowledged: Notify::new(),
            offers: sender,
            forgotten: AtomicBool::new(false),
        };
        (peer, offers)
    }

    pub(super) fn session(&self) -> u64 {
        self.link.lock().session()
    }

    pub(super) fn status(&self) -> (NodeId, bool) {
        let link = self.link.lock();
        (link.peer(), link.is_up())
    }

    /// Records that `node` occupies the slot, unless a newer generation is known. Returns the slot's occupant.
    pub(super) fn expect(&self, node: NodeId, now: Duration) -> NodeId {
        let mut link = self.link.lock();
        link.handle(Input::Expected { peer: node }, now);
        self.work.notify_one();
        self.acknowledged.notify_waiters();
        link.peer()
    }

    /// Marks the peer as removed. Senders that wait for queue space get `SendError::Gone`.
    pub(super) fn forget(&self) {
        self.forgotten.store(true, Ordering::Relaxed);
        self.acknowledged.notify_waiters();
    }

    pub(super) fn wake(&self) {
        self.work.notify_one();
    }

    pub(super) fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        *self.addresses.lock() = addresses;
        self.work.notify_one();
    }

    pub(super) fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        self.link.lock().send(to, message)?;
        self.work.notify_one();
        Ok(())
    }

    pub(super) async fn room(&self, to: NodeId, bytes: usize) -> Result<(), SendError> {
        loop {
            let mut acknowledged = pin!(self.acknowledged.notified());
            acknowledged.as_mut().enable();
            {
                let link = self.link.lock();
                if link.peer() != to || self.forgotten.load(Ordering::Relaxed) {
                    return Err(SendError::Gone);
                }
                if link.has_room(bytes) {
                    return Ok(());
                }
            }
            acknowledged.await;
        }
    }

    pub(super) fn offer(&self, connection: Connection) {
        // If the channel is full, the newest connection is dropped.
        drop(self.offers.try_send(connection));
    }
}

/// How a connection ended.
enum End {
    /// Another connection replaces it.
    Replaced(Box<Connection>),
    Broken,
    /// One side rejected it, for a reason that is likely to persist.
    Refused,
}

struct Task {
    mesh: Mesh,
    peer: Arc<Peer>,
    offers: Offers,
    /// When to dial next, if the peer has an address.
    dial_at: Instant,
    backoff: Duration,
    /// The last reported reason for having no connection.
    complaint: String,
    /// Whether the latest connection got past the hellos.
    was_up: bool,
    /// Set when the link asks for the connection to be closed.
    close: Option<Reason>,
}

/// Runs until it is aborted.
pub(super) async fn run(mesh: Mesh, peer: Arc<Peer>, offers: Offers) {
    let backoff = mesh.0.config.backoff.0;
    let (dial_at, complaint) = (Instant::now(), String::new());
    let mut task = Task { mesh, peer, offers, dial_at, backoff, complaint, was_up: false, close: None };
    task.dial_at += task.courtesy();
    let mut next = None;
    loop {
        let connection = match next.take() {
            Some(connection) => connection,
            None => match task.connection().await {
                Some(connection) => connection,
                None => return,
            },
        };
        task.was_up = false;
        let end = task.carry(connection).await;
        match end {
            End::Replaced(connection) => next = Some(*connection),
            End::Broken | End::Refused => {
                task.handle(Input::Disconnected);
                task.outputs();
                task.wait_before_dialing(matches!(end, End::Refused));
            }
        }
    }
}

impl Task {
    /// The extra delay before dialing if this node has the higher slot.
    fn courtesy(&self) -> Duration {
        let slot = self.peer.link.lock().peer().slot;
        if self.mesh.dials_first(slot) { Duration::ZERO } else { self.mesh.0.config.backoff.0 * 4 }
    }

    fn wait_before_dialing(&mut self, long: bool) {
        let (min, max) = self.mesh.0.config.backoff;
        if long {
            self.backoff = max;
        } else if self.was_up {
            self.backoff = min;
        }
        self.dial_at = Instant::now() + self.backoff + self.courtesy();
        self.backoff = (self.backoff * 2).min(max);
    }

    /// Dials, and meanwhile waits for an incoming connection. `None`: the channel of offers is closed.
    async fn connection(&mut self) -> Option<Connection> {
        let mesh = self.mesh.clone();
        loop {
            let addresses = self.peer.addresses.lock().clone();
            let slot = self.peer.link.lock().peer().slot;
            let (config, dial_at) = (&mesh.0.config, self.dial_at);
            let mut attempt = pin!(async {
                sleep_until(dial_at).await;
                dial(&mesh.credentials(), slot, &addresses, config.handshake_limit).await
            });
            loop {
                tokio::select! {
                    biased;
                    offer = self.offers.recv() => return offer,
                    result = &mut attempt => match result {
                        Ok(connection) => return Some(connection),
                        Err(error) => {
                            self.complain(error.to_string());
                            self.wait_before_dialing(false);
                            break;
                        }
                    },
                    () = self.peer.work.notified() => {
                        self.outputs();
                        if *self.peer.addresses.lock() != addresses {
                            break;
                        }
                    }
                }
            }
        }
    }

    fn complain(&mut self, why: String) {
        if why == self.complaint {
            return;
        }
        let peer = self.peer.link.lock().peer();
        info!(node = %peer, reason = %why, "cannot connect to peer");
        self.complaint.clone_from(&why);
        self.mesh.0.handler.event(&self.mesh, Event::Unreachable { peer, why });
    }

    fn handle(&self, input: Input) {
        self.peer.link.lock().handle(input, self.mesh.now());
    }

    /// Drains the link's outputs, and passes the messages and events to the handler.
    fn outputs(&mut self) {
        while !self.peer.forgotten.load(Ordering::Relaxed) {
            let Some(output) = self.peer.link.lock().poll_output() else { break };
            let event = match output {
                Output::Message { from, bytes } => {
                    if let Err(nonsense) = self.mesh.0.handler.message(&self.mesh, from, &bytes) {
                        warn!(node = %from, reason = %nonsense.why, "protocol violation by peer");
                        self.handle(Input::Nonsense { why: nonsense.why });
                    }
                    continue;
                }
                Output::Close { reason } => {
                    self.close = Some(reason);
                    continue;
                }
                Output::Up { peer, version, resumed } => {
                    self.was_up = true;
                    self.complaint.clear();
                    Event::Up { peer, version, resumed }
                }
                Output::Down { peer, reason } => Event::Down { peer, reason },
                Output::Ended { peer, unacknowledged } => Event::Ended { peer, unacknowledged },
            };
            self.mesh.0.handler.event(&self.mesh, event);
        }
        self.peer.acknowledged.notify_waiters();
    }

    /// Carries frames until the connection ends.
    async fn carry(&mut self, connection: Connection) -> End {
        let Connection { mut stream, mut channel, peer, key, outgoing, hello } = connection;
        let mut keys = self.mesh.0.keys.subscribe();
        if !keys.borrow_and_update().accepts(&key) {
            return End::Broken;
        }
        self.close = None;
        self.handle(Input::Connected { peer });
        if let Some(hello) = hello {
            self.handle(Input::Frame(Bytes::from(hello)));
        }
        let keepalive = self.mesh.0.config.link.keepalive;
        let (mut reader, mut writer) = stream.split();
        let (mut arrived, mut leaving) = (Arrived::new(), Leaving::default());
        let mut timer = pin!(sleep_until(Instant::now() + keepalive));
        loop {
            if keys.has_changed().unwrap_or(false) && !keys.borrow_and_update().accepts(&key) {
                return End::Broken;
            }
            self.outputs();
            if !leaving.fill(&self.peer, &mut channel, self.mesh.now()) {
                return End::Broken;
            }
            if let Some(reason) = self.close.take() {
                let words = async {
                    writer.write_all(leaving.rest()).await?;
                    leaving.written = leaving.records.len();
                    leaving.fill(&self.peer, &mut channel, self.mesh.now());
                    writer.write_all(leaving.rest()).await
                };
                drop(timeout(FAREWELL_LIMIT, words).await);
                return self.closed(reason);
            }
            tokio::select! {
                biased;
                written = writer.write(leaving.rest()), if !leaving.rest().is_empty() => match written {
                    Ok(bytes) if bytes > 0 => leaving.written += bytes,
                    _ => return End::Broken,
                },
                read = reader.read(arrived.space()) => match read {
                    Ok(bytes) if bytes > 0 => {
                        arrived.add(bytes);
                        if !self.open_all(&mut arrived, &mut channel) {
                            return End::Broken;
                        }
                    }
                    _ => return End::Broken,
                },
                offer = self.offers.recv() => match offer {
                    Some(offer) if self.prefers(&offer, peer, outgoing) => return End::Replaced(Box::new(offer)),
                    _ => {}
                },
                () = self.peer.work.notified() => {}
                () = &mut timer => {
                    let now = self.mesh.now();
                    let mut link = self.peer.link.lock();
                    link.handle(Input::DeadlinePassed, now);
                    // Only the peer's hello moves a deadline earlier, and a check every `keepalive` covers that.
                    let next = link.next_deadline().map_or(keepalive, |at| at.saturating_sub(now).min(keepalive));
                    timer.as_mut().reset(Instant::now() + next);
                }
            }
        }
    }

    /// Decrypts and handles every complete record in the buffer. Returns false if one fails to decrypt.
    fn open_all(&mut self, arrived: &mut Arrived, channel: &mut Channel) -> bool {
        while let Some(record) = arrived.next() {
            match channel.open(record) {
                Ok(frame) => self.handle(Input::Frame(Bytes::from(frame))),
                Err(error) => {
                    warn!(node = %self.peer.link.lock().peer(), %error, "cannot decrypt record from peer");
                    return false;
                }
            }
            self.outputs();
        }
        true
    }

    /// Whether `offer` should replace the current connection. A newer generation always wins. Otherwise both sides keep
    /// the connection that the lower slot dialed; a second one in the same direction means that the dialer has lost the
    /// first.
    fn prefers(&self, offer: &Connection, current: NodeId, outgoing: bool) -> bool {
        let first = self.mesh.dials_first(current.slot);
        offer.peer.generation > current.generation || offer.outgoing == first || outgoing != first
    }

    fn closed(&mut self, reason: Reason) -> End {
        match reason {
            Reason::Refused(_) | Reason::RefusedByPeer(_) => {
                warn!(node = %self.peer.link.lock().peer(), %reason, "connection to peer closed");
                self.complain(reason.to_string());
                End::Refused
            }
            _ => End::Broken,
        }
    }
}

/// Encrypted records that wait to be written to the socket.
#[derive(Default)]
struct Leaving {
    records: Vec<u8>,
    written: usize,
    frame: Vec<u8>,
}

impl Leaving {
    fn rest(&self) -> &[u8] {
        self.records.get(self.written..).unwrap_or_default()
    }

    /// Encrypts the link's next frames, once all earlier records have been written. Returns false if encryption fails.
    fn fill(&mut self, peer: &Peer, channel: &mut Channel, now: Duration) -> bool {
        if self.written < self.records.len() {
            return true;
        }
        self.records.clear();
        self.written = 0;
        while self.records.len() < WRITE_BYTES {
            self.frame.clear();
            if !peer.link.lock().poll_frame(now, &mut self.frame) {
                break;
            }
            if channel.seal(&self.frame, &mut self.records).is_err() {
                return false;
            }
        }
        true
    }
}
