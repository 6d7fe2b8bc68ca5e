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
    /// Nothing can be changed.
    pub const IMMUTABLE: Self = Self(0x10);
    /// Content and entries can only be added.
    pub const APPEND_ONLY: Self = Self(0x20);
    /// The time of last access stays.
    pub const NO_ATIME: Self = Self(0x80);
    /// Content goes through the journal; of a directory: that of what is made in it.
    pub const JOURNALED: Self = Self(0x4000);
    /// Directories in it are spread over the volume.
    pub const TOP_DIR: Self = Self(0x2_0000);
    /// All that the model knows.
    pub const ALL: Self = Self(0x2_40b8);
    /// Those that forbid something.
    pub const HOLDING: Self = Self(0x30);

    /// Each flag by itself.
    pub fn each() -> impl Iterator<Item = Self> {
        LETTERS.into_iter().map(|(flag, _)| flag)
    }

    /// One of `other` is in it.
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

    /// Without those of `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// What new entries of a directory with these flags have. Filesystems of the kernel's own hand more of them down.
    #[must_use]
    pub const fn inherited(self, by_kernel: bool) -> Self {
        self.and(if by_kernel { Self(Self::SYNC.0 | Self::NO_ATIME.0 | Self::JOURNALED.0) } else { Self::JOURNALED })
    }

    /// Something can be added.
    ///
    /// # Errors
    /// EPERM.
    pub const fn check_not_immutable(self) -> Result<(), Errno> {
        if self.has(Self::IMMUTABLE) { Err(EPERM) } else { Ok(()) }
    }

    /// Everything can be changed.
    ///
    /// # Errors
    /// EPERM.
    pub const fn check_changeable(self) -> Result<(), Errno> {
        if self.has(Self::HOLDING) { Err(EPERM) } else { Ok(()) }
    }

    /// A file can be opened for writing; with `appends`, to append only.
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
