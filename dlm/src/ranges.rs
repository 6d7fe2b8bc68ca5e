//! The fcntl(2) locks of one file: which owner holds which bytes, by the rules of POSIX.
//!
//! * An owner holds each byte shared, exclusively or not at all. A new lock replaces the owner's locks within its
//!   range. The parts outside that range stay, and adjacent locks of the same type are merged.
//! * The ranges of two owners overlap only if both are shared.
//! * Waiting requests are served in order of arrival but, as in the kernel, a request waits only for holders and not
//!   for other waiters. The exception is a shared request that [yields](RangeId::with_flag).
//!
//! As in `crate::table`, one structure serves both ends: the master's table has the locks of all nodes, and any other
//! node's table only those of its own owners. `lockspace/ranges` has the protocol and deadlock detection.

mod granted;
mod intervals;
mod table;

use std::collections::BTreeSet;

use crate::name::{NodeId, RangeId};
use crate::wire::{DeadlockProbe, Refusal};
pub(crate) use table::RangeTable;

/// The most ranges of one file that the owners on one node may hold and wait for.
pub const RANGES_MAX: usize = 10_000;

/// The owner of a byte-range lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeOwner {
    /// The owner's node.
    pub node: NodeId,
    /// The owner's ID on that node. With FUSE, this is the lock owner of the request.
    pub owner: u64,
}

/// The bytes of a file from `first` to `last`, inclusive. A `last` of [`u64::MAX`] extends to the end of the file,
/// whatever its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteRange {
    first: u64,
    last: u64,
}

impl ByteRange {
    /// All bytes that a file may have.
    pub const WHOLE: Self = Self { first: 0, last: u64::MAX };

    /// Returns `None` if `first` is greater than `last`.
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

    /// The range extended by one byte on each side.
    const fn widened(self) -> Self {
        Self { first: self.first.saturating_sub(1), last: self.last.saturating_add(1) }
    }

    /// The bytes that are in both ranges.
    fn intersection(self, other: Self) -> Option<Self> {
        Self::new(self.first.max(other.first), self.last.min(other.last))
    }
}

/// A held or requested byte-range lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RangeLock {
    /// The locked bytes.
    pub range: ByteRange,
    /// The lock owner.
    pub owner: RangeOwner,
    /// `F_WRLCK`; otherwise `F_RDLCK`.
    pub exclusive: bool,
    /// The PID of the requesting process, for `F_GETLK`. It is 0 for the lock of an open file description
    /// (`F_OFD_SETLK`), which belongs to no single process and so is part of no wait-for cycle.
    pub process: u32,
}

impl RangeLock {
    pub(crate) fn conflicts(&self, other: &Self) -> bool {
        self.owner != other.owner && (self.exclusive || other.exclusive) && self.range.overlaps(other.range)
    }
}

/// Whether a byte-range request tests, tries or waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RangeFlags {
    /// Only report whether the lock could be granted (`F_GETLK`).
    Test = 0,
    /// Refuse the request instead of letting it wait (`F_SETLK`).
    Try = 1,
    /// Let the request wait (`F_SETLKW`).
    Wait = 2,
}

impl RangeFlags {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::Test, Self::Try, Self::Wait].into_iter().find(|flags| *flags as u8 == number)
    }
}

/// The result of a byte-range request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RangeAnswer {
    /// The owner holds the range.
    Granted,
    /// The owner's locks are unchanged. The reason maps to `EAGAIN`, `EINTR` or `EDEADLK`.
    Refused(Refusal),
    /// The result of a test: no lock conflicts.
    Free,
    /// The result of a test: this lock is the first that conflicts. A try-lock that yields also gets this result, with
    /// the waiting request that precedes it.
    Conflict(RangeLock),
}

/// A pending byte-range request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RangeLockRequest {
    pub(crate) id: RangeId,
    pub(crate) lock: RangeLock,
    pub(crate) flags: RangeFlags,
    /// At the master: the Lamport time at which the request began to wait. `None` until a deadlock probe has started
    /// from it.
    pub(crate) since: Option<u64>,
    /// At the master: the deadlock probes that have passed through the request.
    pub(crate) probes: BTreeSet<DeadlockProbe>,
    /// Rises when the owner releases any of these bytes, and when the request is resent. Requester and master both
    /// count, so a difference shows that a release crossed the grant.
    pub(crate) round: u64,
    /// At the requester: the value of `round` when the request was last sent.
    pub(crate) sent_round: u64,
    /// At the requester, if the master is remote: the request was refused locally, so its owner must not get a second
    /// reply.
    pub(crate) ended: bool,
}

impl RangeLockRequest {
    pub(crate) const fn new(id: RangeId, lock: RangeLock, flags: RangeFlags) -> Self {
        Self { id, lock, flags, since: None, probes: BTreeSet::new(), round: 0, sent_round: 0, ended: false }
    }

    /// Whether a process is blocked on this request, as far as this node knows.
    pub(crate) fn blocks_a_process(&self) -> bool {
        self.flags == RangeFlags::Wait && self.lock.process != 0 && !self.ended
    }
}
