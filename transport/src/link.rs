//! The stream of messages between this node and one other, over connections that break.
//!
//! Laws
//! * While both nodes stay what they are, each message arrives exactly once, in the order in which it was sent, however
//!   often the connection breaks and wherever it breaks.
//! * A message reaches the generation of the peer that it was sent to, or nobody.
//! * When a stream ends before its time, both owners are told ([`Output::Ended`]). Nothing of it arrives later.
//! * This module does no I/O and reads no clock. What it keeps is bounded by [`Config::queue_bytes_max`] and one frame.
//!
//! # How
//! A stream is named by two sessions, one of each side. Sessions of a node towards another only rise, so a pair of them
//! never comes back. Messages have numbers in their stream, from 1. They stay in a queue until the peer has
//! acknowledged them; every data frame acknowledges, and where none goes, the keepalive does.
//!
//! Each connection starts with a hello in both directions: protocol versions, session, the session of the other side as far as
//! it is known, the number of the last message received from that, and how many hellos there have been. So both know what to send
//! again, and a connection that was under way for long is known as such. A side that sees a newer
//! session or generation than it knew ends its stream and begins the next one.
//!
//! What is queued while the connection cannot take more goes out in one frame: [`Link::poll_frame`] makes a frame only
//! when it is asked for one.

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
use queue::Queue;
use stream::over;
use wire::{Frame, Malformed, Messages};

pub use wire::{FRAME_BYTES_MAX, HELLO_BYTES, MESSAGE_BYTES_MAX};

/// How much may arrive before it is acknowledged without waiting for a frame that goes the other way, in bytes. Well below the
/// smallest queue, so that a sender never waits for a keepalive.
const ACKNOWLEDGE_AFTER_BYTES: usize = 64 << 10;
/// The smallest queue, in bytes; see [`Config::queue_bytes_max`].
pub const QUEUE_BYTES_MIN: usize = 4 * ACKNOWLEDGE_AFTER_BYTES;

/// What a link is told once.
#[derive(Clone, Debug)]
pub struct Config {
    /// Protocol versions that this node speaks. Both sides use the newest one that both speak.
    pub versions: RangeInclusive<u16>,
    /// After how much silence of our own a frame is sent that says nothing but that we are here.
    pub keepalive: Duration,
    /// After how much silence of the peer the connection counts as broken. Several times `keepalive`.
    pub silence: Duration,
    /// How much may wait for its acknowledgement, in bytes; at least [`QUEUE_BYTES_MIN`], smaller values count as that.
    pub queue_bytes_max: usize,
}

/// Everything that can happen to a link, except that the owner sends something ([`Link::send`]).
#[derive(Debug)]
pub enum Input {
    /// There is a new connection, and whoever made it has proof that `peer` is at its other end. It takes the place of the one before.
    Connected {
        /// Who is at the other end.
        peer: NodeId,
    },
    /// A frame arrived on the connection.
    Frame(Bytes),
    /// The connection is gone.
    Disconnected,
    /// The owner knows from elsewhere that the slot belongs to this node now.
    Expected {
        /// Who has the slot.
        peer: NodeId,
    },
    /// The owner can make nothing of a message of the peer: the stream ends, and the peer is told why.
    Nonsense {
        /// What is wrong, in words.
        why: String,
    },
    /// The time of [`Link::next_deadline`] came.
    DeadlinePassed,
}

/// What the owner and the connection have to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// A message for the owner.
    Message {
        /// Who sent it.
        from: NodeId,
        /// The message, a part of the frame's memory.
        bytes: Bytes,
    },
    /// The stream has a connection.
    Up {
        /// Who is at the other end.
        peer: NodeId,
        /// Protocol version for as long as this connection lasts.
        version: u16,
        /// The stream goes on where it was; otherwise it begins.
        resumed: bool,
    },
    /// The stream has no connection any more; what is sent waits in the queue.
    Down {
        /// Who was at the other end.
        peer: NodeId,
        /// Why.
        reason: Reason,
    },
    /// The stream with this incarnation of the peer is over: it, or this side, has lost what belongs to it. Messages that were not
    /// acknowledged may or may not have arrived, and will not be sent again.
    Ended {
        /// Whose stream it was.
        peer: NodeId,
        /// How many messages had not been acknowledged.
        unacknowledged: usize,
    },
    /// Write what [`Link::poll_frame`] still has, and close the connection.
    Close {
        /// Why.
        reason: Reason,
    },
}

