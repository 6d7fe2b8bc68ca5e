//! What goes into a lockspace, and what comes out.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::RangeInput;
use crate::mode::Mode;
use crate::name::{Epoch, GlimpseId, LockId, NodeId, RangeId, ResourceName, Subject};
use crate::ranges::RangeAnswer;
use crate::value::Value;
use crate::wire::{FrameError, Refusal};

/// Everything that can happen to a lockspace. Read this enum first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// We want a new lock. Answered by [`Output::Granted`] or [`Output::Refused`].
    Request {
        /// Higher than all that this node has used before.
        lock: LockId,
        /// On what.
        name: ResourceName,
        /// Which mode.
        mode: Mode,
        /// If it cannot be had at once.
        manner: Manner,
    },
    /// A resource that nobody else can know yet, because we have just made what it stands for: we become its master and
    /// hold the lock at once, without a message. [`Output::Registered`] says when others may learn the name.
    Create {
        /// Higher than all that this node has used before.
        lock: LockId,
        /// What has been made.
        name: ResourceName,
        /// Which mode.
        mode: Mode,
    },
    /// A lock that we hold shall have another mode. Down ([`Mode::covers`]) it has it when the call returns, without an
    /// answer. Otherwise it keeps what both modes have in common ([`Mode::meet`]) until the answer comes; a refusal says
    /// what it has then.
    Convert {
        /// Held, and not being converted.
        lock: LockId,
        /// The new mode.
        mode: Mode,
        /// If it cannot be had at once.
        manner: Manner,
        /// The new value of the resource; only down from PW or EX.
        value: Option<Vec<u8>>,
    },
    /// A lock that we hold is gone when the call returns.
    Unlock {
        /// Held, and not being converted.
        lock: LockId,
        /// The new value of the resource; only from PW or EX.
        value: Option<Vec<u8>>,
    },
    /// What the lock waits for is not wanted any more. The answer comes all the same: it may have been granted by now.
    Cancel {
        /// Waits, or has just been answered.
        lock: LockId,
    },
    /// We want to know the value of a resource, and no lock on it. Answered by [`Output::Glimpsed`].
    Glimpse {
        /// Higher than all that this node has used before.
        glimpse: GlimpseId,
        /// Of what.
        name: ResourceName,
    },
    /// We want to know who has locks on a resource, to tell whoever waits for one. Answered by [`Output::Holders`].
    WhoHolds {
        /// Higher than all that this node has used before, also for glimpses.
        glimpse: GlimpseId,
        /// Which resource.
        name: ResourceName,
    },
    /// The answer to [`Output::Show`].
    Show {
        /// As in the question.
        asker: NodeId,
        /// As in the question.
        glimpse: GlimpseId,
        /// What the value would be if the lock were given up now; `None`: not known (any more).
        value: Option<Vec<u8>>,
    },
    /// What our owners want of ranges of files.
    Range(RangeInput),
    /// A frame of another node. Between two nodes frames arrive in order, none lost, none twice, as long as both live.
    Frame {
        /// Whose, verified.
        from: NodeId,
        /// What.
        bytes: Vec<u8>,
    },
    /// The members have agreed on another membership.
    Epoch(EpochRecord),
    /// This node can do no more harm: it reads and writes nothing. It is one that an epoch names as a victim, or will.
    Fenced {
        /// Who.
        victim: NodeId,
    },
    /// Its journal has been looked through. It is fenced.
    Scanned {
        /// Whose.
        victim: NodeId,
        /// What its changes belong to.
        subjects: Subjects,
    },
    /// Its journal has been replayed: the disk is current.
    Recovered {
        /// Whose.
        victim: NodeId,
    },
}

/// What to do with a wish that cannot be granted at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Manner {
    /// Refuse it ([`Refusal::WouldWait`]) instead of queueing it.
    pub try_only: bool,
    /// Grant this mode instead, if that one can be had at once. Of a conversion it has to cover what is held.
    pub alternate: Option<Mode>,
}

impl Manner {
    /// For a new lock in `mode` that is granted on arrival if no holder conflicts, even if other requests wait. It is
    /// encoded as an alternate mode equal to the requested one, which has no effect on masters of earlier releases.
    #[must_use]
    #[doc(hidden)]
    pub const fn overtaking(mode: Mode, try_only: bool) -> Self {
        Self { try_only, alternate: Some(mode) }
    }
}

/// A membership that all members agree on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EpochRecord {
    /// Higher than all before. A member may miss some in between.
    pub epoch: Epoch,
    /// Who takes part, by rising slot.
    pub members: Vec<NodeId>,
    /// Those of them who are about to leave, until they have left: they hand over what they master, and get nothing new.
    /// Such a node may leave, by another epoch, once its [`may_leave`](super::Lockspace::may_leave) says so. Whoever leaves
    /// without all that takes values with it.
    pub leaving: Vec<NodeId>,
    /// Who has not ended well and is not yet recovered, from this epoch and all before.
    pub victims: Vec<NodeId>,
    /// Who has ended well since the members last agreed: it had given back every lock.
    pub left: Vec<NodeId>,
    /// The last owner that each slot has had up to this epoch. News of later ones comes early; all others without a place above
    /// are over and recovered. Members and victims need not be named here.
    pub latest: Vec<NodeId>,
}

