//! The pointer record, which locates the cluster area of an adopted volume.
//!
//! Such a volume has no gap for the area, so the area is a file, and the pointer holds that file's extent. The pointer
//! lies in the 64 KiB before the superblock, which `fsck.gfs2 -y` and `tunegfs2` zero. lunfs then finds the file by its
//! name and rewrites the pointer.

use zerocopy::byteorder::big_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layout::{Extent, SECTOR_BYTES};
use super::seal::{Flaw, Kind, Seal, check_form};

/// The offset of the record from the start of the device. It precedes the volume's checksum marker.
pub const POINTER_BYTES: u64 = 56 * 1024;

/// The file in the root directory that holds the area.
pub const FILE_NAME: &[u8] = b".lunfs-nodes";

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawPointer {
    offset: U64,
    len: U64,
}

/// Encodes the sealed sector that points to `area`.
#[must_use]
pub fn encode(area: Extent, seal: &Seal) -> Vec<u8> {
    let raw = RawPointer { offset: area.offset_bytes.into(), len: area.len_bytes.into() };
    seal.record(Kind::Pointer, POINTER_BYTES, SECTOR_BYTES, raw.as_bytes())
}

/// Decodes the sector without authenticating it, because the key is in the area that it points to. The caller verifies
/// it with [`Seal::open`] afterwards.
///
/// # Errors
/// The first check that the record fails.
pub fn decode(record: &[u8]) -> Result<Extent, Flaw> {
    let (_, body) = check_form(Kind::Pointer, record)?;
    let (raw, _) = RawPointer::read_from_prefix(body).map_err(|_| Flaw::Short)?;
    Ok(Extent { offset_bytes: raw.offset.get(), len_bytes: raw.len.get() })
}
