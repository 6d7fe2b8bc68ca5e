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

use super::Mesh;
use super::connection::{ReadBuffer, SecureConnection};
use super::dial::dial;
use crate::identity::NodeId;
use crate::link::{Input, Link, Output, PeerEvent, Reason, SendError};
use crate::secure::Channel;

/// The number of accepted connections that may wait for the peer's task. Further ones are closed.
const OFFERS_MAX: usize = 4;
/// The bytes that are encrypted before a socket write: several full frames, so that bulk transfers need few system
/// calls.
const WRITE_BYTES: usize = 256 << 10;
/// The timeout for writing the last frames before a connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The state that a peer's task shares with the mesh.
pub(super) struct PeerHandle {
    link: Mutex<Link>,
    addresses: Mutex<Vec<SocketAddr>>,
    /// Wakes the task: the link, the addresses or the keys have changed.
    work: Notify,
    /// Wakes the senders that wait for queue space.
    acknowledged: Notify,
    offers: mpsc::Sender<SecureConnection>,
    /// Whether the mesh has removed this peer.
    is_removed: AtomicBool,
}

/// Receives the connections from [`PeerHandle::offer`].
pub(super) type Offers = mpsc::Receiver<SecureConnection>;

impl PeerHandle {
    pub(super) fn new(link: Link) -> (Self, Offers) {
        let (sender, offers) = mpsc::channel(OFFERS_MAX);
        let peer = Self {
            link: Mutex::new(link),
            addresses: Mutex::new(Vec::new()),
            work: Notify::new(),
            acknowledged: Notify::new(),
            offers: sender,
            is_removed: AtomicBool::new(false),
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
    pub(super) fn mark_removed(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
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

    pub(super) async fn wait_for_space(&self, to: NodeId, bytes: usize) -> Result<(), SendError> {
        loop {
            let mut acknowledged = pin!(self.acknowledged.notified());
            acknowledged.as_mut().enable();
            {
                let link = self.link.lock();
                if link.peer() != to || self.is_removed.load(Ordering::Relaxed) {
                    return Err(SendError::Gone);
                }
                if link.has_space(bytes) {
                    return Ok(());
                }
            }
            acknowledged.await;
        }
    }

    pub(super) fn offer(&self, connection: SecureConnection) {
        // If the channel is full, the newest connection is dropped.
        drop(self.offers.try_send(connection));
    }
}

/// How a connection ended.
enum ConnectionEnd {
    /// Another connection replaces it.
    Replaced(Box<SecureConnection>),
    Broken,
    /// One side rejected it, for a reason that is likely to persist.
    Refused,
}

struct PeerTask {
    mesh: Mesh,
    peer: Arc<PeerHandle>,
    offers: Offers,
    /// When to dial next, if the peer has an address.
    dial_at: Instant,
    backoff: Duration,
    /// The last reported reason for having no connection.
    last_failure: String,
    /// Whether the latest connection got past the hellos.
    was_up: bool,
    /// Set when the link asks for the connection to be closed.
    close: Option<Reason>,
}

/// Runs until it is aborted.
pub(super) async fn run(mesh: Mesh, peer: Arc<PeerHandle>, offers: Offers) {
    let backoff = mesh.0.config.backoff.0;
    let dial_at = Instant::now();
    let last_failure = String::new();
    let mut task = PeerTask { mesh, peer, offers, dial_at, backoff, last_failure, was_up: false, close: None };
    task.dial_at += task.dial_delay();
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
            ConnectionEnd::Replaced(connection) => next = Some(*connection),
            ConnectionEnd::Broken | ConnectionEnd::Refused => {
                task.handle(Input::Disconnected);
                task.drain_outputs();
                task.schedule_dial(matches!(end, ConnectionEnd::Refused));
            }
        }
    }
}

impl PeerTask {
    /// The extra delay before dialing if this node has the higher slot.
    fn dial_delay(&self) -> Duration {
        let slot = self.peer.link.lock().peer().slot;
        if self.mesh.dials_first(slot) { Duration::ZERO } else { self.mesh.0.config.backoff.0 * 4 }
    }

