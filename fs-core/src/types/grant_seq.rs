//! Grant sequence numbers, which order the reading of a block relative to the grant of its glock.
//!
//! A peer may change a block while this node does not hold its glock. A cached block is therefore valid only if it was
//! read or created after the latest grant of that glock.

use std::sync::atomic::{AtomicU64, Ordering};

/// A grant sequence number. It rises with each glock that this mount newly acquires; a conversion does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GrantSeq(u64);

impl GrantSeq {
    /// The lowest number. Every cached block is valid for it, which suits data that no peer can change.
    pub(crate) const START: Self = Self(0);
}

/// Counts the grants of a mount.
#[derive(Debug, Default)]
pub struct GrantCounter(AtomicU64);

impl GrantCounter {
    /// The current number. A reader takes it before the read begins, so the data is at least that recent.
    #[must_use]
    pub(crate) fn now(&self) -> GrantSeq {
        GrantSeq(self.0.load(Ordering::SeqCst))
    }

    /// Returns the number for a new grant, which is greater than any that [`GrantCounter::now`] has returned.
    #[must_use]
    pub(crate) fn next(&self) -> GrantSeq {
        GrantSeq(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }
}
