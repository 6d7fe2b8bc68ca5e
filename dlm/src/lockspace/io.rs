//! The inputs, outputs and errors of a [`Lockspace`](super::Lockspace).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::RangeInput;
use crate::mode::Mode;
use crate::name::{Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName, Subject};
use crate::ranges::RangeAnswer;
use crate::value::LockValueBlock;
use crate::wire::{FrameError, Payload, Refusal};

/// An operation or event that the caller passes to a lockspace. Read this enum first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Requests a new lock. The reply is [`Output::Granted`] or [`Output::Refused`].
    Request {
        /// The ID of the new lock, higher than every lock ID that this node has used.
        lock: LockId,
        /// The resource to lock.
        name: ResourceName,
        /// The requested mode.
        mode: Mode,
        /// The request flags, which apply if the mode cannot be granted at once.
        flags: RequestFlags,
    },
    /// Locks a resource that no peer can know yet, because this node has just created the object behind it. This node
    /// becomes the master and holds the lock at once, without waiting for a message. [`Output::Registered`] says when
    /// peers may learn the name.
    Create {
        /// The ID of the new lock, higher than every lock ID that this node has used.
        lock: LockId,
        /// The new resource.
        name: ResourceName,
        /// The requested mode.
        mode: Mode,
    },
    /// Converts a held lock to another mode. A down-conversion ([`Mode::covers`]) is complete when the call returns,
    /// and has no reply. In any other conversion, the lock holds only what both modes have in common ([`Mode::meet`])
    /// until the reply arrives. A refusal states the mode that it holds afterwards.
    Convert {
        /// A granted lock without a pending conversion.
        lock: LockId,
        /// The new mode.
        mode: Mode,
        /// The request flags, which apply if the mode cannot be granted at once.
        flags: RequestFlags,
        /// The new LVB. Allowed only in a down-conversion from PW or EX.
        value: Option<Vec<u8>>,
        /// Bytes for the next holders. Ignored unless the lock is held in EX.
        payload: Option<Payload>,
    },
    /// Unlocks a held lock, which is gone when the call returns.
    Unlock {
        /// A granted lock without a pending conversion.
        lock: LockId,
        /// The new LVB. Allowed only if the lock is held in PW or EX.
        value: Option<Vec<u8>>,
        /// Bytes for the next holders. Ignored unless the lock is held in EX.
        payload: Option<Payload>,
    },
    /// Cancels the pending request of a lock. The request still gets its reply, which may be a grant.
    Cancel {
        /// A lock whose request is pending or has just completed.
        lock: LockId,
    },
    /// Reads the LVB of a resource without locking it. The reply is [`Output::Glimpsed`].
    Glimpse {
        /// The ID of the glimpse, higher than every glimpse ID that this node has used.
        glimpse: GlimpseId,
        /// The resource to read.
        name: ResourceName,
    },
    /// Asks which nodes hold locks on a resource, to explain why a request waits. The reply is [`Output::Holders`].
    WhoHolds {
        /// The ID of the query, from the same rising sequence as those of glimpses.
        glimpse: GlimpseId,
        /// The resource.
        name: ResourceName,
    },
    /// Supplies the current LVB for a glimpse, in reply to [`Output::GlimpseCallback`].
    GlimpseCallback {
        /// The requester of the glimpse, as in [`Output::GlimpseCallback`].
        requester: NodeId,
        /// The ID of the glimpse, as in [`Output::GlimpseCallback`].
        glimpse: GlimpseId,
        /// The LVB that the holder would set if it unlocked at this moment, or `None` if it does not know.
        value: Option<Vec<u8>>,
    },
    /// An operation on byte-range locks.
    Range(RangeInput),
    /// A frame from a peer. While both nodes are alive, their frames must arrive exactly once and in order.
    Frame {
        /// The authenticated sender.
        from: NodeId,
        /// The encoded frame.
        bytes: Vec<u8>,
    },
    /// The members have agreed on a new epoch.
    Epoch(EpochRecord),
    /// A node is fenced: it cannot read or write the disk. An epoch names it as a victim, or will do so.
    Fenced {
        /// The fenced node.
        victim: NodeId,
    },
    /// The journal of a victim has been scanned. This implies that the victim is fenced.
    Scanned {
        /// The owner of the journal.
        victim: NodeId,
        /// The resources to which the changes in the journal belong.
        subjects: Subjects,
    },
    /// The journal of a victim has been replayed, so the disk is current.
    Recovered {
        /// The owner of the journal.
        victim: NodeId,
    },
}

/// How to treat a lock request that cannot be granted at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequestFlags {
    /// Refuse the request ([`Refusal::WouldWait`]) instead of queueing it.
    pub try_only: bool,
    /// Grant this mode instead, if it can be granted at once. In a conversion, it must cover the held mode.
    pub alternate: Option<Mode>,
}

impl RequestFlags {
    /// The flags for a new lock in `mode` that is granted on arrival if no holder conflicts, even if other requests
    /// wait. This is encoded as an alternate mode equal to the requested one.
    #[must_use]
    pub const fn overtaking(mode: Mode, try_only: bool) -> Self {
        Self { try_only, alternate: Some(mode) }
    }
}

