//! Defines the names of glocks: a type and a number.

use std::collections::BTreeSet;
use std::ops::Range;

use super::InodeNo;

/// The type of a glock. The numbers are those of GFS2's lock types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// Covers no object on disk: rename, mount, node, delegation and deferred-mode glocks.
    NonDisk = 1,
    /// An inode with its data, metadata and entries; the number is its block.
    Inode = 2,
    /// A resource group; the number is its header block.
    Rgrp = 3,
    /// Marks an inode as in use by the nodes that reference it.
    Iopen = 5,
    /// Quotas.
    Quota = 8,
    /// A journal.
    Journal = 9,
}

/// The non-disk glock number of journal 0's node; those of the other journals follow.
const NODE_NUMBER_BASE: u64 = 256;

/// Bits that turn an inode number into the number of one of its further glocks.
const DEFERRED: u64 = 1 << 63;
const TIMES: u64 = 1 << 62;
const STRIPE: u64 = 1 << 61;
const DELEGATION: u64 = 1 << 60;
/// A file's ranges of this size map to its stripes in rotation. Both numbers are part of the lock protocol.
const STRIPE_BYTES: u64 = 1 << 20;
const STRIPES: u64 = 4096;

/// Name of a glock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The type.
    pub kind: Kind,
    /// The number within the type.
    pub number: u64,
}

impl Name {
    /// Held exclusively while a directory moves to another parent, or an operation otherwise depends on its ancestry.
    pub const RENAME: Self = Self { kind: Kind::NonDisk, number: 3 };

    /// Held exclusively by a mounting node while it examines all journals and takes one.
    pub const MOUNT: Self = Self { kind: Kind::NonDisk, number: 4 };

    /// Held shared by each mounted node, and exclusively by the last one while it clears the in-use mark.
    pub const IN_USE: Self = Self { kind: Kind::NonDisk, number: 5 };

    /// Held exclusively to change the superblock.
    pub const SUPERBLOCK: Self = Self { kind: Kind::NonDisk, number: 6 };

    /// The lock of an inode.
    #[must_use]
    pub const fn inode(ino: InodeNo) -> Self {
        Self { kind: Kind::Inode, number: ino.get() }
    }

    /// The inode's cluster lock in *deferred* mode, which direct I/O on several nodes shares. It conflicts with
    /// [`Name::inode`] in any mode, also on the same node.
    pub(crate) const fn deferred(ino: InodeNo) -> Self {
        Self { kind: Kind::NonDisk, number: DEFERRED | ino.get() }
    }

    /// The inode, if this is its lock in deferred mode.
    #[must_use]
    pub const fn as_deferred(self) -> Option<InodeNo> {
        if matches!(self.kind, Kind::NonDisk) && self.number & DEFERRED != 0 {
            InodeNo::new(self.number & !DEFERRED)
        } else {
            None
        }
    }

    /// The glock whose cluster lock this one uses.
    #[must_use]
    pub const fn resource(self) -> Self {
        match self.as_deferred() {
            Some(ino) => Self::inode(ino),
            None => self,
        }
    }

    /// The glock under which waits for this one are reported: that of the inode, for its further glocks.
    #[must_use]
    pub const fn subject(self) -> Self {
        match (self.kind, self.number) {
            (Kind::NonDisk, TIMES..) => Self { kind: Kind::Inode, number: self.number % TIMES },
            (Kind::NonDisk, STRIPE..) => Self { kind: Kind::Inode, number: self.number % STRIPE / STRIPES },
            (Kind::NonDisk, DELEGATION..) => Self { kind: Kind::Inode, number: self.number % DELEGATION },
            _ => self,
        }
    }

    /// Held exclusively by the holder of [`Name::deferred`] that writes the inode's timestamps.
    pub(crate) const fn times(ino: InodeNo) -> Self {
        Self { kind: Kind::NonDisk, number: TIMES | ino.get() }
    }

    /// The glocks that order the I/O to `bytes` under [`Name::deferred`], in their lock order.
    pub(crate) fn stripes(ino: InodeNo, bytes: Range<u64>) -> BTreeSet<Self> {
        let first = bytes.start / STRIPE_BYTES;
        let base = STRIPE | (ino.get().wrapping_mul(STRIPES) % STRIPE);
        let ranges = first..bytes.end.div_ceil(STRIPE_BYTES).min(first + STRIPES);
        ranges.map(|range| Self { kind: Kind::NonDisk, number: base + range % STRIPES }).collect()
    }

    /// Whether this is one of [`Name::stripes`].
    pub(crate) const fn is_stripe(self) -> bool {
        matches!((self.kind, self.number), (Kind::NonDisk, STRIPE..TIMES))
    }

    /// Held shared by the nodes that rely on the permissions of a directory whose glock a peer holds.
    pub(crate) const fn delegation(ino: InodeNo) -> Self {
        Self { kind: Kind::NonDisk, number: DELEGATION | ino.get() }
    }

    /// The lock of the resource group whose header is block `number`.
    #[must_use]
    pub const fn rgrp(number: u64) -> Self {
        Self { kind: Kind::Rgrp, number }
    }

    /// Held shared by each node that references the inode, once a peer has had the inode glock. A node frees an
    /// unlinked inode only while it holds this glock exclusively.
    #[must_use]
    pub const fn iopen(ino: InodeNo) -> Self {
        Self { kind: Kind::Iopen, number: ino.get() }
    }

    /// Held exclusively by the node that writes the journal.
    #[must_use]
    pub fn journal(jid: u32) -> Self {
        Self { kind: Kind::Journal, number: u64::from(jid) }
    }

    /// The node glock of journal `jid`. The node that writes the journal holds it exclusively; a peer requests it to
    /// have that node freeze the volume or add a journal.
    #[must_use]
    pub fn node(jid: u32) -> Self {
        Self { kind: Kind::NonDisk, number: NODE_NUMBER_BASE + u64::from(jid) }
    }

    /// The journal ID, if this is a node glock.
    #[must_use]
    pub(crate) fn as_node(self) -> Option<u32> {
        let number = self.number.checked_sub(NODE_NUMBER_BASE).filter(|_| self.kind == Kind::NonDisk)?;
        u32::try_from(number).ok()
    }
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { kind, number } = self.resource();
        let kind = match kind {
            Kind::NonDisk => "nondisk",
            Kind::Inode => "inode",
            Kind::Rgrp => "rgrp",
            Kind::Iopen => "iopen",
            Kind::Quota => "quota",
            Kind::Journal => "journal",
        };
        write!(f, "{kind}/{number}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_further_glocks_of_an_inode_are_bounded_and_name_it() {
        let ino = InodeNo::new(1 << 48).unwrap();
        let count = |bytes| Name::stripes(ino, bytes).len();
        assert_eq!([0..STRIPE_BYTES, 1..STRIPE_BYTES + 1, 7 << 30..u64::MAX].map(count), [1, 2, 4096]);
        let others = [Name::deferred(ino), Name::times(ino), Name::delegation(ino)];
        let mut all = Name::stripes(ino, 0..u64::MAX).into_iter().chain(others);
        assert!(all.all(|name| name.subject() == Name::inode(ino) && name.as_node().is_none()));
    }
}
