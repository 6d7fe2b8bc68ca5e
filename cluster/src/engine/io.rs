//! The interface of the engine: its configuration, the inputs that the driver supplies, and the outputs that the driver
//! must perform.

use crate::area::descriptor::{Fences, NodeDescriptor};
use crate::area::layout::{RING_BYTES, SECTOR_BYTES, SLOT_BYTES};
use crate::area::{Layout, Seal};
use crate::engine::stall::StallProbe;
use crate::epoch::Epoch;
use crate::id::{Generation, NodeId, Nonce, SlotNo, Span, Tick};
use crate::times::{DeadAfter, Drain, Lease};

/// The configuration of an engine.
#[derive(Debug, Clone)]
pub struct Config {
    /// The key and UUID from the header of the cluster area.
    pub seal: Seal,
    /// The layout of the cluster area.
    pub layout: Layout,
    /// The lease from the header, for the first epoch.
    pub lease: Lease,
    /// The descriptor that this node publishes: how peers can reach it and fence it.
    pub descriptor: NodeDescriptor,
    /// The seed for nonces and random delays: 64 random bits that differ for each process.
    pub seed: u64,
    /// This node can power peers off through fence agents.
    pub has_agent: bool,
    /// The operator accepts a long absence of heartbeats as a fencing confirmation (`fence=lease`).
    pub trusts_silence: bool,
    /// The wall-clock time at tick 0, in microseconds since 1970. Only the timestamps of events use it.
    pub unix_at_zero: Tick,
}

/// A contiguous part of the cluster area to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Piece {
    /// All join request sectors.
    Claims,
    /// The heartbeat sector and the Paxos register of a slot.
    Slot(SlotNo),
    /// The event log ring of a slot.
    Ring(SlotNo),
}

impl Piece {
    /// The offset in the cluster area and the length, in bytes.
    #[must_use]
    pub fn range(&self, layout: &Layout) -> (u64, u64) {
        match self {
            Self::Claims => (layout.claims, SECTOR_BYTES * u64::from(layout.claim_count)),
            Self::Slot(slot) => (layout.slot(*slot), SLOT_BYTES),
            Self::Ring(slot) => (layout.ring(*slot), RING_BYTES),
        }
    }
}

/// Identifies a disk request. The completion carries the same token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub u64);

/// A disk request failed. A failed write may have reached the disk in part, and may still reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IoFailed;

/// A membership datagram. Datagrams are only hints: loss, delay and duplication do not affect safety.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// The sender is alive and requests a `Pong`.
    Ping,
    /// The reply to a `Ping`.
    Pong,
    /// The cluster area has changed; the receiver should read it soon.
    ReadArea,
}

impl Message {
    /// The byte that encodes the message in a datagram.
    #[must_use]
    pub const fn to_byte(self) -> u8 {
        match self {
            Self::Ping => 1,
            Self::Pong => 2,
            Self::ReadArea => 3,
        }
    }

    /// Decodes the byte of a message.
    #[must_use]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Ping),
            2 => Some(Self::Pong),
            3 => Some(Self::ReadArea),
            _ => None,
        }
    }
}

/// A fencing method that the driver performs against a victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FenceMethodKind {
    /// Preempts the victim's persistent reservation key, so that the disk rejects its writes. Those in flight must be
    /// aborted or have drained before the method succeeds.
    Reservation,
    /// A fence agent powers the victim's machine off.
    Agent,
    /// Kills the victim's process, which runs on this host.
    SameHost,
}

impl std::fmt::Display for FenceMethodKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Reservation => "reservation",
            Self::Agent => "fence agent",
            Self::SameHost => "same host",
        })
    }
}

/// The state of a machine, as a fence agent reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerState {
    /// It runs, or is paused.
    On,
    /// It is off.
    Off,
    /// The agent has failed, or its reply would not be reliable.
    Unknown,
}

/// Why this node has lost its membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipLossReason {
    /// Its peers have evicted it.
    Evicted,
    /// Another node writes to its slot.
    SlotTaken,
    /// A write of its Paxos register failed, or the register is corrupt. A failed write may have reached the disk or
    /// may still do so, so this incarnation must not vote again.
    RegisterFailed,
    /// Before its first lease, it has found a member of an unsupported release.
    UnsupportedMember,
}

impl std::fmt::Display for MembershipLossReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Evicted => "the other nodes evicted it",
            Self::SlotTaken => "another node is writing to its slot",
            Self::RegisterFailed => "a write to the cluster area failed",
            Self::UnsupportedMember => "another node runs an incompatible version of lunfs",
        })
    }
}

/// No slot is free for a joining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Full {
    /// The number of failed incarnations that keep their slots until they are recovered.
    pub unrecovered: usize,
    /// A node is running that can recover them.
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

