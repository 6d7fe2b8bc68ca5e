//! Keeps a reliable message stream between this node and one peer, across connections that may break.
//!
//! The *driver* is the code that owns a [`Link`]: it supplies the inputs and performs the outputs.
//!
//! # Invariants
//! * While neither node loses its state, each message arrives exactly once and in the order of sending, however often
//!   and at whatever byte the connection breaks.
//! * A message reaches only the generation of the peer that it was sent to.
//! * When a stream ends prematurely, both drivers are notified ([`PeerEvent::Ended`]). No message of it arrives later.
//! * This module does no I/O and reads no clock. Its memory is bounded by [`Config::queue_bytes_max`] and one frame.
//!
//! # Protocol
//! A stream is identified by two session numbers, one from each side. A node's session towards a peer only increases,
//! so a pair never recurs. The messages of a stream are numbered from 1 and stay queued until the peer acknowledges
//! them. Every data frame carries an acknowledgement; on an idle link the keepalive does.
//!
//! Each connection starts with a hello in both directions. It carries the protocol versions, the sender's session, the
//! receiver's session as far as it is known, the number of the last message received from that session, and a count of
//! the hellos sent. Both sides thus know which messages to resend, and can recognize a delayed connection that the peer
//! has already replaced. A side that sees a newer session or generation of its peer ends the stream and begins the next
//! one.
//!
//! Messages that are queued while the connection is busy are batched: [`Link::poll_frame`] builds a frame only when it
//! is called.

mod queue;
mod stream;
mod wire;

#[cfg(test)]
#[path = "link_property_test.rs"]
mod property_test;
#[cfg(test)]
#[path = "link_test.rs"]
mod test;

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use crate::identity::NodeId;
use queue::SendQueue;
use stream::superseded_explanation;
use wire::{LinkFrame, Malformed, Messages};

pub(crate) use wire::FRAME_BYTES_MAX;
pub use wire::{HELLO_BYTES, MESSAGE_BYTES_MAX};

/// After this many received bytes, an acknowledgement is sent without waiting for an outgoing frame. Well below the
/// smallest queue, so that a sender never waits for a keepalive.
const ACKNOWLEDGE_AFTER_BYTES: usize = 64 << 10;
/// The smallest queue, in bytes; see [`Config::queue_bytes_max`].
pub(crate) const QUEUE_BYTES_MIN: usize = 4 * ACKNOWLEDGE_AFTER_BYTES;

/// The fixed parameters of a link.
#[derive(Clone, Debug)]
pub struct Config {
    /// The protocol versions that this node supports. Both sides use the newest common one.
    pub versions: RangeInclusive<u16>,
    /// A keepalive is sent after this long without an outgoing frame.
    pub keepalive: Duration,
    /// The connection counts as broken after this long without an incoming frame. Several times `keepalive`.
    pub silence: Duration,
    /// Limit for unacknowledged messages, in bytes. Values below [`QUEUE_BYTES_MIN`] are raised to it.
    pub queue_bytes_max: usize,
}

/// An event for a link. Outgoing messages go through [`Link::send`] instead.
#[derive(Debug)]
pub enum Input {
    /// The driver has a new connection and has authenticated `peer` on it. It replaces the previous connection.
    Connected {
        /// The node at the other end.
        peer: NodeId,
    },
    /// A frame arrived on the connection.
    Frame(Bytes),
    /// The connection is gone.
    Disconnected,
    /// The driver has learned, for example from the membership, that `peer` now occupies the slot.
    Expected {
        /// The slot's occupant.
        peer: NodeId,
    },
    /// The driver has found a protocol violation in a message of the peer. The stream ends, and the peer gets the
    /// reason.
    ProtocolViolation {
        /// A description of the violation.
        why: String,
    },
    /// The time of [`Link::next_deadline`] has come.
    DeadlinePassed,
}

