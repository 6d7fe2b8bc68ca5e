//! Everything that can happen to a node, and everything that it asks for.

use std::net::SocketAddrV6;

use cluster::engine::io as membership;
use dlm::{NodeId, Subjects};

/// Everything that can happen. What users of locks want comes by [`Node::lock`](crate::engine::Node::lock).
#[derive(Debug, Clone)]
pub enum Input {
    /// What a driver or an administrator has for the membership. [`membership::Input::Recovered`] is this node's own affair.
    Membership(membership::Input),
    /// A message of another member. Between two members they arrive in order, none lost, none twice, as long as both live.
    Frame {
        /// Whose, verified.
        from: NodeId,
        /// What.
        bytes: Vec<u8>,
    },
    /// After [`Output::Scan`]: the journal was found sound, and this is what its changes belong to.
    Scanned {
        /// Whose journal.
        victim: cluster::id::NodeId,
        /// What they belong to.
        subjects: Subjects,
    },
    /// After [`Output::Replay`]: everything is in its place, durably, and the journal is closed.
    Replayed {
        /// Whose journal.
        victim: cluster::id::NodeId,
    },
}

/// Everything that a node asks for, to be done in this order.
#[allow(clippy::large_enum_variant)] // Epochs are large and rare; a box would have to be opened in every pattern.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// What the membership wants of disk, clock and network, and what it has to say. After
    /// [`Expelled`](membership::Output::Expelled) and [`Left`](membership::Output::Left) all locks are void.
    Membership(membership::Output),
    /// An answer to who uses locks.
    Locks(dlm::Output),
    /// For the stream to another member.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        bytes: Vec<u8>,
    },
    /// Streams are needed to these members and to no others, at these addresses. A node without an address will come by itself.
    Peers(Vec<(NodeId, Vec<SocketAddrV6>)>),
    /// Read this node's journal, and change nothing; then say [`Input::Scanned`]. It is certain that its node writes nothing any more,
    /// and that nobody else recovers it.
    Scan {
        /// Whose journal.
        victim: cluster::id::NodeId,
    },
    /// Replay it; then say [`Input::Replayed`]. Whoever has begun has to come to an end before it says
    /// [`Leave`](membership::Input::Leave) or [`Drained`](membership::Input::Drained): another node would replay the same journal.
    Replay {
        /// Whose journal.
        victim: cluster::id::NodeId,
    },
    /// Said by drivers: messages between this node and a member that lives were lost, so locks may never be answered. Stop, and say
    /// [`Leave`](membership::Input::Leave), not clean.
    StreamLost {
        /// The other one.
        peer: NodeId,
    },
    /// Said by drivers: the disk has forgotten its reservations, so it keeps nobody out who was fenced. Stop, and say
    /// [`Leave`](membership::Input::Leave), not clean; then join anew.
    ReservationLost,
    /// A peer has sent what nobody who follows the protocol sends. It should be named, and cut off.
    Nonsense {
        /// Who.
        peer: NodeId,
        /// What.
        what: Nonsense,
    },
}

/// What is wrong with a message of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nonsense {
    /// There is no message of this kind, or it has not the form of its kind.
    Form,
    /// Parts of a report on a journal do not follow each other, or are more than a journal can have.
    Parts,
    /// What its lock manager says.
    Locks(dlm::Fault),
}

impl std::fmt::Display for Nonsense {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Form => f.write_str("unknown or malformed message"),
            Self::Parts => f.write_str("inconsistent fragments of a journal recovery report"),
            Self::Locks(fault) => fault.fmt(f),
        }
    }
}
