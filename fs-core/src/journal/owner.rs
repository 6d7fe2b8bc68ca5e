//! Identifies the glock that protects a logged block, so that recovery knows which locks must wait for the replay of a
//! failed node's journal.

use std::collections::BTreeSet;
use std::fmt;

use crate::types::BlockAddr;

/// A glock as log descriptors encode it: its type in the top byte, and its number in the 56 bits below.
///
/// Zero, which is no valid type, means unknown. Numbers are block numbers, which the format keeps below 2⁵⁶.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(u64);

/// Bits of the number.
const NUMBER_BITS: u32 = 56;
/// Largest number.
const NUMBER_MAX: u64 = (1 << NUMBER_BITS) - 1;

/// Type of the lock in an [`Owner`]; the numbers are those of GFS2's lock types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OwnerKind(pub u8);

impl OwnerKind {
    /// An inode; the number is its dinode's block.
    pub const INODE: Self = Self(2);
    /// A resource group; the number is its header's block.
    pub const RGRP: Self = Self(3);
}

impl Owner {
    /// An unknown glock. Recovery must then assume that the log affects every glock.
    pub const UNKNOWN: Self = Self(0);

    /// The quota file, which has a lock of its own.
    pub(crate) const QUOTAS: Self = Self(8 << NUMBER_BITS | NUMBER_MAX);

    /// The lock of `kind` with `number`; [`Self::UNKNOWN`] for a number that does not fit.
    #[must_use]
    pub const fn new(kind: OwnerKind, number: BlockAddr) -> Self {
        if number.0 > NUMBER_MAX || kind.0 == 0 {
            return Self::UNKNOWN;
        }
        Self((kind.0 as u64) << NUMBER_BITS | number.0)
    }

    /// Decodes a descriptor's value. A type that this version does not know is kept, since owners are only compared.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        if bits >> NUMBER_BITS == 0 { Self::UNKNOWN } else { Self(bits) }
    }

    /// The value in a descriptor.
    #[must_use]
    pub(crate) const fn bits(self) -> u64 {
        self.0
    }

    /// The lock's type; zero when it is not known.
    #[must_use]
    pub const fn kind(self) -> OwnerKind {
        OwnerKind(self.0.to_be_bytes()[0])
    }

    /// The lock's number.
    #[must_use]
    pub const fn number(self) -> BlockAddr {
        BlockAddr(self.0 & NUMBER_MAX)
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind().0, self.number())
    }
}

/// The glocks whose blocks a log contains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Owners {
    /// Exactly these glocks.
    These(BTreeSet<Owner>),
    /// Possibly any glock: the log does not name them all, or names too many.
    All,
}

/// The most glocks that are listed individually; more count as all. A list is worth its memory only while it excludes
/// most glocks of a volume.
pub const OWNERS_MAX: usize = 1 << 16;

impl Owners {
    /// Adds `owner`. An unknown owner, or one too many, turns the set into [`Self::All`].
    pub fn insert(&mut self, owner: Owner) {
        if let Self::These(owners) = self {
            owners.insert(owner);
            if owner == Owner::UNKNOWN || owners.len() > OWNERS_MAX {
                *self = Self::All;
            }
        }
    }

    /// Whether the log may contain blocks of `owner`.
    #[cfg(test)]
    pub(crate) fn concerns(&self, owner: Owner) -> bool {
        match self {
            Self::These(owners) => owners.contains(&owner),
            Self::All => true,
        }
    }
}

impl Default for Owners {
    fn default() -> Self {
        Self::These(BTreeSet::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_keeps_type_and_number() {
        let owner = Owner::new(OwnerKind::RGRP, BlockAddr(NUMBER_MAX));
        assert_eq!((owner.kind(), owner.number()), (OwnerKind::RGRP, BlockAddr(NUMBER_MAX)));
        assert_eq!(Owner::from_bits(owner.bits()), owner);
        assert_eq!(Owner::new(OwnerKind::RGRP, BlockAddr(NUMBER_MAX + 1)), Owner::UNKNOWN);
        assert_eq!(Owner::from_bits(77), Owner::UNKNOWN);
    }

    #[test]
    fn an_unknown_owner_or_too_many_concern_every_lock() {
        let other = Owner::new(OwnerKind::INODE, BlockAddr(1));
        let mut owners = Owners::default();
        owners.insert(Owner::new(OwnerKind::INODE, BlockAddr(2)));
        assert!(!owners.concerns(other));
        owners.insert(Owner::UNKNOWN);
        assert!(owners.concerns(other));

        let mut owners = Owners::default();
        for number in 0..=OWNERS_MAX as u64 {
            owners.insert(Owner::new(OwnerKind::RGRP, BlockAddr(number)));
        }
        assert_eq!(owners, Owners::All);
    }
}