/// A notification or an action for the driver.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// A message to deliver.
    Message {
        /// The sender.
        from: NodeId,
        /// The message. It shares the frame's memory.
        bytes: Bytes,
    },
    /// An event to deliver.
    Event(PeerEvent),
    /// The driver must write the frames that [`Link::poll_frame`] still returns, and then close the connection.
    Close {
        /// The cause.
        reason: Reason,
    },
}

/// A change in the connection or stream to a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerEvent {
    /// There is a connection.
    Up {
        /// The node at the other end.
        peer: NodeId,
        /// Protocol version until the next `Down`.
        version: u16,
        /// Whether an existing stream continues. Otherwise a new one begins.
        resumed: bool,
    },
    /// The connection is lost. Messages sent meanwhile wait in the queue, as far as it has space.
    Down {
        /// The node that was at the other end.
        peer: NodeId,
        /// The cause.
        reason: Reason,
    },
    /// The stream with this incarnation of the peer has ended, because one side has lost its state. Unacknowledged
    /// messages may or may not have arrived, and are not resent.
    Ended {
        /// The peer of the stream.
        peer: NodeId,
        /// How many messages had not been acknowledged.
        unacknowledged: usize,
    },
    /// Connecting to the peer has failed, or one side has rejected the connection. The driver reports this, once for
    /// each new reason.
    Unreachable {
        /// The peer.
        peer: NodeId,
        /// A description of the failure.
        why: String,
    },
}

/// Why a connection ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Reason {
    /// The connection broke, or the other side closed it.
    #[error("connection lost")]
    Broken,
    /// A newer connection replaced it.
    #[error("replaced by a newer connection")]
    Replaced,
    /// No frame arrived for this long.
    #[error("no data received for {} ms", .0.as_millis())]
    Silent(Duration),
    /// The slot belongs to a newer incarnation.
    #[error("the slot belongs to a newer incarnation")]
    Superseded,
    /// The peer rejected the connection, with this explanation.
    #[error("rejected by the peer: {0}")]
    RefusedByPeer(String),
    /// This node rejected the connection, with this explanation.
    #[error("rejected: {0}")]
    Refused(String),
}

/// Why a message was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// Longer than [`MESSAGE_BYTES_MAX`].
    #[error("message too long ({bytes} bytes)")]
    TooLong {
        /// Its length, in bytes.
        bytes: usize,
    },
    /// The queue is full until the peer acknowledges more.
    #[error("the send queue for this node is full")]
    Full,
    /// The destination is unknown: no peer has its slot, or the slot belongs to another generation.
    #[error("unknown node")]
    Gone,
}

#[derive(Debug)]
enum ConnectionState {
    None,
    /// The peer's hello has not arrived yet.
    AwaitingHello {
        peer: NodeId,
    },
    Open,
    /// The connection is to be closed, after a refusal frame with `explanation` if there is one.
    Closing {
        explanation: Option<String>,
    },
}

/// One side of the stream between two nodes.
#[derive(Debug)]
pub struct Link {
    config: Config,
    /// Identifies this node's side of the stream. Increases when this node loses the stream's state.
    session: u64,
    /// The newest known generation of the peer.
    peer: NodeId,
    /// The newest known session of this generation of the peer; 0 until its first hello.
    session_peer: u64,
    /// The highest hello count received from `session_peer`.
    hello_count_peer: u64,
    /// The number of hellos that this link has sent.
    hello_count: u64,
    /// Whether the stream has had a connection.
    begun: bool,
    queue: SendQueue,
    /// The number of the peer's last message that was passed to the driver.
    received: u64,
    /// The bytes received since the last acknowledgement was sent.
    unacknowledged_bytes: usize,
    is_ack_due: bool,
    connection: ConnectionState,
    /// Whether this node's hello has yet to be sent on this connection.
    hello_due: bool,
    received_at: Duration,
    sent_at: Duration,
    outputs: VecDeque<Output>,
}

