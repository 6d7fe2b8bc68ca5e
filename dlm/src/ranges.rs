//! fcntl(2) locks of one file: which owner holds which bytes, by the rules of POSIX.
//!
//! * An owner has each byte once: shared, exclusive or not at all. A new lock replaces what the owner had there; what is left
//!   on both sides stays, and neighbours of the same kind are one.
//! * Two owners' ranges overlap only if both are shared.
//! * Who waits is served in the order in which it came, but nobody waits for somebody who only waits: as the kernel does it.
//!   The exception is a shared request that [yields](RangeId::with_flag).
//!
//! One structure serves both ends, as in `table.rs`: the master's table is that of all nodes, another node's that of its own
//! owners. Who sends what to whom is `lockspace/ranges.rs`, and who waits for itself `lockspace/circles.rs`.

mod held;
mod intervals;
mod table;

use std::collections::BTreeSet;

use crate::name::{NodeId, RangeId};
use crate::wire::{Probe, Refusal};
pub(crate) use table::RangeTable;

/// Most ranges of one file that the owners of one node may hold and wait for.
pub const RANGES_MAX: usize = 10_000;

/// Whose lock it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeOwner {
    /// Its node.
    pub node: NodeId,
    /// Which owner of that node (of FUSE: the lock owner of the request).
    pub owner: u64,
}

/// Bytes of a file, from `first` to `last`, both included. `last` of [`u64::MAX`]: to its end, wherever that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteRange {
    first: u64,
    last: u64,
}

impl ByteRange {
    /// All bytes that a file may have.
    pub const WHOLE: Self = Self { first: 0, last: u64::MAX };

    /// `None` if `first` is behind `last`.
    #[must_use]
    pub const fn new(first: u64, last: u64) -> Option<Self> {
        if first <= last { Some(Self { first, last }) } else { None }
    }

    /// The first byte.
    #[must_use]
    pub const fn first(self) -> u64 {
        self.first
    }

    /// The last byte.
    #[must_use]
    pub const fn last(self) -> u64 {
        self.last
    }

    pub(crate) const fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// With one more byte on each side.
    const fn widened(self) -> Self {
        Self { first: self.first.saturating_sub(1), last: self.last.saturating_add(1) }
    }

    /// What both have.
    fn common(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }
}

/// A range as somebody holds it, or wants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeLock {
    /// Which bytes.
    pub range: ByteRange,
    /// Whose.
    pub owner: RangeOwner,
    /// `F_WRLCK`; otherwise `F_RDLCK`.
    pub exclusive: bool,
    /// The process that has asked, for `F_GETLK`. 0: the lock is that of an open file description (`F_OFD_SETLK`), which no
    /// process alone can wait for, so that no circle goes over it.
    pub process: u32,
}

impl RangeLock {
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        self.owner != other.owner && (self.exclusive || other.exclusive) && self.range.overlaps(other.range)
    }
}

/// What to do with a wish for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RangeManner {
    /// Only say whether it could be had (`F_GETLK`).
    Test = 0,
    /// Refuse it rather than let it wait (`F_SETLK`).
    Try = 1,
    /// Let it wait (`F_SETLKW`).
    Wait = 2,
}

impl RangeManner {
    pub(crate) const fn from_number(number: u8) -> Option<Self> {
        Some(match number {
            0 => Self::Test,
            1 => Self::Try,
            2 => Self::Wait,
            _ => return None,
        })
    }
}

/// What becomes of a wish for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangeAnswer {
    /// The owner has it.
    Granted,
    /// The owner has what it had before. `EAGAIN`, `EINTR` or `EDEADLK`.
    Refused(Refusal),
    /// To a test: it could be had.
    Free,
    /// To a test: this one is in the way, and perhaps others behind it.
    InTheWay(RangeLock),
}

/// A wish without an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RangeWish {
    pub(crate) id: RangeId,
    pub(crate) lock: RangeLock,
    pub(crate) manner: RangeManner,
    /// At the master: since when it waits, by the clock of `circles.rs`. `None`: nobody has looked for circles yet.
    pub(crate) since: Option<u64>,
    /// At the master: the probes that have come by.
    pub(crate) probes: BTreeSet<Probe>,
    /// Rises when its owner gives up some of these bytes, and when it is sent anew. Both ends count.
    pub(crate) round: u64,
    /// At its owner's node: `round` when it was sent.
    pub(crate) asked: u64,
    /// At its owner's node, while another one is the master: its owner has an answer, and does not want another one.
    pub(crate) ended: bool,
}

impl RangeWish {
    pub(crate) const fn new(id: RangeId, lock: RangeLock, manner: RangeManner) -> Self {
        Self { id, lock, manner, since: None, probes: BTreeSet::new(), round: 0, asked: 0, ended: false }
    }

    /// A process waits, as far as its node knows.
    pub(crate) fn blocks_a_process(&self) -> bool {
        self.manner == RangeManner::Wait && self.lock.process != 0 && !self.ended
    }
}