/// An event that the driver reports to the engine.
#[derive(Debug, Clone)]
pub enum Input {
    /// The time of [`next_deadline`](super::Engine::next_deadline) has come.
    DeadlinePassed,
    /// Updates this node's fencing capabilities. It is optional, and counts only between [`Output::Register`] and
    /// [`Input::Registered`].
    Equipped {
        /// How this node can be fenced.
        fences: Fences,
        /// The timeout after which this node's watchdog resets the machine; zero if it has none.
        watchdog: Span,
        /// This node can power peers off through fence agents.
        has_agent: bool,
    },
    /// The nonce of [`Output::Register`] is registered with the disk, or the disk has no persistent reservations.
    Registered,
    /// A write has completed.
    Written {
        /// The token of the request.
        token: Token,
        /// The result.
        result: Result<(), IoFailed>,
    },
    /// A read has completed.
    Read {
        /// The token of the request.
        token: Token,
        /// One buffer for each requested piece, in order.
        result: Result<Vec<Vec<u8>>, IoFailed>,
    },
    /// A datagram has arrived from an authenticated peer.
    Received {
        /// The sender.
        from: Nonce,
        /// The message.
        message: Message,
    },
    /// This node is to leave the cluster. It must have no write in flight except those of the engine. Failed writes
    /// count as for [`Input::Drained`].
    Leave {
        /// All changes are written back, the journal is clean and all locks are unlocked. Otherwise a peer has to
        /// recover this node.
        clean: bool,
    },
    /// An epoch lists this node as [leaving](Epoch::leaving), and it has transferred its lock state to its peers, so it
    /// may leave. Without this input it leaves like an evicted node after
    /// [`transfer_limit`](crate::times::Times::transfer_limit).
    LocksTransferred {
        /// The epoch of the transfer. If a later one has been decided, the transfer must be repeated.
        epoch: u64,
    },
    /// The reply to [`Output::Evicted`]: the lease gate is closed permanently, and every write that passed it has
    /// completed. If one failed, it may reach the disk late, so [`drain`](super::Engine::drain) must have passed
    /// since.
    Drained,
    /// The fencing method that [`Output::Fence`] requested has finished.
    Fenced {
        /// The victim.
        victim: NodeId,
        /// The fencing method.
        method: FenceMethodKind,
        /// Whether it succeeded, so that the victim certainly submits no more writes.
        is_confirmed: bool,
    },
    /// The reply to [`Output::AskPower`]. The driver also reports `On`, before [`Input::Fenced`], if the agent has
    /// found the machine on when it powered it off.
    Power {
        /// The incarnation that the machine ran.
        node: NodeId,
        /// The state of the machine.
        state: PowerState,
    },
    /// The configuration of the fence agent has changed. The reply to a question in flight must be `Unknown`.
    AgentChanged,
    /// This node has lost the disk, and asks its peers to evict it. Its lease gate must be closed permanently, and its
    /// services must have stopped. Writes may be in flight; [`Input::Leave`] follows when they have completed.
    Resign,
    /// The reply to [`Output::AskGone`]: the process has exited. The engine waits the drain time for its late writes.
    Gone {
        /// The incarnation that the process ran.
        node: NodeId,
    },
    /// The process of a same-host peer has exited. The driver may report this for any member or victim without being
    /// asked.
    Exited {
        /// The incarnation that the process ran.
        node: NodeId,
        /// One of its writes may have failed and may reach the disk late. The engine then waits the drain time.
        in_doubt: bool,
    },
    /// The victim's journal is recovered.
    Recovered {
        /// The victim.
        victim: NodeId,
    },
    /// An operator confirms that an incarnation is dead.
    ConfirmDead {
        /// Its slot.
        slot: SlotNo,
        /// Its generation.
        generation: Generation,
    },
    /// An operator requests a different lease.
    SetLease(Lease),
    /// The operator changes the volume's `dead_after`.
    SetDeadAfter(DeadAfter),
    /// The operator changes the volume's drain time. `None` restores the one that derives from the lease.
    SetDrain(Option<Drain>),
    /// Whether this node runs services. They get more than the lease from the next heartbeat on.
    RunsServices(bool),
    /// Whether a network interface through which this node has reached its peers is up.
    HasLink(bool),
    /// The node is about to leave.
    Unmounting,
    /// Starts an attempt to keep the locks and the journal after an eviction. If [`may_resume`](super::Engine::may_resume), the driver may
    /// give this instead of `Drained`, under the same conditions.
    Resume,
    /// The lock manager has reclaimed the predecessor's locks, or has failed to.
    Reclaimed(bool),
    /// An authenticated peer sent a probe.
    Probed {
        /// The peer.
        from: Nonce,
        /// The probe.
        probe: StallProbe,
    },
    /// The fencing policy has changed. A new watchdog must be armed before this, unless the node has no lease. A
    /// removed one must stay armed until neither the node's heartbeat nor its register announces it; the engine
    /// rewrites both.
    FencingChanged {
        /// This node has a fence agent, and agents of its peers may power it off.
        has_agent: bool,
        /// See [`Config::trusts_silence`].
        trusts_silence: bool,
        /// As in [`Input::Equipped`].
        watchdog: Span,
    },
}

