//! Identifiers of nodes and slots, and the types for time.

use std::fmt;

/// The number of a slot in the cluster area. It also numbers the node that occupies the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotNo(pub u8);

/// The maximum number of slots in a cluster area.
pub const SLOT_COUNT_MAX: usize = 128;

impl SlotNo {
    /// The number as an index into a list of slots.
    #[must_use]
    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// Numbers the owners of a slot. It increases with each new owner; 0 means that the slot was never assigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u32);

/// The random, non-zero identifier of an incarnation, which a node chooses for each attempt to join. It is the node's
/// reservation key on the disk and its identity on the network, and distinguishes two nodes that compete for a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nonce(pub u64);

/// An incarnation of a node: one membership, from its admission until it leaves or is evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId {
    /// The slot that it occupies.
    pub slot: SlotNo,
    /// Its number among the owners of that slot.
    pub generation: Generation,
    /// The identifier that it chose before it had a slot.
    pub nonce: Nonce,
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.slot.0, self.generation.0)
    }
}

/// A point in time, in microseconds of a monotonic clock that keeps running while the machine is suspended
/// (`CLOCK_BOOTTIME`). Ticks of different machines are not comparable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Tick(pub u64);

impl Tick {
    /// The time `span` later.
    #[must_use]
    pub const fn after(self, span: Span) -> Self {
        Self(self.0.saturating_add(span.0))
    }

    /// The time elapsed since `earlier`; zero if that is in the future.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

/// A length of time, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Span(pub u64);

impl Span {
    /// A span of `ms` milliseconds.
    #[must_use]
    pub const fn ms(ms: u64) -> Self {
        Self(ms.saturating_mul(1000))
    }

    /// In milliseconds, rounded down.
    #[must_use]
    pub const fn as_ms(self) -> u64 {
        self.0 / 1000
    }

    /// The span multiplied by `numerator / denominator`.
    #[must_use]
    pub const fn part(self, numerator: u64, denominator: u64) -> Self {
        match self.0.saturating_mul(numerator).checked_div(denominator) {
            Some(part) => Self(part),
            None => Self(u64::MAX),
        }
    }

    /// The sum.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

/// A set of slots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SlotSet(pub u128);

impl SlotSet {
    /// Whether the set contains `slot`.
    #[must_use]
    pub const fn contains(self, slot: SlotNo) -> bool {
        self.0 & Self::bit(slot) != 0
    }

    /// Adds `slot`.
    pub(crate) const fn insert(&mut self, slot: SlotNo) {
        self.0 |= Self::bit(slot);
    }

    /// Removes `slot`.
    pub(crate) const fn remove(&mut self, slot: SlotNo) {
        self.0 &= !Self::bit(slot);
    }

    /// The intersection.
    #[must_use]
    pub(crate) const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// The slots that are not in `other`.
    #[must_use]
    pub(crate) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The number of slots.
    #[must_use]
    pub(crate) const fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// Whether the set has no slot.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The slots in ascending order.
    pub fn iter(self) -> impl Iterator<Item = SlotNo> {
        (0..128_u8).map(SlotNo).filter(move |slot| self.contains(*slot))
    }

    const fn bit(slot: SlotNo) -> u128 {
        if slot.0 < 128 { 1 << slot.0 } else { 0 }
    }
}

impl FromIterator<SlotNo> for SlotSet {
    fn from_iter<I: IntoIterator<Item = SlotNo>>(slots: I) -> Self {
        let mut set = Self::default();
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(|slot| slot.0)).finish()
    }
}
