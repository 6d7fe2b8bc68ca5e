//! The seal: the prefix of every record in the cluster area. It shows that the record is intact, belongs to this
//! cluster, and lies at the intended offset.

use zerocopy::byteorder::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// "LUNC".
pub(crate) const MAGIC: u32 = 0x4c55_4e43;
/// Version of the area's format.
pub(crate) const VERSION: u16 = 2;
/// A header with 1 in this byte has [version 3](super::header_version). An update changes only the first 512 bytes.
pub(super) const FEATURE_AT: usize = 511;

fn version_of(kind: Kind, record: &[u8]) -> u16 {
    VERSION + u16::from(kind == Kind::Header && record.get(FEATURE_AT) == Some(&1))
}

/// Kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Kind {
    /// Header of the area.
    Header = 1,
    /// Join request.
    Claim = 2,
    /// Disk heartbeat.
    Heartbeat = 3,
    /// Paxos register and decided epoch of a node.
    Register = 4,
    /// Entry of an event log ring.
    Ring = 5,
    /// Pointer to the area of an adopted volume.
    Pointer = 6,
    /// Fencing policy.
    Policy = 7,
    /// State of a fencing test.
    FenceTest = 8,
    /// Fault record of a node.
    Fault = 9,
    /// Roster of the nodes that have mounted the volume.
    Roster = 10,
}

/// First bytes of each record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct RawSeal {
    /// [`MAGIC`].
    pub magic: U32,
    /// [`Kind`].
    pub kind: U16,
    /// [`VERSION`].
    pub version: U16,
    /// The cluster's UUID.
    pub cluster: [u8; 16],
    /// The offset at which the record belongs, in bytes from the start of the area.
    pub place: U64,
    /// CRC-32C of the whole record, with this field and `mac` taken as zero.
    pub crc32c: U32,
    /// Zero.
    pub pad: U32,
    /// The first half of the BLAKE3 hash of the whole record, keyed with the cluster key, with this field and `crc32c`
    /// taken as zero.
    pub mac: [u8; 16],
}

/// Length of [`RawSeal`], in bytes.
pub const SEAL_BYTES: usize = 56;
const CRC_AT: usize = 32;
const MAC_AT: usize = 40;

const _: () = assert!(size_of::<RawSeal>() == SEAL_BYTES);
const _: () = assert!(std::mem::offset_of!(RawSeal, crc32c) == CRC_AT && std::mem::offset_of!(RawSeal, mac) == MAC_AT);

/// Why a record is not valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// All bytes are zero: the record was never written.
    #[error("empty")]
    Empty,
    /// The buffer is too short for this kind of record.
    #[error("short")]
    Short,
    /// The magic number is wrong.
    #[error("not a cluster area record")]
    Foreign,
    /// A record of another kind.
    #[error("unexpected record type")]
    Kind,
    /// The record has a format version that this release does not know.
    #[error("unsupported cluster area format version {0}; upgrade lunfs")]
    Version(u16),
    /// The checksum is wrong: the write was torn, or the data was corrupted.
    #[error("checksum mismatch")]
    Torn,
    /// The record belongs to another cluster: the volume was copied or recreated.
    #[error("the record belongs to another cluster")]
    Cluster,
    /// The record was sealed for another offset.
    #[error("the record belongs at another offset")]
    Misplaced,
    /// The keyed hash is wrong: the writer did not have the cluster key.
    #[error("the record is not signed with the cluster key")]
    Forged,
    /// A field has a value that no release writes.
    #[error("{0} is out of range")]
    Field(&'static str),
}

/// The UUID and key with which the records of one cluster are sealed and verified.
#[derive(Clone, PartialEq, Eq)]
pub struct Seal {
    /// The cluster's UUID.
    pub cluster: [u8; 16],
    /// The cluster key.
    pub key: [u8; 32],
}