/// Why a connection ended.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Reason {
    /// The connection broke, or the other side closed it.
    #[error("connection lost")]
    Broken,
    /// A newer connection took its place.
    #[error("replaced by a newer connection")]
    Replaced,
    /// Nothing was heard for too long.
    #[error("no data received for {} ms", .0.as_millis())]
    Silent(Duration),
    /// The slot belongs to a newer node.
    #[error("the slot belongs to a newer incarnation")]
    Superseded,
    /// The peer refused.
    #[error("rejected by the peer: {0}")]
    RefusedByPeer(String),
    /// This node refused.
    #[error("rejected: {0}")]
    Refused(String),
}

/// Why a message was not taken.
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
    /// Nobody of that name is there: no such slot, or it belongs to another generation.
    #[error("unknown node")]
    Gone,
}

#[derive(Debug)]
enum Connection {
    None,
    /// The peer's hello has not come yet.
    Greeting {
        peer: NodeId,
    },
    Open,
    /// To be closed when `words` have been sent.
    Closing {
        words: Option<String>,
    },
}

/// One side of the stream between two nodes.
#[derive(Debug)]
pub struct Link {
    config: Config,
    /// Names our side of the stream. Rises when we lose what belongs to it.
    session: u64,
    /// The newest generation that is known.
    peer: NodeId,
    /// The newest known session of this generation of the peer; 0 until its first hello.
    session_peer: u64,
    /// The highest count in a hello of `session_peer`.
    hello_count_peer: u64,
    /// How many hellos we have made.
    hello_count: u64,
    /// The stream has had a connection.
    begun: bool,
    queue: Queue,
    /// Number of the last message of the peer that was given to the owner.
    received: u64,
    /// How much arrived since `received` was last told to the peer, in bytes.
    unacknowledged_bytes: usize,
    acknowledge: bool,
    connection: Connection,
    /// Our hello has not been sent on this connection yet.
    hello_due: bool,
    heard_at: Duration,
    sent_at: Duration,
    outputs: VecDeque<Output>,
}

