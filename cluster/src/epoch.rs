//! Epochs: the numbered lists of members and victims that the nodes agree on, one after another.

use crate::id::{Generation, NodeId, Nonce, SLOT_COUNT_MAX, SlotNo, SlotSet};
use crate::times::Lease;

/// The maximum number of members in an epoch. Victims have no such limit: an epoch can list one for each slot.
pub const MEMBER_COUNT_MAX: usize = 64;

/// The evidence that a victim cannot write to the disk any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FencingConfirmation {
    /// Its persistent reservation key was preempted: the disk rejects its writes, and those in flight were aborted or
    /// have drained.
    Reservation = 1,
    /// A fence agent reported that its machine is powered off.
    Agent = 2,
    /// Its process has exited, as observed by a node on the same host, which may have killed it.
    Exited = 3,
    /// Its hardware watchdog has fired.
    Watchdog = 4,
    /// Its heartbeats have been missing for a long timeout, which the operator accepts as evidence (`fence=lease`).
    Silence = 5,
    /// An operator confirmed that it is dead (`lunfs evict --confirm-dead`).
    Confirmed = 6,
    /// It has reported that its lease gate is closed and that no write is in flight.
    Drained = 7,
    /// Its machine has rebooted.
    NewBoot = 8,
    /// It was admitted but never signed its Paxos register, so it never had a lease.
    NeverStarted = 9,
    /// As `Drained`, but a write of its register failed and may still reach the disk, so its slot stays unused.
    DrainedInDoubt = 10,
}

impl FencingConfirmation {
    /// All variants.
    pub const ALL: [Self; 10] = [
        Self::Reservation,
        Self::Agent,
        Self::Exited,
        Self::Watchdog,
        Self::Silence,
        Self::Confirmed,
        Self::Drained,
        Self::NewBoot,
        Self::NeverStarted,
        Self::DrainedInDoubt,
    ];
}

impl std::fmt::Display for FencingConfirmation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Reservation => "its disk registration was preempted",
            Self::Agent => "the fence agent powered it off",
            Self::Exited => "its daemon exited",
            Self::Watchdog => "its watchdog expired",
            Self::Silence => "the fence=lease timeout expired",
            Self::Confirmed => "an operator confirmed that it is dead",
            Self::Drained | Self::DrainedInDoubt => "it stopped its own I/O",
            Self::NewBoot => "its host rebooted",
            Self::NeverStarted => "it never started writing",
        })
    }
}

/// An evicted incarnation whose journal is not recovered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Victim {
    /// The incarnation.
    pub node: NodeId,
    /// Once it is fenced: the confirmation, and the slot of the member that recovers its journal. That member may have
    /// been evicted since; it stays the recoverer until it is fenced itself.
    pub fenced: Option<(FencingConfirmation, SlotNo)>,
}

/// One agreed state of the membership.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Increases by one with each epoch. It is 0 before the first.
    pub number: u64,
    /// The lease that members must use.
    pub lease: Lease,
    /// The members, in slot order.
    pub members: Vec<NodeId>,
    /// The members that are leaving cleanly. They transfer their lock state to their peers and receive no new state.
    pub leaving: SlotSet,
    /// The evicted nodes whose journals are not recovered yet, in slot order.
    pub victims: Vec<Victim>,
    /// The last generation assigned to each slot, indexed by slot.
    pub generations: [Generation; SLOT_COUNT_MAX],
    /// The slots whose last owner has stopped writing and needs no further recovery. No node writes there, whatever the
    /// heartbeat in the slot says.
    pub vacant: SlotSet,
}

impl Epoch {
    /// The state before the first epoch, without members.
    #[must_use]
    pub const fn none(lease: Lease) -> Self {
        Self {
            number: 0,
            lease,
            members: Vec::new(),
            leaving: SlotSet(0),
            victims: Vec::new(),
            generations: [Generation(0); SLOT_COUNT_MAX],
            vacant: SlotSet(0),
        }
    }

    /// The member that occupies `slot`.
    #[must_use]
    pub fn member(&self, slot: SlotNo) -> Option<NodeId> {
        self.members.iter().copied().find(|node| node.slot == slot)
    }

