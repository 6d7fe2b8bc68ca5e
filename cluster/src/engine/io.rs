//! Everything that can happen to the engine, and everything that it can ask for.

use crate::area::layout::{RING_BYTES, SECTOR_BYTES, SLOT_BYTES};
use crate::area::person::{Fences, Person};
use crate::area::{Layout, Seal};
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, Nonce, SlotNo, Span, Tick};
use crate::times::Lease;

/// What the engine is told once.
#[derive(Debug, Clone)]
pub struct Config {
    /// Key and UUID from the header.
    pub seal: Seal,
    /// Shape of the area.
    pub layout: Layout,
    /// The lease from the header, for the first epoch.
    pub lease: Lease,
    /// What this node says about itself: how it can be reached, and fenced.
    pub person: Person,
    /// Source of the nonces and of random waits: 64 random bits, other ones for each process.
    pub seed: u64,
    /// This node can switch others off through fence agents.
    pub has_agent: bool,
    /// The user takes a node for dead that was silent for long (`fence=lease`).
    pub trusts_silence: bool,
    /// What clocks on the wall show at tick 0, in microseconds since 1970. Only people rely on it, who read the flight recorder.
    pub unix_at_zero: Tick,
}

/// Part of the area that is read at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Piece {
    /// All claim sectors.
    Claims,
    /// Beat sector and register of a slot.
    Slot(SlotNo),
    /// The flight recorder's ring of a slot.
    Ring(SlotNo),
}

impl Piece {
    /// Where it starts, in bytes from the start of the area, and how long it is, in bytes.
    #[must_use]
    pub fn range(&self, layout: &Layout) -> (u64, u64) {
        match self {
            Self::Claims => (layout.claims, SECTOR_BYTES * u64::from(layout.claim_count)),
            Self::Slot(slot) => (layout.slot(*slot), SLOT_BYTES),
            Self::Ring(slot) => (layout.ring(*slot), RING_BYTES),
        }
    }
}

/// Names a request to the disk; its answer carries it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub u64);

/// The request failed. A write may have been done in part, and may still be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IoFailed;

/// What nodes tell each other over the network. Only hints: nothing is unsafe when they are lost, late or doubled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// I am here; answer.
    Ping,
    /// I heard you.
    Pong,
    /// Something has changed on the disk.
    Look,
}

impl Message {
    /// The byte that stands for it in a frame.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Ping => 1,
            Self::Pong => 2,
            Self::Look => 3,
        }
    }

    /// The message that a byte stands for.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Ping),
            2 => Some(Self::Pong),
            3 => Some(Self::Look),
            _ => None,
        }
    }
}

/// A method of fencing that does something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rung {
    /// The disk is told to refuse the victim's writes and to drop those on their way.
    Reservation,
    /// A fence agent switches it off.
    Agent,
    /// Its process on this host is killed.
    SameHost,
}

impl std::fmt::Display for Rung {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Reservation => "reservation",
            Self::Agent => "fence agent",
            Self::SameHost => "same host",
        })
    }
}

/// Why a node is no member any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpelReason {
    /// The others have evicted it.
    Evicted,
    /// Somebody else writes its slot.
    SlotTaken,
    /// A write of its register failed: whether it landed, or will, is not known, so this generation may not vote again.
    RegisterFailed,
}

impl std::fmt::Display for ExpelReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Evicted => "the other nodes evicted it",
            Self::SlotTaken => "another node is writing to its slot",
            Self::RegisterFailed => "a write to the cluster area failed",
        })
    }
}

/// No slot is free for a node that wants to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full {
    /// So many nodes keep theirs until they are recovered.
    pub unrecovered: usize,
    /// Somebody lives who recovers them.
    pub is_served: bool,
}

impl std::fmt::Display for Full {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = self.unrecovered;
        if self.is_served {
            write!(f, "no free node slot; waiting for the recovery of {count} failed nodes")
        } else {
            write!(
                f,
                "no free node slot: {count} failed incarnations hold them, and no node is running to recover them; \
                 replay their journals while the volume is unmounted everywhere, then recreate the cluster area"
            )
        }
    }
}

