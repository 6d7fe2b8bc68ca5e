//! Parses and computes POSIX ACLs (1003.1e draft 17), without I/O. Linux passes them and GFS2 stores them as a version
//! followed by entries of 8 bytes, little-endian.
//!
//! The nine permission bits of an inode mirror three entries of its access ACL: owner, mask (or owning group if there
//! is no mask) and other. An ACL that the nine bits express completely is not stored.

use crate::error::FsError;
use crate::format::block_size::BlockSize;

/// Attribute name of the access ACL, without the prefix `system.`.
pub const ACCESS: &[u8] = b"posix_acl_access";
/// Attribute name of the default ACL, which new inodes in a directory inherit, without the prefix `system.`.
pub const DEFAULT: &[u8] = b"posix_acl_default";

/// The only version of the encoding.
const VERSION: u32 = 2;
/// Size of the version, in bytes.
const HEADER_BYTES: usize = 4;
/// The ID field of entries that have no ID.
const NO_ID: u32 = u32::MAX;
/// Read, write, execute.
const ALL: u16 = 7;

/// The user or group to which an ACL entry applies: its tag and qualifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AclSubject {
    /// The file's owner.
    Owner,
    /// The user with this UID.
    User(u32),
    /// The file's group.
    OwningGroup,
    /// The group with this GID.
    Group(u32),
    /// The limit for named users, named groups and the file's group.
    Mask,
    /// All other users.
    Other,
}

impl AclSubject {
    const fn from_tag(tag: u16, id: u32) -> Option<Self> {
        Some(match tag {
            0x01 => Self::Owner,
            0x02 if id != NO_ID => Self::User(id),
            0x04 => Self::OwningGroup,
            0x08 if id != NO_ID => Self::Group(id),
            0x10 => Self::Mask,
            0x20 => Self::Other,
            _ => return None,
        })
    }

    const fn tag(self) -> (u16, u32) {
        match self {
            Self::Owner => (0x01, NO_ID),
            Self::User(id) => (0x02, id),
            Self::OwningGroup => (0x04, NO_ID),
            Self::Group(id) => (0x08, id),
            Self::Mask => (0x10, NO_ID),
            Self::Other => (0x20, NO_ID),
        }
    }

    /// The order of entries that Linux requires. Named users may be in any order among themselves, and so may named
    /// groups.
    const fn rank(self) -> u8 {
        match self {
            Self::Owner => 0,
            Self::User(_) => 1,
            Self::OwningGroup => 2,
            Self::Group(_) => 3,
            Self::Mask => 4,
            Self::Other => 5,
        }
    }
}

/// One entry of an ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AclEntry {
    subject: AclSubject,
    /// Read 4, write 2, execute 1.
    permissions: u16,
}

/// A validated ACL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl {
    entries: Vec<AclEntry>,
}

/// The largest number of entries in an ACL, as in kernel GFS2.
#[must_use]
pub(crate) const fn entries_max(size: BlockSize) -> usize {
    (300 << size.shift()) >> BlockSize::MAX.shift()
}

impl Acl {
    /// Decodes an ACL. Returns `None` if it has no entries, which means that there is no ACL.
    ///
    /// # Errors
    /// `Unsupported` for another version, `Invalid` for any other defect.
    pub fn parse(bytes: &[u8]) -> Result<Option<Self>, FsError> {
        const MALFORMED: FsError = FsError::Invalid("malformed ACL");
        if bytes.is_empty() {
            return Ok(None);
        }
        let (version, rest) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(MALFORMED)?;
        if u32::from_le_bytes(*version) != VERSION {
            return Err(FsError::Unsupported("this ACL version"));
        }
        let (chunks, []) = rest.as_chunks::<8>() else { return Err(MALFORMED) };
        let entries: Option<Vec<AclEntry>> = chunks.iter().map(Self::entry).collect();
        let acl = Self { entries: entries.ok_or(MALFORMED)? };
        match acl.entries.is_empty() {
            true => Ok(None),
            false if acl.is_valid() => Ok(Some(acl)),
            false => Err(MALFORMED),
        }
    }

