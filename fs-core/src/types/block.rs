//! The type of a metadata block, and the state of a block in its bitmap.

/// The type of a metadata block. It is no `enum`, because errors must be able to report an unknown number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKind(pub u32);

impl BlockKind {
    /// Superblock.
    pub const SUPERBLOCK: Self = Self(1);
    /// Resource group header.
    pub const RGRP: Self = Self(2);
    /// Continuation of a resource group's bitmap.
    pub const RGRP_BITMAP: Self = Self(3);
    /// Dinode.
    pub const DINODE: Self = Self(4);
    /// Indirect block.
    pub const INDIRECT: Self = Self(5);
    /// Directory leaf.
    pub const LEAF: Self = Self(6);
    /// Journaled data with a header: blocks of a directory's hash table.
    pub const JOURNALED_DATA: Self = Self(7);
    /// Log header.
    pub const LOG_HEADER: Self = Self(8);
    /// Log descriptor.
    pub const LOG_DESCRIPTOR: Self = Self(9);
    /// Extended attributes.
    pub const XATTR: Self = Self(10);
    /// Value of an extended attribute.
    pub const XATTR_DATA: Self = Self(11);
    /// Continuation of a list of revokes.
    pub const LOG_CONTINUATION: Self = Self(12);
    /// Quota changes.
    pub const QUOTA_CHANGE: Self = Self(14);

    /// The format number that belongs to this kind.
    #[must_use]
    pub const fn format(self) -> u32 {
        self.0.wrapping_mul(100)
    }

    /// The kind carries a version and a checksum on volumes of lunfs.
    #[must_use]
    pub const fn is_checksummed(self) -> bool {
        matches!(self.0, 2..=7 | 10 | 11 | 14)
    }
}

impl std::fmt::Display for BlockKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match *self {
            Self::SUPERBLOCK => "superblock",
            Self::RGRP => "resource group",
            Self::RGRP_BITMAP => "bitmap",
            Self::DINODE => "dinode",
            Self::INDIRECT => "indirect block",
            Self::LEAF => "directory leaf",
            Self::JOURNALED_DATA => "hash table block",
            Self::LOG_HEADER => "log header",
            Self::LOG_DESCRIPTOR => "log descriptor",
            Self::XATTR => "extended attribute block",
            Self::XATTR_DATA => "extended attribute value",
            Self::LOG_CONTINUATION => "log continuation",
            Self::QUOTA_CHANGE => "quota change block",
            Self(number) => return write!(f, "block of unknown type {number}"),
        })
    }
}

/// State of a block in the bitmap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum BlockState {
    /// Free.
    Free = 0,
    /// Data, indirect block, leaf, hash table, extended attributes.
    Used = 1,
    /// Unlinked dinode that has not been freed yet.
    Unlinked = 2,
    /// Dinode.
    Dinode = 3,
}

impl std::fmt::Display for BlockState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Free => "free",
            Self::Used => "used",
            Self::Unlinked => "unlinked",
            Self::Dinode => "dinode",
        })
    }
}

impl BlockState {
    /// The low two bits of `bits`.
    #[must_use]
    pub const fn from_bits(bits: u8) -> Self {
        match bits & 3 {
            0 => Self::Free,
            1 => Self::Used,
            2 => Self::Unlinked,
            _ => Self::Dinode,
        }
    }

    /// Whether a block may go from this state to `next`. Any other transition is corruption or a bug.
    #[must_use]
    pub(crate) const fn may_become(self, next: Self) -> bool {
        matches!(
            (self, next),
            (Self::Free, Self::Used | Self::Dinode | Self::Unlinked)
                | (Self::Unlinked, Self::Dinode)
                | (Self::Dinode, Self::Unlinked | Self::Free)
                | (Self::Used | Self::Unlinked, Self::Free)
        )
    }
}