/// Everything that can happen.
#[derive(Debug, Clone)]
pub enum Input {
    /// The time of [`next_deadline`](super::Engine::next_deadline) has come.
    DeadlinePassed,
    /// After [`Output::Register`] and before [`Input::Registered`]: what was found out about fencing here. Without it, all is as
    /// before.
    Equipped {
        /// How this node can be fenced.
        fences: Fences,
        /// Within this time its watchdog resets the machine; zero: it has none.
        watchdog: Span,
        /// It can switch others off.
        has_agent: bool,
    },
    /// The nonce of [`Output::Register`] is registered with the disk, or the disk knows no such thing.
    Registered,
    /// A write is complete.
    Written {
        /// Which.
        token: Token,
        /// How it ended.
        result: Result<(), IoFailed>,
    },
    /// A read is complete: the pieces that were asked for, in order.
    Read {
        /// Which.
        token: Token,
        /// The bytes.
        result: Result<Vec<Vec<u8>>, IoFailed>,
    },
    /// An authenticated peer sent something.
    Received {
        /// Who.
        from: Nonce,
        /// What.
        message: Message,
    },
    /// Somebody here wants to leave. Nothing of this node is on its way to the disk, but what the engine itself has asked for;
    /// failed writes count as for [`Input::Drained`].
    Leave {
        /// Everything is in its place, the journal is clean, and all locks are given back; else others will have to recover it.
        clean: bool,
    },
    /// An epoch names this node as [leaving](Epoch::leaving), and the others know by now what only it knew: it may go. Without
    /// this word it goes like one that was evicted, after [`hand_over`](crate::times::Times::hand_over).
    HandedOver {
        /// The epoch. If there is another one by now, everything has to be said again.
        epoch: u64,
    },
    /// After [`Output::Expelled`]: the gate is closed for good, and every write that had passed it was answered. Where one was
    /// answered with an error, [`drain`](crate::times::Times::drain) has passed since: it may have landed late.
    Drained,
    /// A fencing method is through.
    Fenced {
        /// The victim.
        victim: NodeId,
        /// The method.
        rung: Rung,
        /// Whether it is certain that the victim writes nothing any more.
        proven: bool,
    },
    /// After [`Output::AskGone`]: that process has exited. The engine waits for what may land late.
    Gone {
        /// Who it was.
        node: NodeId,
    },
    /// The process of this node has exited, on this host. May be said of every member and victim, unasked.
    Exited {
        /// Who it was.
        node: NodeId,
        /// A write of it may have been answered with an error, and land late. The engine waits for that.
        in_doubt: bool,
    },
    /// The victim's journal is recovered.
    Recovered {
        /// The victim.
        victim: NodeId,
    },
    /// An administrator says that this node is dead.
    ConfirmDead {
        /// Its slot.
        slot: SlotNo,
        /// Which owner.
        generation: Generation,
    },
    /// An administrator wants another lease.
    SetLease(Lease),
}

/// Everything that the engine asks for.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Register this nonce with the disk, then say [`Input::Registered`]. An older registration of this process is given up
    /// only now.
    Register {
        /// The key.
        nonce: Nonce,
    },
    /// Write to the area, durably.
    Write {
        /// To be answered with.
        token: Token,
        /// In bytes from the start of the area.
        place: u64,
        /// What.
        bytes: Vec<u8>,
    },
    /// Read from the area, not from a cache.
    Read {
        /// To be answered with.
        token: Token,
        /// What.
        pieces: Vec<Piece>,
    },
    /// Send to a peer, if it can be reached.
    Send {
        /// Whom.
        to: Nonce,
        /// What.
        message: Message,
    },
    /// This node is a member, with a lease.
    Joined {
        /// Its identity.
        node: NodeId,
        /// The epoch.
        epoch: Epoch,
    },
    /// There is a new epoch, and this node is in it.
    EpochChanged {
        /// The epoch.
        epoch: Epoch,
    },
    /// The gate may be open up to `until`, and no longer.
    LeaseUntil {
        /// Nothing may be submitted from then on: the lease's end less a guard.
        until: Tick,
    },
    /// Pet the hardware watchdog, now, before the gate opens, and if [`may_pet`](super::Engine::may_pet) says so. Never at
    /// another time.
    PetWatchdog,
    /// The lease has ended: the gate is closed, the kernel's caches are to be invalidated. It may open again.
    Frozen,
    /// The lease is valid again, and nobody has taken over.
    Thawed,
    /// This generation is over. Close the gate for good, abort the mount's connection, wait for what is on its way; then
    /// say [`Input::Drained`]. The engine joins again by itself. May come before [`Output::Joined`], to a node that wanted to
    /// found the cluster.
    Expelled {
        /// What it was.
        node: NodeId,
        /// Why.
        reason: ExpelReason,
    },
    /// Fence this node; then say [`Input::Fenced`].
    Fence {
        /// The victim.
        victim: NodeId,
        /// How.
        rung: Rung,
        /// What the victim said about itself.
        person: Person,
    },
    /// This node was a process of this boot of this host: say [`Input::Gone`] if it is certain that it has exited, and nothing
    /// if it is not. It is not to be killed: nothing is decided about it.
    AskGone {
        /// Who.
        node: NodeId,
        /// What it said about itself.
        person: Person,
    },
    /// Recover this node's journal; then say [`Input::Recovered`]. It is certain that the victim writes nothing any more,
    /// and that nobody else recovers it.
    Recover {
        /// The victim.
        victim: NodeId,
    },
    /// These nodes may hold locks, and there is no way to be certain that they are gone. Empty: there are none any more.
    Blocked {
        /// Who, and by what name.
        nodes: Vec<(NodeId, String)>,
    },
    /// These nodes have the volume, and they or this one want it alone. This one goes on trying. Said once in a generation.
    Occupied {
        /// Their names.
        by: Vec<String>,
    },
    /// These nodes have the volume, and have no protocol in common with this one, which goes on trying. Said once in a generation.
    OtherVersion {
        /// Their names.
        of: Vec<String>,
    },
    /// There is no slot for this node, which goes on trying; `None`: there is one again.
    Full(Option<Full>),
    /// This node is no member any more, and the engine is done. The watchdog stays armed until every write was answered.
    Left {
        /// Nobody has to recover anything.
        clean: bool,
    },
}