impl Link {
    /// Creates a link to `peer`. `session` must not be 0, and must exceed every session that this node has used towards
    /// the same slot.
    pub fn new(config: Config, session: u64, peer: NodeId) -> Self {
        let queue = SendQueue::new(config.queue_bytes_max.max(QUEUE_BYTES_MIN));
        Self {
            config,
            session: session.max(1),
            peer,
            session_peer: 0,
            hello_count_peer: 0,
            hello_count: 0,
            begun: false,
            queue,
            received: 0,
            unacknowledged_bytes: 0,
            is_ack_due: false,
            connection: ConnectionState::None,
            hello_due: false,
            received_at: Duration::ZERO,
            sent_at: Duration::ZERO,
            outputs: VecDeque::new(),
        }
    }

    /// The peer, in its newest known generation.
    pub const fn peer(&self) -> NodeId {
        self.peer
    }

    /// The session in use; the next link to the same slot needs a higher one.
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// Whether the peer's hello has been accepted, so that messages flow.
    pub const fn is_up(&self) -> bool {
        matches!(self.connection, ConnectionState::Open)
    }

    /// Whether the send queue has space for a message of `bytes`.
    pub const fn has_space(&self, bytes: usize) -> bool {
        self.queue.has_space(bytes)
    }

    /// Queues a message.
    ///
    /// # Errors
    /// [`SendError`]; the link is unchanged.
    pub fn send(&mut self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(SendError::TooLong { bytes: message.len() });
        }
        if to != self.peer {
            return Err(SendError::Gone);
        }
        if self.queue.push(message) { Ok(()) } else { Err(SendError::Full) }
    }

    /// Processes an input without blocking. `now` is monotonic time since any fixed moment.
    pub fn handle(&mut self, input: Input, now: Duration) {
        match input {
            Input::Connected { peer } => self.connected(peer, now),
            Input::Frame(bytes) => self.frame(bytes, now),
            Input::Disconnected => self.disconnect(Reason::Broken),
            Input::Expected { peer } => self.expected(peer),
            Input::ProtocolViolation { why } => {
                self.outputs.retain(|output| !matches!(output, Output::Message { .. }));
                self.refuse(why);
                self.lose_stream();
            }
            Input::DeadlinePassed => self.deadline_passed(now),
        }
    }

    /// Returns the next output. Drain the outputs after every [`Link::handle`].
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call `handle(DeadlinePassed)`. The deadline moves with every frame; an early call is harmless.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let timeout_at = self.received_at + self.config.silence;
        match self.connection {
            ConnectionState::None | ConnectionState::Closing { .. } => None,
            ConnectionState::AwaitingHello { .. } => Some(timeout_at),
            // A keepalive is already due, and waits until the connection is writable.
            ConnectionState::Open if self.is_ack_due => Some(timeout_at),
            ConnectionState::Open => Some(timeout_at.min(self.sent_at + self.config.keepalive)),
        }
    }

    /// Appends the next outgoing frame to `frame`, and returns whether there was one. Call it when the connection is
    /// writable: the frame holds as many of the queued messages as fit.
    pub fn poll_frame(&mut self, now: Duration, frame: &mut Vec<u8>) -> bool {
        if matches!(self.connection, ConnectionState::None) {
            return false;
        }
        if self.hello_due {
            self.hello_due = false;
            self.hello_count += 1;
            wire::encode_hello(&self.hello(), frame);
            self.sent_at = now;
            return true;
        }
        let sent = match &mut self.connection {
            ConnectionState::None | ConnectionState::AwaitingHello { .. } => false,
            ConnectionState::Closing { explanation } => match explanation.take() {
                Some(explanation) => {
                    wire::encode_refusal(&explanation, frame);
                    true
                }
                None => false,
            },
            ConnectionState::Open => self.queue.fill(self.received, frame) || self.append_ack_if_due(frame),
        };
        if sent {
            self.sent_at = now;
            self.is_ack_due = false;
            self.unacknowledged_bytes = 0;
        }
        sent
    }

    fn append_ack_if_due(&self, frame: &mut Vec<u8>) -> bool {
        if self.is_ack_due {
            wire::encode_acknowledgement(self.received, frame);
        }
        self.is_ack_due
    }

    fn connected(&mut self, peer: NodeId, now: Duration) {
        self.disconnect(Reason::Replaced);
        self.connection = ConnectionState::AwaitingHello { peer };
        self.hello_due = true;
        self.received_at = now;
        self.sent_at = now;
    }

    fn disconnect(&mut self, reason: Reason) {
        if self.is_up() {
            self.outputs.push_back(Output::Event(PeerEvent::Down { peer: self.peer, reason }));
        }
        self.connection = ConnectionState::None;
        self.hello_due = false;
    }

    /// Closes the connection after sending the peer an explanation.
    fn refuse(&mut self, explanation: String) {
        let reason = Reason::Refused(explanation.clone());
        self.close(reason, Some(explanation));
    }

    fn close(&mut self, reason: Reason, explanation: Option<String>) {
        if matches!(self.connection, ConnectionState::None | ConnectionState::Closing { .. }) {
            return;
        }
        if self.is_up() {
            self.outputs.push_back(Output::Event(PeerEvent::Down { peer: self.peer, reason: reason.clone() }));
        }
        self.connection = ConnectionState::Closing { explanation };
        self.outputs.push_back(Output::Close { reason });
    }

    fn expected(&mut self, peer: NodeId) {
        if peer.slot != self.peer.slot || peer.generation <= self.peer.generation {
            return;
        }
        if self.is_up() {
            self.close(Reason::Superseded, Some(superseded_explanation(self.peer, peer)));
        }
        self.end_stream(peer);
    }

    fn deadline_passed(&mut self, now: Duration) {
        if matches!(self.connection, ConnectionState::None | ConnectionState::Closing { .. }) {
            return;
        }
        if now.saturating_sub(self.received_at) >= self.config.silence {
            return self.close(Reason::Silent(self.config.silence), None);
        }
        if self.is_up() && now.saturating_sub(self.sent_at) >= self.config.keepalive {
            self.is_ack_due = true;
        }
    }

    fn frame(&mut self, bytes: Bytes, now: Duration) {
        if matches!(self.connection, ConnectionState::None | ConnectionState::Closing { .. }) {
            return;
        }
        self.received_at = now;
        match (&self.connection, LinkFrame::decode(bytes)) {
            (_, Err(Malformed(what))) => self.refuse(format!("{} sent {what}", self.peer)),
            (_, Ok(LinkFrame::Refusal { explanation })) => self.close(Reason::RefusedByPeer(explanation), None),
            (ConnectionState::AwaitingHello { peer }, Ok(LinkFrame::Hello(hello))) => self.on_hello(*peer, &hello),
            (ConnectionState::Open, Ok(LinkFrame::Data { received, first, messages })) => {
                self.acknowledged(received);
                self.data(first, messages);
            }
            (ConnectionState::Open, Ok(LinkFrame::Acknowledgement { received })) => self.acknowledged(received),
            _ => self.refuse(format!("{} sent a frame out of order", self.peer)),
        }
    }

    fn acknowledged(&mut self, received: u64) {
        if !self.queue.acknowledge(received) {
            self.refuse(format!("{} acknowledged message {received}, which was never sent", self.peer));
        }
    }

    fn data(&mut self, first: u64, messages: Messages) {
        // The hellos have fixed the resume point, and a connection preserves order, so there can be no gap or
        // duplicate.
        if Some(first) != self.received.checked_add(1) {
            return self.refuse(format!("{} sent message {first} after {}", self.peer, self.received));
        }
        for message in messages {
            if !self.is_up() {
                return;
            }
            match message {
                Ok(bytes) => {
                    self.received += 1;
                    self.unacknowledged_bytes += bytes.len() + queue::OVERHEAD_BYTES;
                    self.outputs.push_back(Output::Message { from: self.peer, bytes });
                }
                Err(Malformed(what)) => self.refuse(format!("{} sent {what}", self.peer)),
            }
        }
        self.is_ack_due |= self.unacknowledged_bytes >= ACKNOWLEDGE_AFTER_BYTES;
    }
}