impl Link {
    /// A link to `peer`. `session` must be higher than every session that this node used towards the same slot before, and not 0.
    pub fn new(config: Config, session: u64, peer: NodeId) -> Self {
        let queue = Queue::new(config.queue_bytes_max.max(QUEUE_BYTES_MIN));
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
            acknowledge: false,
            connection: Connection::None,
            hello_due: false,
            heard_at: Duration::ZERO,
            sent_at: Duration::ZERO,
            outputs: VecDeque::new(),
        }
    }

    /// The node that this link leads to, in its newest known generation.
    pub const fn peer(&self) -> NodeId {
        self.peer
    }

    /// The session in use; the next link to the same slot needs a higher one.
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// Both hellos have come and the peer may be sent to without waiting.
    pub const fn is_up(&self) -> bool {
        matches!(self.connection, Connection::Open)
    }

    /// Room for a message of `bytes`.
    pub const fn has_room(&self, bytes: usize) -> bool {
        self.queue.has_room(bytes)
    }

    /// Puts a message into the queue.
    ///
    /// # Errors
    /// [`SendError`]; nothing has changed then.
    pub fn send(&mut self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(SendError::TooLong { bytes: message.len() });
        }
        if to != self.peer {
            return Err(SendError::Gone);
        }
        if self.queue.push(message) { Ok(()) } else { Err(SendError::Full) }
    }

    /// Never blocks. `now` is the time since any fixed moment, and never goes back.
    pub fn handle(&mut self, input: Input, now: Duration) {
        match input {
            Input::Connected { peer } => self.connected(peer, now),
            Input::Frame(bytes) => self.frame(bytes, now),
            Input::Disconnected => self.disconnect(Reason::Broken),
            Input::Expected { peer } => self.expected(peer),
            Input::Nonsense { why } => {
                self.outputs.retain(|output| !matches!(output, Output::Message { .. }));
                self.refuse(why);
                self.lose_stream();
            }
            Input::DeadlinePassed => self.deadline_passed(now),
        }
    }

    /// Next thing to do. Drain it after every [`Link::handle`].
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call `handle(DeadlinePassed)`. It moves with every frame; calling too early does no harm.
    pub fn next_deadline(&self) -> Option<Duration> {
        let silent = self.heard_at + self.config.silence;
        match self.connection {
            Connection::None | Connection::Closing { .. } => None,
            Connection::Greeting { .. } => Some(silent),
            // A frame is due already, and waits for the connection to take it.
            Connection::Open if self.acknowledge => Some(silent),
            Connection::Open => Some(silent.min(self.sent_at + self.config.keepalive)),
        }
    }

    /// Appends the next frame for the connection to `frame`, if there is one. To be called when the connection can take more:
    /// all that is queued until then goes into it, as far as it fits.
    pub fn poll_frame(&mut self, now: Duration, frame: &mut Vec<u8>) -> bool {
        if matches!(self.connection, Connection::None) {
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
            Connection::None | Connection::Greeting { .. } => false,
            Connection::Closing { words } => words.take().inspect(|words| wire::encode_refusal(words, frame)).is_some(),
            Connection::Open => self.queue.fill(self.received, frame) || self.acknowledge_alone(frame),
        };
        if sent {
            self.sent_at = now;
            self.acknowledge = false;
            self.unacknowledged_bytes = 0;
        }
        sent
    }

    fn acknowledge_alone(&self, frame: &mut Vec<u8>) -> bool {
        if self.acknowledge {
            wire::encode_acknowledgement(self.received, frame);
        }
        self.acknowledge
    }

    fn connected(&mut self, peer: NodeId, now: Duration) {
        self.disconnect(Reason::Replaced);
        self.connection = Connection::Greeting { peer };
        self.hello_due = true;
        self.heard_at = now;
        self.sent_at = now;
    }

    fn disconnect(&mut self, reason: Reason) {
        if self.is_up() {
            self.outputs.push_back(Output::Down { peer: self.peer, reason });
        }
        self.connection = Connection::None;
        self.hello_due = false;
    }

    /// Closes the connection after telling the peer why.
    fn refuse(&mut self, words: String) {
        let reason = Reason::Refused(words.clone());
        self.close(reason, Some(words));
    }

    fn close(&mut self, reason: Reason, words: Option<String>) {
        if matches!(self.connection, Connection::None | Connection::Closing { .. }) {
            return;
        }
        if self.is_up() {
            self.outputs.push_back(Output::Down { peer: self.peer, reason: reason.clone() });
        }
        self.connection = Connection::Closing { words };
        self.outputs.push_back(Output::Close { reason });
    }

    fn expected(&mut self, peer: NodeId) {
        if peer.slot != self.peer.slot || peer.generation <= self.peer.generation {
            return;
        }
        if self.is_up() {
            self.close(Reason::Superseded, Some(over(self.peer, peer)));
        }
        self.end_stream(peer);
    }

    fn deadline_passed(&mut self, now: Duration) {
        if matches!(self.connection, Connection::None | Connection::Closing { .. }) {
            return;
        }
        if now.saturating_sub(self.heard_at) >= self.config.silence {
            return self.close(Reason::Silent(self.config.silence), None);
        }
        if self.is_up() && now.saturating_sub(self.sent_at) >= self.config.keepalive {
            self.acknowledge = true;
        }
    }

    fn frame(&mut self, bytes: Bytes, now: Duration) {
        if matches!(self.connection, Connection::None | Connection::Closing { .. }) {
            return;
        }
        self.heard_at = now;
        match (&self.connection, Frame::decode(bytes)) {
            (_, Err(Malformed(what))) => self.refuse(format!("{} sent {what}", self.peer)),
            (_, Ok(Frame::Refusal { words })) => self.close(Reason::RefusedByPeer(words), None),
            (Connection::Greeting { peer }, Ok(Frame::Hello(hello))) => self.greeted(*peer, &hello),
            (Connection::Open, Ok(Frame::Data { received, first, messages })) => {
                self.acknowledged(received);
                self.data(first, messages);
            }
            (Connection::Open, Ok(Frame::Acknowledgement { received })) => self.acknowledged(received),
            _ => self.refuse(format!("{} sent a frame out of order", self.peer)),
        }
    }

    fn acknowledged(&mut self, received: u64) {
        if !self.queue.acknowledge(received) {
            self.refuse(format!("{} acknowledged message {received}, which was never sent", self.peer));
        }
    }

    fn data(&mut self, first: u64, messages: Messages) {
        // Both hellos agreed on where to go on, and a connection keeps its order: there are neither gaps nor repetitions.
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
        self.acknowledge |= self.unacknowledged_bytes >= ACKNOWLEDGE_AFTER_BYTES;
    }
}
