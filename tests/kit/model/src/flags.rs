//! Flags of files and directories (chattr(1)), and what they forbid.

use std::fmt;

use crate::errno::{EPERM, Errno};

/// A set of flags, in the numbers of the ioctls FS_IOC_GETFLAGS and FS_IOC_SETFLAGS (ioctl_iflags(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags(pub u32);

/// Each flag with its letter.
const LETTERS: [(Flags, char); 6] = [
    (Flags::SYNC, 'S'),
    (Flags::IMMUTABLE, 'i'),
    (Flags::APPEND_ONLY, 'a'),
    (Flags::NO_ATIME, 'A'),
    (Flags::JOURNALED, 'j'),
    (Flags::TOP_DIR, 'T'),
];

impl Flags {
    /// Each change is durable when it returns.
    pub const SYNC: Self = Self(0x8);
    /// The inode cannot be changed.
    pub const IMMUTABLE: Self = Self(0x10);
    /// Content and entries can only be added.
    pub const APPEND_ONLY: Self = Self(0x20);
    /// The atime is not updated.
    pub const NO_ATIME: Self = Self(0x80);
    /// Data is journaled. New entries of a directory inherit the flag.
    pub const JOURNALED: Self = Self(0x4000);
    /// Subdirectories are spread over the volume.
    pub const TOP_DIR: Self = Self(0x2_0000);
    /// All flags that the model knows.
    pub const ALL: Self = Self(0x2_40b8);
    /// The flags that forbid changes: immutable and append-only.
    pub const RESTRICTING: Self = Self(0x30);

    /// Iterates over the single flags.
    pub fn each() -> impl Iterator<Item = Self> {
        LETTERS.into_iter().map(|(flag, _)| flag)
    }

    /// Whether any flag of `other` is set.
    #[must_use]
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Flags that are in both.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Flags that are in one and not in the other.
    #[must_use]
    pub const fn changed(self, other: Self) -> Self {
        Self(self.0 ^ other.0)
    }

    /// These flags without the flags of `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The flags that new entries inherit from a directory with these flags. In-kernel filesystems (`by_kernel`) pass
    /// on more of them.
    #[must_use]
    pub const fn inherited(self, by_kernel: bool) -> Self {
        self.and(if by_kernel { Self(Self::SYNC.0 | Self::NO_ATIME.0 | Self::JOURNALED.0) } else { Self::JOURNALED })
    }

    /// Checks that content or entries may be added.
    ///
    /// # Errors
    /// EPERM.
    pub const fn check_not_immutable(self) -> Result<(), Errno> {
        if self.has(Self::IMMUTABLE) { Err(EPERM) } else { Ok(()) }
    }

    /// Checks that no flag forbids any change.
    ///
    /// # Errors
    /// EPERM.
    pub const fn check_changeable(self) -> Result<(), Errno> {
        if self.has(Self::RESTRICTING) { Err(EPERM) } else { Ok(()) }
    }

    /// Checks that a file may be opened for writing; with `appends`, for appending only.
    ///
    /// # Errors
    /// EPERM.
    pub const fn check_open(self, appends: bool) -> Result<(), Errno> {
        if appends { self.check_not_immutable() } else { self.check_changeable() }
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return f.write_str("none");
        }
        f.write_str(&LETTERS.iter().filter(|(flag, _)| self.has(*flag)).map(|(_, letter)| letter).collect::<String>())
    }
}