/// What the changes in a journal belong to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subjects {
    /// These.
    Some(BTreeSet<Subject>),
    /// Anything.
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

/// Everything that a lockspace asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// A wish has come true.
    Granted {
        /// Which lock.
        lock: LockId,
        /// What it holds now: what was asked for, or the alternate.
        mode: Mode,
        /// The resource's value, if anybody has set one.
        value: Option<Value>,
    },
    /// A wish has not come true.
    Refused {
        /// Which lock.
        lock: LockId,
        /// Why.
        reason: Refusal,
        /// What it holds as before; `None`: it was a new lock, and is gone.
        held: Option<Mode>,
    },
    /// Somebody waits because of a lock that we hold. May come again, and after the lock is in nobody's way any more.
    Blocking {
        /// Which lock.
        lock: LockId,
        /// What others wait for.
        wanted: Mode,
    },
    /// The answer to a glimpse: the value of the resource at some time since the question. `None`: nobody has set one, or
    /// nobody knows it without a lock.
    Glimpsed {
        /// Which one.
        glimpse: GlimpseId,
        /// What.
        value: Option<Arc<[u8]>>,
    },
    /// The other nodes that had locks on a resource at some time since the question, at most
    /// [`HOLDERS_MAX`](crate::HOLDERS_MAX). Victims that may hold it come first. Empty also while the resource has no
    /// master.
    Holders {
        /// Which question.
        glimpse: GlimpseId,
        /// Who.
        holders: Vec<NodeId>,
    },
    /// Somebody wants to know the value that this lock of ours allows to change. It stays ours. To be answered by
    /// [`Input::Show`] in any case, even if the lock is given up meanwhile.
    Show {
        /// Who asks.
        asker: NodeId,
        /// Its question.
        glimpse: GlimpseId,
        /// Our lock.
        lock: LockId,
    },
    /// The answer to a wish for a range.
    Range {
        /// Which one.
        wish: RangeId,
        /// What has become of it.
        answer: RangeAnswer,
    },
    /// Others may learn of a resource that we have created.
    Registered {
        /// Which.
        name: ResourceName,
    },
    /// For the stream to another member.
    Send {
        /// To whom.
        to: NodeId,
        /// What.
        frame: Vec<u8>,
    },
    /// A peer has sent what nobody who follows the protocol sends. It should be cut off, and asked to leave.
    Fault {
        /// Who.
        peer: NodeId,
        /// What.
        fault: Fault,
    },
    /// The members go on without us: every lock is void. The lockspace is over.
    Evicted,
}

/// What a peer has done wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// It cannot be read.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// It names a lock that does not exist, or not there.
    #[error("{0} refers to an unknown lock")]
    Lock(&'static str),
    /// It asks somebody who is not responsible.
    #[error("{0} was sent to the wrong node")]
    Place(&'static str),
    /// It has been said already, or is said too late.
    #[error("{0} arrived out of order")]
    Order(&'static str),
    /// It is about ranges of others, or more of its own than a node may have.
    #[error("a message refers to another node's byte ranges, or to too many ranges")]
    Ranges,
    /// It is more than a member may send to one that has not yet heard of its epoch.
    #[error("too many frames for an unknown epoch")]
    TooMuch,
}

/// A call that makes no sense: a mistake of the caller. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Misuse {
    /// There is no such lock.
    #[error("no such lock")]
    NoSuchLock,
    /// The identifier is not higher than those before.
    #[error("the lock ID is not greater than all earlier IDs")]
    IdNotFresh,
    /// The lock waits for something.
    #[error("the lock has a request pending")]
    Waits,
    /// A value is too long, or the lock does not allow to set one.
    #[error("the lock value block cannot be set")]
    Value,
    /// The name is known, so somebody else has made it.
    #[error("the resource already exists")]
    Exists,
    /// An alternate mode for a conversion does not cover what the lock holds: who is asked for more may not get less.
    #[error("the alternate mode is weaker than the granted mode")]
    Alternate,
    /// Not a member yet, or not any more.
    #[error("this node is not a member")]
    Outside,
    /// Who is about to leave creates nothing.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The epoch is not higher than the one before, or names two members with one slot.
    #[error("the epoch is not a valid successor of the current epoch")]
    Epoch,
    /// There are four billion; of ranges of one file [`crate::ranges::RANGES_MAX`].
    #[error("too many locks")]
    TooMany,
}
