//! Identifiers of nodes, epochs, resources and locks.

/// One incarnation of a node. A node that rejoins has a higher generation in its slot, and counts as a different node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    /// The node's slot, which is unique among the members of an epoch.
    pub slot: u16,
    /// The number of the incarnation, which rises with each one in the slot.
    pub generation: u32,
}

impl std::fmt::Display for NodeId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}.{}", self.slot, self.generation)
    }
}

/// The number of the period between two membership changes. It rises by any amount with each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u64);

/// The ID of a lock, chosen by the node that owns it. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId(pub u64);

/// The ID of a glimpse, chosen by its requester. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GlimpseId(pub u64);

/// The ID of a byte-range request, chosen by its requester. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeId(pub u64);

impl RangeId {
    const HAS_FLAG: u64 = 1 << 63;

    /// The ID of a node's request number `sequence`, which must be below 2⁶².
    ///
    /// A shared request that `yields` is not granted while an earlier, conflicting request waits, unless its owner or
    /// process already holds a range of the resource. As a try-lock it is answered with
    /// [`Conflict`](crate::RangeAnswer::InTheWay) and that request. Deadlock detection does not see such a wait, so
    /// the caller must limit it. The ID carries the flag because masters of earlier releases do not interpret it.
    #[must_use]
    pub const fn with_flag(sequence: u64, yields: bool) -> Self {
        Self(Self::HAS_FLAG | sequence << 1 | yields as u64)
    }

    pub(crate) const fn yields(self) -> bool {
        self.0 & Self::HAS_FLAG != 0 && self.0 & 1 != 0
    }
}

/// The type of a resource. The lock manager does not interpret it; its users agree on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Class(pub u8);

/// The name of a lockable resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceName {
    /// The type of the resource.
    pub class: Class,
    /// The number of the resource within its class.
    pub number: u64,
    /// Distinguishes reuses of a number: a reallocated block is another resource. 0 if numbers are not reused.
    pub generation: u64,
}

impl ResourceName {
    /// The name without its generation, as a journal refers to the resource.
    #[must_use]
    pub const fn subject(self) -> Subject {
        Subject { class: self.class, number: self.number }
    }
}

impl std::fmt::Display for ResourceName {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}/{}.{}", self.class.0, self.number, self.generation)
    }
}

/// The resource to which a change in a journal belongs. It stands for every generation of its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject {
    /// The type of the resource.
    pub class: Class,
    /// The number of the resource within its class.
    pub number: u64,
}