    fn schedule_dial(&mut self, long: bool) {
        let (min, max) = self.mesh.0.config.backoff;
        if long {
            self.backoff = max;
        } else if self.was_up {
            self.backoff = min;
        }
        self.dial_at = Instant::now() + self.backoff + self.dial_delay();
        self.backoff = (self.backoff * 2).min(max);
    }

    /// Dials, and meanwhile waits for an incoming connection. `None`: the channel of offers is closed.
    async fn connection(&mut self) -> Option<SecureConnection> {
        let mesh = self.mesh.clone();
        loop {
            let addresses = self.peer.addresses.lock().clone();
            let slot = self.peer.link.lock().peer().slot;
            let config = &mesh.0.config;
            let dial_at = self.dial_at;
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
                            self.report_unreachable(error.to_string());
                            self.schedule_dial(false);
                            break;
                        }
                    },
                    () = self.peer.work.notified() => {
                        self.drain_outputs();
                        if *self.peer.addresses.lock() != addresses {
                            break;
                        }
                    }
                }
            }
        }
    }

    fn report_unreachable(&mut self, why: String) {
        if why == self.last_failure {
            return;
        }
        let peer = self.peer.link.lock().peer();
        info!(node = %peer, reason = %why, "cannot connect to peer");
        self.last_failure.clone_from(&why);
        self.mesh.0.handler.event(PeerEvent::Unreachable { peer, why });
    }

    fn handle(&self, input: Input) {
        self.peer.link.lock().handle(input, self.mesh.now());
    }

    /// Drains the link's outputs, and passes the messages and events to the handler.
    fn drain_outputs(&mut self) {
        while !self.peer.is_removed.load(Ordering::Relaxed) {
            let Some(output) = self.peer.link.lock().poll_output() else { break };
            let event = match output {
                Output::Message { from, bytes } => {
                    if let Err(violation) = self.mesh.0.handler.message(from, &bytes) {
                        warn!(node = %from, reason = %violation.why, "protocol violation by peer");
                        self.handle(Input::ProtocolViolation { why: violation.why });
                    }
                    continue;
                }
                Output::Close { reason } => {
                    self.close = Some(reason);
                    continue;
                }
                Output::Event(event) => event,
            };
            if matches!(event, PeerEvent::Up { .. }) {
                self.was_up = true;
                self.last_failure.clear();
            }
            self.mesh.0.handler.event(event);
        }
        self.peer.acknowledged.notify_waiters();
    }

    /// Carries frames until the connection ends.
    async fn carry(&mut self, connection: SecureConnection) -> ConnectionEnd {
        let SecureConnection { mut stream, mut channel, peer, key, outgoing, hello } = connection;
        let mut keys = self.mesh.0.keys.subscribe();
        if !keys.borrow_and_update().accepts(&key) || !self.mesh.0.handler.admits_connections() {
            return ConnectionEnd::Broken;
        }
        self.close = None;
        self.handle(Input::Connected { peer });
        if let Some(hello) = hello {
            self.handle(Input::Frame(Bytes::from(hello)));
        }
        let keepalive = self.mesh.0.config.link.keepalive;
        let (mut reader, mut writer) = stream.split();
        let mut read_buffer = ReadBuffer::new();
        let mut write_buffer = WriteBuffer::default();
        let mut timer = pin!(sleep_until(Instant::now() + keepalive));
        loop {
            if keys.has_changed().unwrap_or(false) && !keys.borrow_and_update().accepts(&key) {
                return ConnectionEnd::Broken;
            }
            self.drain_outputs();
            if !write_buffer.fill(&self.peer, &mut channel, self.mesh.now()) {
                return ConnectionEnd::Broken;
            }
            if let Some(reason) = self.close.take() {
                let last_frames = async {
                    writer.write_all(write_buffer.unwritten()).await?;
                    write_buffer.written = write_buffer.records.len();
                    write_buffer.fill(&self.peer, &mut channel, self.mesh.now());
                    writer.write_all(write_buffer.unwritten()).await
                };
                drop(timeout(CLOSE_TIMEOUT, last_frames).await);
                return self.closed(reason);
            }
            tokio::select! {
                biased;
                written = writer.write(write_buffer.unwritten()), if !write_buffer.unwritten().is_empty() => match written {
                    Ok(bytes) if bytes > 0 => write_buffer.written += bytes,
                    _ => return ConnectionEnd::Broken,
                },
                read = reader.read(read_buffer.space()) => match read {
                    Ok(bytes) if bytes > 0 => {
                        read_buffer.add(bytes);
                        if !self.open_all(&mut read_buffer, &mut channel) {
                            return ConnectionEnd::Broken;
                        }
                    }
                    _ => return ConnectionEnd::Broken,
                },
                offer = self.offers.recv() => match offer {
                    Some(offer) if self.prefers(&offer, peer, outgoing) => return ConnectionEnd::Replaced(Box::new(offer)),
                    _ => {}
                },
                () = self.peer.work.notified() => {}
                () = &mut timer => {
                    let now = self.mesh.now();
                    let mut link = self.peer.link.lock();
                    link.handle(Input::DeadlinePassed, now);
                    // The timer is reset only here, but the deadline moves earlier when the peer's hello arrives or a
                    // due acknowledgement is sent, since a keepalive is then scheduled again. Waking at least every
                    // `keepalive` ensures that it is at most one interval late.
                    let next = link.next_deadline().map_or(keepalive, |at| at.saturating_sub(now).min(keepalive));
                    timer.as_mut().reset(Instant::now() + next);
                }
            }
        }
    }

    /// Decrypts and handles every complete record in the buffer. Returns false if one fails to decrypt.
    fn open_all(&mut self, read_buffer: &mut ReadBuffer, channel: &mut Channel) -> bool {
        while let Some(record) = read_buffer.next() {
            match channel.open(record) {
                Ok(frame) => self.handle(Input::Frame(Bytes::from(frame))),
                Err(error) => {
                    warn!(node = %self.peer.link.lock().peer(), %error, "cannot decrypt record from peer");
                    return false;
                }
            }
            self.drain_outputs();
        }
        true
    }

    /// Whether `offer` should replace the current connection. A newer generation always wins. Otherwise both sides keep
    /// the connection that the lower slot dialed; a second one in the same direction means that the dialer has lost the
    /// first.
    fn prefers(&self, offer: &SecureConnection, current: NodeId, outgoing: bool) -> bool {
        let first = self.mesh.dials_first(current.slot);
        offer.peer.generation > current.generation || offer.outgoing == first || outgoing != first
    }

    fn closed(&mut self, reason: Reason) -> ConnectionEnd {
        match reason {
            Reason::Refused(_) | Reason::RefusedByPeer(_) => {
                warn!(node = %self.peer.link.lock().peer(), %reason, "connection to peer closed");
                self.report_unreachable(reason.to_string());
                ConnectionEnd::Refused
            }
            _ => ConnectionEnd::Broken,
        }
    }
}

/// Encrypted records that wait to be written to the socket.
#[derive(Default)]
struct WriteBuffer {
    records: Vec<u8>,
    written: usize,
    frame: Vec<u8>,
}

impl WriteBuffer {
    fn unwritten(&self) -> &[u8] {
        self.records.get(self.written..).unwrap_or_default()
    }

    /// Encrypts the link's next frames, once all earlier records have been written. Returns false if encryption fails.
    fn fill(&mut self, peer: &PeerHandle, channel: &mut Channel, now: Duration) -> bool {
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