    /// The member with this nonce.
    #[must_use]
    pub fn member_by_nonce(&self, nonce: Nonce) -> Option<NodeId> {
        self.members.iter().copied().find(|node| node.nonce == nonce)
    }

    /// Whether exactly this incarnation is a member.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Whether a member or victim has this nonce.
    pub(crate) fn lists_nonce(&self, nonce: Nonce) -> bool {
        self.member_by_nonce(nonce).is_some() || self.victims.iter().any(|victim| victim.node.nonce == nonce)
    }

    /// The victim that occupies `slot`.
    #[must_use]
    pub fn victim(&self, slot: SlotNo) -> Option<&Victim> {
        self.victims.iter().find(|victim| victim.node.slot == slot)
    }

    /// Whether exactly this incarnation is a victim.
    #[must_use]
    pub fn has_victim(&self, node: NodeId) -> bool {
        self.victims.iter().any(|victim| victim.node == node)
    }

    /// The victims that are not fenced.
    pub fn unfenced(&self) -> impl Iterator<Item = NodeId> {
        self.victims.iter().filter(|victim| victim.fenced.is_none()).map(|victim| victim.node)
    }

    /// The members, then the victims.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().chain(self.victims.iter().map(|victim| victim.node))
    }

    /// The slots of all members.
    #[must_use]
    pub(crate) fn slots(&self) -> SlotSet {
        self.members.iter().map(|node| node.slot).collect()
    }

    /// The last generation of a slot.
    #[must_use]
    pub fn generation(&self, slot: SlotNo) -> Generation {
        self.generations.get(slot.index()).copied().unwrap_or(Generation(0))
    }

    /// Raises the last generation of `slot` to at least `generation`.
    pub(crate) fn note_generation(&mut self, slot: SlotNo, generation: Generation) {
        if let Some(last) = self.generations.get_mut(slot.index()) {
            *last = generation.max(*last);
        }
    }

    /// Adds a member.
    pub(crate) fn admit(&mut self, node: NodeId) {
        self.note_generation(node.slot, node.generation);
        self.vacant.remove(node.slot);
        self.members.push(node);
        self.members.sort_unstable();
    }

    /// Removes a member without making it a victim, as for a clean leave.
    pub(crate) fn remove_member(&mut self, node: NodeId) {
        self.members.retain(|member| *member != node);
        self.leaving = self.leaving.and(self.slots());
    }

    /// Makes `node` a victim, whether or not it is a member.
    pub(crate) fn evict(&mut self, node: NodeId) {
        self.remove_member(node);
        self.note_generation(node.slot, node.generation);
        self.vacant.remove(node.slot);
        self.victims.push(Victim { node, fenced: None });
        self.victims.sort_unstable_by_key(|victim| victim.node);
    }

    /// Whether the epoch may be written: it is within the limits, is sorted and lists each slot once.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        self.members.len() <= MEMBER_COUNT_MAX
            && is_ascending(self.members.iter().map(|node| node.slot))
            && self.leaving.without(self.slots()).is_empty()
            && is_ascending(self.victims.iter().map(|victim| victim.node.slot))
            && self.victims.iter().all(|victim| self.member(victim.node.slot).is_none())
    }
}

fn is_ascending(mut slots: impl Iterator<Item = SlotNo>) -> bool {
    let mut last = None;
    slots.all(|slot| last.replace(slot).is_none_or(|last| last < slot) && slot.index() < SLOT_COUNT_MAX)
}

impl std::fmt::Debug for Epoch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "epoch {} [", self.number)?;
        for node in &self.members {
            write!(f, " {node}{}", if self.leaving.contains(node.slot) { " (leaves)" } else { "" })?;
        }
        f.write_str(" ]")?;
        for victim in &self.victims {
            match victim.fenced {
                None => write!(f, " -{}", victim.node)?,
                Some((proof, by)) => write!(f, " -{} ({proof:?}, recovered by {})", victim.node, by.0)?,
            }
        }
        Ok(())
    }
}
