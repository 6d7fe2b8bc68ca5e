//! The records of directory quotas, all in space that GFS2 ignores. See `docs/internals/format.md`.

use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::dinode::{RawDinode, flags};
use super::system_files::RawQuota;
use super::{U32, U64};
pub use crate::types::quota::DIRECTORY_HEADER_ID as HEADER_ID;
pub(crate) use crate::types::quota::DIRECTORY_IDS as IDS;

/// The version of these records.
pub(crate) const VERSION: u32 = 1;
/// The sector of the certificate, which declares the counts valid. `fsck.gfs2 -y` zeroes it.
pub const CERTIFICATE_OFFSET_BYTES: u64 = 49152;
pub(crate) const CERTIFICATE_BYTES: usize = 4096;
pub(crate) const CERTIFICATE_MAGIC: &[u8] = b"lunfsdirquota";

const TAG_OFFSET: usize = core::mem::offset_of!(RawDinode, reserved);

/// The quota of an inode, at the start of the dinode's reserved bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Tag {
    /// The tag is void unless this equals the serial number in [`DirectoryQuotaHeader`].
    pub(crate) serial: U32,
    /// One of [`IDS`], or zero.
    pub(crate) id: U32,
    pub(crate) flags: U32,
}

impl Tag {
    /// The directory on which the quota is set.
    pub(crate) const TOP: u32 = 1;
    /// A top directory whose quota is being removed.
    pub(crate) const REMOVING: u32 = 2;
    /// A subdirectory below which the walk has not finished.
    pub(crate) const PENDING: u32 = 4;

    /// The tag of the dinode in `block`. System files have none.
    #[must_use]
    pub fn of(block: &[u8]) -> Self {
        let raw = RawDinode::ref_from_prefix(block).ok().filter(|(raw, _)| raw.flags.get() & flags::SYSTEM == 0);
        raw.and_then(|(raw, _)| Self::read_from_prefix(&raw.reserved).ok()).map(|(tag, _)| tag).unwrap_or_default()
    }

    /// The serial number and the ID that the inode is charged to.
    #[must_use]
    pub fn account(self) -> Option<(u32, u32)> {
        IDS.contains(&self.id.get()).then(|| (self.serial.get(), self.id.get()))
    }

    pub(crate) fn write_to_dinode(self, block: &mut [u8]) {
        // A block is larger than a dinode's header.
        let _ = self.write_to_prefix(block.get_mut(TAG_OFFSET..).unwrap_or_default());
    }

    pub(crate) fn has(self, flag: u32) -> bool {
        self.flags.get() & flag != 0
    }

    pub(crate) fn is_top(self) -> bool {
        self.has(Self::TOP) && self.account().is_some()
    }

    /// The tag for the entries of a directory with this one.
    pub(crate) fn inherited(self) -> Self {
        if self.has(Self::REMOVING) || self.account().is_none() {
            Self::default()
        } else {
            Self { flags: 0.into(), ..self }
        }
    }
}

/// The reserved bytes of the record of group [`HEADER_ID`].
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct DirectoryQuotaHeader {
    pub(crate) version: U32,
    /// A recount changes it, which voids all tags at once.
    pub(crate) serial: U32,
    /// The number of quotas.
    pub(crate) count: U32,
    /// The ID that was assigned last.
    pub(crate) last_id: U32,
}

impl DirectoryQuotaHeader {
    /// `None` if the volume has never had a directory quota.
    #[must_use]
    pub fn of(record: &RawQuota) -> Option<Self> {
        Some(extension::<Self>(record)).filter(|header| header.version.get() != 0)
    }

    /// The serial number of valid tags.
    #[must_use]
    pub const fn serial(&self) -> u32 {
        self.serial.get()
    }
}

/// The reserved bytes of the record of a directory quota.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct DirectoryQuotaEntry {
    /// The top directory; zero if the ID is unused.
    pub(crate) top: U64,
    pub(crate) generation: U64,
    /// Zero until the walk that counts or removes the quota has finished.
    pub(crate) is_settled: u8,
}

pub(crate) fn extension<T: FromBytes>(record: &RawQuota) -> T {
    T::read_from_prefix(&record.reserved).map_or_else(|_| FromZeros::new_zeroed(), |(value, _)| value)
}