impl std::fmt::Debug for Seal {
    /// Omits the key, which is secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seal").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Seal {
    /// Seals `record`, which belongs at `offset` in the area, by filling in its prefix. A record shorter than a seal is
    /// left unchanged.
    pub fn close(&self, kind: Kind, offset: u64, record: &mut [u8]) {
        let head = RawSeal {
            magic: MAGIC.into(),
            kind: U16::new(kind as u16),
            version: version_of(kind, record).into(),
            cluster: self.cluster,
            place: offset.into(),
            crc32c: 0.into(),
            pad: 0.into(),
            mac: [0; 16],
        };
        let Some(bytes) = record.get_mut(..SEAL_BYTES) else { return };
        bytes.copy_from_slice(head.as_bytes());
        let crc = crc32c::crc32c(record);
        let mac = self.mac(record);
        RawSeal { crc32c: crc.into(), mac, ..head }.write_to_prefix(record).ok();
    }

    /// Builds the sealed record of `len` bytes that holds `body` and belongs at `offset` in the area.
    pub(crate) fn record(&self, kind: Kind, offset: u64, len: u64, body: &[u8]) -> Vec<u8> {
        let mut record = unsealed_record(len, body);
        self.close(kind, offset, &mut record);
        record
    }

    /// Verifies the seal of `record`, which was read at `offset` in the area, and returns the bytes after the seal.
    ///
    /// # Errors
    /// The first check that the record fails.
    pub(crate) fn open<'a>(&self, kind: Kind, offset: u64, record: &'a [u8]) -> Result<&'a [u8], Flaw> {
        let (head, body) = check_form(kind, record)?;
        if head.cluster != self.cluster {
            return Err(Flaw::Cluster);
        }
        if head.place.get() != offset {
            return Err(Flaw::Misplaced);
        }
        // The comparison need not take constant time: an attacker that can write to the area can also read the key.
        if self.mac(record) != head.mac {
            return Err(Flaw::Forged);
        }
        Ok(body)
    }

    /// The keyed hash of `record`, with the checksum and hash fields zeroed.
    fn mac(&self, record: &[u8]) -> [u8; 16] {
        // Hashing one contiguous copy is several times as fast as hashing the parts.
        let mut plain = record.to_vec();
        for byte in plain.iter_mut().take(SEAL_BYTES).skip(CRC_AT) {
            *byte = 0;
        }
        let hash = blake3::keyed_hash(&self.key, &plain);
        hash.as_bytes().first_chunk().copied().unwrap_or_default()
    }
}

/// Makes the checks that need no key: magic number, version, kind and checksum.
pub(crate) fn check_form(kind: Kind, record: &[u8]) -> Result<(RawSeal, &[u8]), Flaw> {
    let (head, body) = RawSeal::read_from_prefix(record).map_err(|_| Flaw::Short)?;
    if head.magic.get() != MAGIC {
        return Err(if record.iter().all(|byte| *byte == 0) { Flaw::Empty } else { Flaw::Foreign });
    }
    if ![VERSION, version_of(kind, record)].contains(&head.version.get()) {
        return Err(Flaw::Version(head.version.get()));
    }
    if head.kind.get() != kind as u16 {
        return Err(Flaw::Kind);
    }
    let crc = crc32c::crc32c(record.get(..CRC_AT).unwrap_or_default());
    let crc = crc32c::crc32c_append(crc, &[0; SEAL_BYTES - CRC_AT]);
    if crc32c::crc32c_append(crc, body) != head.crc32c.get() || head.pad.get() != 0 {
        return Err(Flaw::Torn);
    }
    Ok((head, body))
}

/// Builds an unsealed record of `len` bytes: space for the seal, then as much of `body` as fits, then zeroes.
pub(crate) fn unsealed_record(len: u64, body: &[u8]) -> Vec<u8> {
    let mut record = [&[0; SEAL_BYTES], body].concat();
    record.resize(usize::try_from(len).unwrap_or(0), 0);
    record
}

/// As much of `bytes` as fits into a field, followed by zeroes.
pub(super) fn padded<const N: usize>(bytes: &[u8]) -> [u8; N] {
    std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0))
}