    fn entry(bytes: &[u8; 8]) -> Option<AclEntry> {
        let [a, b, c, d, id @ ..] = *bytes;
        let permissions = u16::from_le_bytes([c, d]);
        let subject = AclSubject::from_tag(u16::from_le_bytes([a, b]), u32::from_le_bytes(id))?;
        (permissions <= ALL).then_some(AclEntry { subject, permissions })
    }

    /// Requires sorted entries, exactly one each for owner, owning group and other, and at most one mask. The mask is
    /// mandatory if there is a named user or group.
    fn is_valid(&self) -> bool {
        let count = |rank: u8| self.entries.iter().filter(|entry| entry.subject.rank() == rank).count();
        let named = count(1) + count(3) > 0;
        let single = [0, 2, 5].into_iter().all(|rank| count(rank) == 1);
        let masks = count(4);
        single && masks <= 1 && (masks == 1 || !named) && self.entries.is_sorted_by_key(|entry| entry.subject.rank())
    }

    /// Encodes the ACL.
    #[must_use]
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        for AclEntry { subject, permissions } in &self.entries {
            let (tag, id) = subject.tag();
            bytes.extend_from_slice(&tag.to_le_bytes());
            bytes.extend_from_slice(&permissions.to_le_bytes());
            bytes.extend_from_slice(&id.to_le_bytes());
        }
        bytes
    }

    /// The number of entries.
    #[must_use]
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    fn permissions(&self, subject: AclSubject) -> Option<u32> {
        self.entries.iter().find(|entry| entry.subject == subject).map(|entry| u32::from(entry.permissions))
    }

    /// The entry that the group's three bits of the mode stand for.
    fn group_class(&self) -> AclSubject {
        if self.permissions(AclSubject::Mask).is_some() { AclSubject::Mask } else { AclSubject::OwningGroup }
    }

    /// The nine permission bits that correspond to the ACL.
    #[must_use]
    pub(crate) fn mode(&self) -> u32 {
        let bits = |subject| self.permissions(subject).unwrap_or(0);
        bits(AclSubject::Owner) << 6 | bits(self.group_class()) << 3 | bits(AclSubject::Other)
    }

    /// Whether the nine permission bits express the whole ACL.
    #[must_use]
    pub(crate) fn is_mode(&self) -> bool {
        self.entries.len() == 3
    }

    fn apply_mode(&mut self, mode: u32, intersect: bool) {
        let group_class = self.group_class();
        for entry in &mut self.entries {
            let shift = match entry.subject {
                AclSubject::Owner => 6,
                AclSubject::Other => 0,
                subject if subject == group_class => 3,
                _ => continue,
            };
            let bits = u16::try_from((mode >> shift) & 7).unwrap_or(0);
            entry.permissions = if intersect { entry.permissions & bits } else { bits };
        }
    }

    /// Updates the ACL after a change of the nine permission bits (acl(5), "Correspondence between ACL entries and file
    /// permission bits").
    pub(crate) fn set_mode(&mut self, mode: u32) {
        self.apply_mode(mode, false);
    }

    /// The access ACL of an inode that is created with `mode` in a directory with this default ACL. Its [`Acl::mode`]
    /// gives the inode's permission bits (acl(5), "Object creation and default ACLs").
    #[must_use]
    pub(crate) fn inherited(&self, mode: u32) -> Self {
        let mut acl = self.clone();
        acl.apply_mode(mode, true);
        acl
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(entries: &[(u16, u16, u32)]) -> Vec<u8> {
        let mut bytes = 2_u32.to_le_bytes().to_vec();
        for (tag, permissions, id) in entries {
            bytes.extend(tag.to_le_bytes());
            bytes.extend(permissions.to_le_bytes());
            bytes.extend(id.to_le_bytes());
        }
        bytes
    }

    const PLAIN: [(u16, u16, u32); 3] = [(1, 6, NO_ID), (4, 4, NO_ID), (32, 0, NO_ID)];
    const FULL: [(u16, u16, u32); 6] =
        [(1, 7, NO_ID), (2, 6, 1000), (4, 5, NO_ID), (8, 7, 50), (16, 7, NO_ID), (32, 1, NO_ID)];

    #[test]
    fn acl_round_trips() {
        for entries in [&PLAIN[..], &FULL] {
            let acl = Acl::parse(&bytes(entries)).unwrap().unwrap();
            assert_eq!(acl.to_bytes(), bytes(entries));
        }
        assert_eq!(Acl::parse(&[]).unwrap(), None);
        assert_eq!(Acl::parse(&bytes(&[])).unwrap(), None);
    }

    #[test]
    fn malformed_acl_is_refused() {
        let mut malformed: Vec<Vec<(u16, u16, u32)>> = Vec::new();
        for missing in 0..3 {
            let mut entries = PLAIN.to_vec();
            entries.remove(missing);
            malformed.push(entries);
        }
        malformed.push([&PLAIN[..], &PLAIN].concat());
        malformed.push(PLAIN.iter().rev().copied().collect());
        for (index, entry) in [(0, (1, 8, NO_ID)), (0, (64, 7, NO_ID)), (1, (2, 6, NO_ID)), (4, (32, 7, NO_ID))] {
            let mut entries = FULL.to_vec();
            entries[index] = entry;
            malformed.push(entries);
        }
        // Named entries without a mask.
        malformed.push(FULL.into_iter().filter(|entry| entry.0 != 16).collect());
        for entries in malformed {
            assert!(matches!(Acl::parse(&bytes(&entries)), Err(FsError::Invalid(_))), "{entries:?}");
        }
        for len in [1, 3, 5, 11, 13, 27] {
            assert!(matches!(Acl::parse(&bytes(&FULL)[..len]), Err(FsError::Invalid(_))), "{len} bytes");
        }
        assert!(matches!(Acl::parse(&[1, 0, 0, 0]), Err(FsError::Unsupported(_))));
    }

    #[test]
    fn acl_and_mode_bits_stay_in_sync() {
        let mut plain = Acl::parse(&bytes(&PLAIN)).unwrap().unwrap();
        assert!(plain.is_mode());
        assert_eq!(plain.mode(), 0o640);
        plain.set_mode(0o4755);
        assert_eq!(plain.mode(), 0o755);
        let mut full = Acl::parse(&bytes(&FULL)).unwrap().unwrap();
        assert!(!full.is_mode());
        assert_eq!(full.mode(), 0o771);
        full.set_mode(0o604);
        assert_eq!(full.mode(), 0o604);
        // The change applies to the mask; the owning group keeps its permissions.
        assert_eq!(full.permissions(AclSubject::OwningGroup), Some(5));
        assert_eq!(full.permissions(AclSubject::User(1000)), Some(6));
    }

    #[test]
    fn inherited_acl_is_the_intersection_of_default_acl_and_mode() {
        let plain = Acl::parse(&bytes(&PLAIN)).unwrap().unwrap();
        assert_eq!(plain.inherited(0o666).mode(), 0o640);
        assert!(plain.inherited(0o666).is_mode());
        let full = Acl::parse(&bytes(&FULL)).unwrap().unwrap();
        assert_eq!(full.inherited(0o666).mode(), 0o660);
        assert_eq!(full.inherited(0o700).permissions(AclSubject::Mask), Some(0));
    }

    #[test]
    fn entry_limit_matches_kernel_gfs2() {
        assert_eq!(entries_max(BlockSize::MAX), 300);
        assert_eq!(entries_max(BlockSize::MIN), 37);
    }
}
