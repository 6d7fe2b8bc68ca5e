//! The inputs and outputs of the node's state machine. The *driver* is the code that performs its I/O.

use std::net::SocketAddrV6;

use cluster::engine::io as membership;
use dlm::{NodeId, Subjects};

/// An event that the driver passes to the node. Lock requests go through [`Node::lock`](crate::engine::Node::lock)
/// instead.
#[derive(Debug, Clone)]
pub enum Input {
    /// An input for the membership engine, from the driver or an operator. The node generates
    /// [`membership::Input::Recovered`] itself.
    Membership(membership::Input),
    /// A message from a peer. While both members are alive, their messages arrive exactly once and in order.
    Frame {
        /// The authenticated sender.
        from: NodeId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// The reply to [`Output::Scan`]: the journal is consistent.
    Scanned {
        /// The failed node that wrote the journal.
        victim: cluster::id::NodeId,
        /// The locks that cover the blocks in the journal.
        subjects: Subjects,
    },
    /// The reply to [`Output::Replay`]: all blocks are durably written in place, and the journal is closed.
    Replayed {
        /// The failed node that wrote the journal.
        victim: cluster::id::NodeId,
    },
}

/// A request or an event from the node. The driver must handle them in order.
#[allow(clippy::large_enum_variant)] // Epochs are large and rare; a box would have to be opened in every pattern.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// A request of the membership engine for the disk, the clock or the network, or one of its events. After
    /// `Evicted` (evicted) and `Left`, all locks are void.
    Membership(membership::Output),
    /// An event of the lock manager for its local users, such as a grant or a blocking callback.
    Locks(dlm::Output),
    /// Send a message over the stream to a peer.
    Send {
        /// The receiver.
        to: NodeId,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// Keep streams to exactly these members, at these addresses. A peer without an address will connect to this node.
    Peers(Vec<(NodeId, Vec<SocketAddrV6>)>),
    /// Read the victim's journal and settle its last record, then reply with [`Input::Scanned`]. The victim is fenced,
    /// and no other node recovers it. The scan's writes must end as those of a replay must.
    Scan {
        /// The failed node that wrote the journal.
        victim: cluster::id::NodeId,
    },
    /// Replay the victim's journal, then reply with [`Input::Replayed`]. A replay that has begun must end before the
    /// driver inputs [`Leave`](membership::Input::Leave) or [`Drained`](membership::Input::Drained), because another
    /// node then replays the same journal.
    Replay {
        /// The failed node that wrote the journal.
        victim: cluster::id::NodeId,
    },
    /// From the driver to its client: messages between this node and a live member were lost, so lock requests may
    /// never get a reply. The client must stop, and input an unclean [`Leave`](membership::Input::Leave).
    StreamLost {
        /// The other end of the stream.
        peer: NodeId,
    },
    /// From the driver to its client: the disk had lost its keys and its persistent reservation, and with them its
    /// exclusion of fenced nodes. The driver itself tries to restore them.
    ReservationLost,
    /// A peer has violated the protocol. The driver should log the peer and disconnect it.
    ProtocolViolation {
        /// The sender of the invalid message.
        peer: NodeId,
        /// The violation.
        what: InvalidMessage,
    },
}

/// A protocol violation in a peer's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    /// The message is malformed or of an unknown type.
    #[error("unknown or malformed message")]
    Form,
    /// The fragments of a journal scan are out of sequence, or exceed the limits.
    #[error("inconsistent fragments of a journal recovery report")]
    Parts,
    /// The lock manager has rejected the frame.
    #[error("{0}")]
    Locks(dlm::Fault),
}