/// A membership that all members agree on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EpochRecord {
    /// The epoch's number, higher than all earlier ones. A member may skip epochs.
    pub epoch: Epoch,
    /// The members, sorted by slot.
    pub members: Vec<NodeId>,
    /// The members that are leaving cleanly, in each epoch until they have left. Their masterships move to other nodes,
    /// and they get no new ones. A later epoch may remove such a node once its
    /// [`may_leave`](super::Lockspace::may_leave) is true. If a node leaves without these steps, the LVBs that only it
    /// knows are lost.
    pub leaving: Vec<NodeId>,
    /// The nodes that failed or were evicted, in this epoch or an earlier one, and are not yet recovered.
    pub victims: Vec<NodeId>,
    /// The nodes that have left cleanly, holding no locks, since the members last agreed.
    pub left: Vec<NodeId>,
    /// The latest incarnation of each slot up to this epoch; members and victims may be omitted. An event about a later
    /// incarnation has arrived early. Any other incarnation that the lists above do not name has ended and is
    /// recovered.
    pub latest: Vec<NodeId>,
}

/// The resources to which the changes in a journal belong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subjects {
    /// Only these resources.
    Some(BTreeSet<Subject>),
    /// Any resource.
    All,
}

impl Subjects {
    pub(super) fn contain(&self, subject: Subject) -> bool {
        match self {
            Self::Some(subjects) => subjects.contains(&subject),
            Self::All => true,
        }
    }
}

/// A reply, callback or frame that a lockspace returns to its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// A request or conversion was granted.
    Granted {
        /// The lock.
        lock: LockId,
        /// The granted mode: the requested one or the alternate.
        mode: Mode,
        /// The resource's LVB, if one has been set.
        value: Option<LockValueBlock>,
    },
    /// A request or conversion was refused.
    Refused {
        /// The lock.
        lock: LockId,
        /// The reason for the refusal.
        reason: Refusal,
        /// The mode that the lock still holds. `None`: it was a new lock, and is gone.
        held: Option<Mode>,
    },
    /// A blocking callback: a request waits for a lock that this node holds. The callback may be repeated, and may
    /// arrive after the conflict has ended.
    Blocking {
        /// The lock.
        lock: LockId,
        /// The weakest mode that covers the blocked requests.
        wanted: Mode,
    },
    /// The reply to a glimpse.
    Glimpsed {
        /// The ID of the glimpse.
        glimpse: GlimpseId,
        /// The LVB at some time since the glimpse began. `None`: none is set, or it cannot be known without a lock.
        value: Option<Arc<[u8]>>,
    },
    /// The reply to [`Input::WhoHolds`]: the other nodes that held a mode above NL on the resource at some time since
    /// the query, at most [`HOLDERS_MAX`](crate::HOLDERS_MAX). Victims that may hold it come first. The list is also
    /// empty while the resource has no master.
    Holders {
        /// The ID of the query.
        glimpse: GlimpseId,
        /// The holders.
        holders: Vec<NodeId>,
    },
    /// A glimpse callback: a node asks for an LVB that this node's lock may change. The lock stays granted. The caller
    /// must always reply with [`Input::GlimpseCallback`], even if it has unlocked meanwhile.
    GlimpseCallback {
        /// The requester of the glimpse.
        requester: NodeId,
        /// The requester's ID for the glimpse.
        glimpse: GlimpseId,
        /// This node's PW or EX lock.
        lock: LockId,
    },
    /// The reply to a byte-range request.
    Range {
        /// The ID of the request.
        range_id: RangeId,
        /// The result.
        answer: RangeAnswer,
    },
    /// A resource from [`Input::Create`] is registered, so peers may learn its name.
    Registered {
        /// The resource.
        name: ResourceName,
    },
    /// A frame for the caller to send to a peer.
    Send {
        /// The receiver.
        to: NodeId,
        /// The encoded frame.
        frame: Vec<u8>,
    },
    /// A peer has violated the protocol. The caller should disconnect and evict it.
    Fault {
        /// The offending peer.
        peer: NodeId,
        /// The violation.
        fault: Fault,
    },
    /// This node has been evicted. All its locks are void, and the lockspace cannot be used again.
    Evicted,
}

/// A protocol violation by a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The frame cannot be decoded.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The message names a lock that does not exist, or not on that resource or in that state.
    #[error("{0} refers to an unknown lock")]
    Lock(&'static str),
    /// The message does not match the roles of its sender and receiver, as master or directory node.
    #[error("{0} was sent to the wrong node")]
    Place(&'static str),
    /// The message is a duplicate or comes too late.
    #[error("{0} arrived out of order")]
    Order(&'static str),
    /// The message names another node's ranges, or exceeds the limit of ranges per node.
    #[error("a message refers to another node's byte ranges, or to too many ranges")]
    Ranges,
    /// The peer has sent more frames than this node buffers for an epoch that it has not entered.
    #[error("too many frames for an unknown epoch")]
    TooMuch,
}

/// An invalid call, which is a bug in the caller. The lockspace is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Misuse {
    /// There is no such lock.
    #[error("no such lock")]
    NoSuchLock,
    /// The ID is not higher than all earlier ones.
    #[error("the lock ID is not greater than all earlier IDs")]
    IdNotFresh,
    /// The lock has a request pending.
    #[error("the lock has a request pending")]
    Waits,
    /// The LVB is too long, or the lock's mode or the conversion does not allow setting it.
    #[error("the lock value block cannot be set")]
    Value,
    /// The resource to be created is already known to this node.
    #[error("the resource already exists")]
    Exists,
    /// The alternate mode of a conversion does not cover the held mode. Asking for more must never yield less.
    #[error("the alternate mode is weaker than the granted mode")]
    Alternate,
    /// This node has not joined yet, or has been evicted.
    #[error("this node is not a member")]
    Outside,
    /// A leaving or suspended node cannot create resources.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The epoch is not higher than the current one, or lists two members with the same slot.
    #[error("the epoch is not a valid successor of the current epoch")]
    Epoch,
    /// The table holds four billion locks or resources, or this node has [`crate::ranges::RANGES_MAX`] ranges of one
    /// file.
    #[error("too many locks")]
    TooMany,
}