/// A request or a notification from the engine to the driver.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Register this nonce as the reservation key with the disk, then report [`Input::Registered`]. Keep an earlier
    /// registration of this process until this output.
    Register {
        /// The key.
        nonce: Nonce,
    },
    /// Write durably to the cluster area, then report [`Input::Written`].
    Write {
        /// The token for the completion.
        token: Token,
        /// The offset in the cluster area, in bytes.
        place: u64,
        /// The data.
        bytes: Vec<u8>,
    },
    /// Read from the cluster area, bypassing caches, then report [`Input::Read`].
    Read {
        /// The token for the completion.
        token: Token,
        /// The parts to read.
        pieces: Vec<Piece>,
    },
    /// Send a datagram to a peer, if it is reachable.
    Send {
        /// The receiver.
        to: Nonce,
        /// The message.
        message: Message,
    },
    /// This node has become a member and has its first lease.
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
    /// The lease gate may be open until `until`, and no longer.
    LeaseUntil {
        /// No I/O may be submitted from this time on: the end of the lease minus a guard time.
        until: Tick,
    },
    /// Pet the hardware watchdog now, before the lease gate opens, if [`may_pet`](super::Engine::may_pet) allows it.
    /// Never pet it at another time.
    PetWatchdog,
    /// This node is suspended: its lease has ended and the lease gate is closed. Invalidate the kernel's caches. The
    /// gate may open again.
    Suspended,
    /// The suspension has ended: the lease is valid again, and no peer has taken over.
    Resumed,
    /// This incarnation has lost its membership. Close the lease gate permanently, abort the mount's connection, wait
    /// for the writes in flight, then report [`Input::Drained`]. The engine then joins again automatically. A
    /// bootstrapping node may get this before [`Output::Joined`].
    Evicted {
        /// The incarnation that has ended.
        node: NodeId,
        /// The reason.
        reason: MembershipLossReason,
    },
    /// Fence a victim, then report [`Input::Fenced`].
    Fence {
        /// The victim.
        victim: NodeId,
        /// The fencing method.
        method: FenceMethodKind,
        /// The victim's node descriptor.
        descriptor: NodeDescriptor,
    },
    /// Ask the fence agent for the state of a peer's machine, then report [`Input::Power`]. Do not change that state:
    /// no eviction has been decided.
    AskPower {
        /// The peer.
        node: NodeId,
        /// Its node descriptor.
        descriptor: NodeDescriptor,
    },
    /// Check whether the process of a same-host peer has exited. Report [`Input::Gone`] if that is certain, and nothing
    /// otherwise. Do not kill the process: no eviction has been decided.
    AskGone {
        /// The peer, which ran in the current boot of this host.
        node: NodeId,
        /// Its node descriptor.
        descriptor: NodeDescriptor,
    },
    /// Recover a victim's journal, then report [`Input::Recovered`]. The victim is fenced, and no other node recovers
    /// it.
    Recover {
        /// The victim.
        victim: NodeId,
    },
    /// These nodes have failed, may hold locks and cannot be fenced. An empty list ends the condition.
    Blocked {
        /// The nodes, with their names.
        nodes: Vec<(NodeId, String)>,
    },
    /// Other nodes have the volume mounted, and they or this node are in single-node mode. This node keeps trying to
    /// join. Reported once per incarnation.
    Occupied {
        /// Their names.
        by: Vec<String>,
    },
    /// Nodes on other hosts have the volume mounted, and they or this node have a private layer. This node keeps trying
    /// to join. Reported once per incarnation.
    PrivateLayer {
        /// Their names.
        beside: Vec<String>,
    },
    /// Other nodes have the volume mounted and run an unsupported release, or share no protocol version with this node.
    /// This node keeps trying to join. Reported once per incarnation.
    OtherVersion {
        /// Their names, each with its version.
        of: Vec<String>,
    },
    /// No slot is free for this node, which keeps trying to join. `None`: a slot is free again.
    Full(Option<Full>),
    /// This node has left the cluster, and the engine has stopped. The watchdog must stay armed until every write has
    /// completed.
    Left {
        /// No peer has to recover this node.
        clean: bool,
    },
}
