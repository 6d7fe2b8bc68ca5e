//! Epochs: what the members agree on, one after the other.

use crate::id::{Generation, NodeId, Nonce, SLOT_COUNT_MAX, SlotNo, SlotSet};
use crate::times::Lease;

/// Most members of an epoch. There may be a victim for each slot: places for them never run out.
pub const MEMBER_COUNT_MAX: usize = 64;

/// Why it is certain that a victim writes nothing any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Proof {
    /// The disk refuses its writes, and has dropped those on their way.
    Reservation = 1,
    /// A fence agent said that it is off.
    Agent = 2,
    /// Its process on this host was killed, and has exited.
    Exited = 3,
    /// Its hardware watchdog has fired.
    Watchdog = 4,
    /// It was silent for so long that the user takes it for dead (`fence=lease`).
    Silence = 5,
    /// An administrator said so (`lunfs evict --confirm-dead`).
    Confirmed = 6,
    /// It wrote so itself: gate closed, nothing on its way.
    Drained = 7,
    /// Its machine has booted again.
    NewBoot = 8,
    /// It was admitted, and never began.
    NeverStarted = 9,
    /// It wrote so itself, but a write of its register failed and may land late: its slot stays unused.
    DrainedInDoubt = 10,
}

impl Proof {
    /// All of them.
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

impl std::fmt::Display for Proof {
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

/// A generation that was evicted and whose journal is not recovered yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Victim {
    /// Who.
    pub node: NodeId,
    /// Proof that it writes nothing any more, and the member that recovers its journal: its slot in this epoch, or in an
    /// earlier one while that member waits to be fenced itself.
    pub fenced: Option<(Proof, SlotNo)>,
}

/// What the members agreed on.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Rises by one. 0: before the first one.
    pub number: u64,
    /// The lease that members are to use.
    pub lease: Lease,
    /// By rising slot.
    pub members: Vec<NodeId>,
    /// Those of them who are about to leave, until they have left: they hand over what only they know, and get nothing new.
    pub leaving: SlotSet,
    /// By rising slot.
    pub victims: Vec<Victim>,
    /// The last generation that each slot was given to, by slot.
    pub generations: [Generation; SLOT_COUNT_MAX],
    /// Slots whose last generation was fenced and recovered: nobody writes there, whatever its beat says.
    pub vacant: SlotSet,
}

impl Epoch {
    /// Before the first one: nobody.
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

    /// The member of a slot.
    #[must_use]
    pub fn member(&self, slot: SlotNo) -> Option<NodeId> {
        self.members.iter().copied().find(|node| node.slot == slot)
    }

    /// The member that calls itself so.
    #[must_use]
    pub fn member_called(&self, nonce: Nonce) -> Option<NodeId> {
        self.members.iter().copied().find(|node| node.nonce == nonce)
    }

    /// Whether exactly this generation is a member.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Whether a member or victim has this nonce.
    pub(crate) fn names(&self, nonce: Nonce) -> bool {
        self.member_called(nonce).is_some() || self.victims.iter().any(|victim| victim.node.nonce == nonce)
    }

    /// The victim of a slot.
    #[must_use]
    pub fn victim(&self, slot: SlotNo) -> Option<&Victim> {
        self.victims.iter().find(|victim| victim.node.slot == slot)
    }

    /// The slots of all members.
    #[must_use]
    pub fn slots(&self) -> SlotSet {
        self.members.iter().map(|node| node.slot).collect()
    }

    /// The last generation of a slot.
    #[must_use]
    pub fn generation(&self, slot: SlotNo) -> Generation {
        self.generations.get(slot.index()).copied().unwrap_or(Generation(0))
    }

    /// Notes a generation of a slot.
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

    /// A member is one no more, and has left everything in its place.
    pub(crate) fn let_go(&mut self, node: NodeId) {
        self.members.retain(|member| *member != node);
        self.leaving = self.leaving.and(self.slots());
    }

    /// Makes a node a victim, a member or not.
    pub(crate) fn evict(&mut self, node: NodeId) {
        self.let_go(node);
        self.note_generation(node.slot, node.generation);
        self.vacant.remove(node.slot);
        self.victims.push(Victim { node, fenced: None });
        self.victims.sort_unstable_by_key(|victim| victim.node);
    }

    /// Whether it may be written: within the limits, each slot once.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.members.len() <= MEMBER_COUNT_MAX
            && is_rising(self.members.iter().map(|node| node.slot))
            && self.leaving.without(self.slots()).is_empty()
            && is_rising(self.victims.iter().map(|victim| victim.node.slot))
            && self.victims.iter().all(|victim| self.member(victim.node.slot).is_none())
    }
}

fn is_rising(mut slots: impl Iterator<Item = SlotNo>) -> bool {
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
