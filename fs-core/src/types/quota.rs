//! The quota mode of a mount, and the subject of a quota.

use super::BlockAddr;

/// The group whose record holds the header of directory quotas.
pub const DIRECTORY_HEADER_ID: u32 = 0xfd1a_0000;
/// The groups whose records serve as the accounts of directory quotas.
pub(crate) const DIRECTORY_IDS: std::ops::Range<u32> = DIRECTORY_HEADER_ID + 1..DIRECTORY_HEADER_ID + 0x1_0000;

/// The quota mode of a volume or a mount. The numbers are stored on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum QuotaMode {
    /// No accounting. The usage recorded on the volume is wrong after the first change.
    #[default]
    Off = 1,
    /// Accounts usage without enforcing limits.
    Account,
    /// Accounts usage and enforces limits.
    On,
    /// As `On`, without log messages.
    Quiet,
}

impl QuotaMode {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::Off, Self::Account, Self::On, Self::Quiet].into_iter().find(|mode| *mode as u8 == number)
    }

    /// Whether this mode accounts or enforces where `other` does not.
    #[must_use]
    pub const fn exceeds(self, other: Self) -> bool {
        self.accounts() && !other.accounts() || self.enforces() && !other.enforces()
    }

    /// Whether usage is accounted.
    #[must_use]
    pub const fn accounts(self) -> bool {
        !matches!(self, Self::Off)
    }

    /// Whether limits are enforced.
    #[must_use]
    pub const fn enforces(self) -> bool {
        matches!(self, Self::On | Self::Quiet)
    }
}

/// Whether a quota belongs to a user or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QuotaKind {
    /// Of a user.
    User,
    /// Of a group.
    Group,
}

/// A user or a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QuotaId {
    /// User or group.
    pub kind: QuotaKind,
    /// The UID or GID.
    pub id: u32,
}

impl QuotaId {
    /// The user `id`.
    #[must_use]
    pub const fn user(id: u32) -> Self {
        Self { kind: QuotaKind::User, id }
    }

    /// The group `id`.
    #[must_use]
    pub const fn group(id: u32) -> Self {
        Self { kind: QuotaKind::Group, id }
    }

    /// Whether this ID is reserved for directory quotas.
    #[must_use]
    pub const fn is_directory(self) -> bool {
        matches!(self.kind, QuotaKind::Group) && DIRECTORY_HEADER_ID <= self.id && self.id < DIRECTORY_IDS.end
    }
}

impl std::fmt::Display for QuotaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let kind = match self.kind {
            QuotaKind::User => "user",
            QuotaKind::Group if self.is_directory() => "directory",
            QuotaKind::Group => "group",
        };
        write!(f, "{kind} {}", self.id)
    }
}

/// The stored quota mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaSetting {
    pub mode: QuotaMode,
    /// The usage covers the inodes before this block.
    pub counted_until: BlockAddr,
}

impl QuotaSetting {
    pub(crate) const ALL_COUNTED: BlockAddr = BlockAddr(u64::MAX);

    /// Whether the usage covers all inodes. Until then it is too low.
    #[must_use]
    pub fn is_counted(self) -> bool {
        self.counted_until == Self::ALL_COUNTED
    }
}
