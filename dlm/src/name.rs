//! What things are called: nodes, epochs, resources, locks.

/// One life of a node: when it comes back it has the same slot and a higher generation, and is somebody else.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    /// Its place. Of the members of an epoch, no two have the same.
    pub slot: u16,
    /// Which life, rising with each.
    pub generation: u32,
}

impl std::fmt::Display for NodeId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}.{}", self.slot, self.generation)
    }
}

/// A time between two changes of membership. Rises by any amount with each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u64);

/// A lock of one node, chosen by it. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockId(pub u64);

/// A question for a value, chosen by the node that asks. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GlimpseId(pub u64);

/// A wish for a range of bytes, chosen by the node that asks. Each is higher than all that the node has used before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeId(pub u64);

impl RangeId {
    const HAS_FLAG: u64 = 1 << 63;

    /// The ID of a node's request number `sequence`, which must be below 2⁶².
    ///
    /// A shared request that `yields` is not granted while an earlier, conflicting request waits, unless its owner or
    /// process already holds a range of the resource. As a try-lock it is answered with
    /// [`InTheWay`](crate::RangeAnswer::InTheWay) and that request. Deadlock detection does not see such a wait, so
    /// the caller must limit it. The ID carries the flag because masters of earlier releases do not interpret it.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_flag(sequence: u64, yields: bool) -> Self {
        Self(Self::HAS_FLAG | sequence << 1 | yields as u64)
    }

    pub(crate) const fn yields(self) -> bool {
        self.0 & Self::HAS_FLAG != 0 && self.0 & 1 != 0
    }
}

/// What kind of thing a resource is. An open set: the users of the lock manager agree on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Class(pub u8);

/// What can be locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceName {
    /// What kind of thing.
    pub class: Class,
    /// Which one.
    pub number: u64,
    /// Which thing of that number: a block that is used again is another resource. 0 where numbers are not used again.
    pub generation: u64,
}

impl ResourceName {
    /// What a journal calls it.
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

/// What a journal says that a change belongs to. It stands for every generation of its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subject {
    /// What kind of thing.
    pub class: Class,
    /// Which one.
    pub number: u64,
}
