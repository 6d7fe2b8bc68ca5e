//! Where the area of an adopted volume lies. Such a volume has no gap for it, so it is in a file; this record says where the file's
//! blocks are. It stands in the 64 KiB before the superblock, which `fsck.gfs2 -y` and `tunegfs2` zero: then the file is found by its name, and the
//! pointer written anew.

use zerocopy::byteorder::big_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layout::{Extent, SECTOR_BYTES};
use super::seal::{Flaw, Kind, Seal, check_form, record_of};

/// Where the record stands, in bytes from the start of the device: before the marker of the volume's checksums.
pub const POINTER_BYTES: u64 = 56 * 1024;

/// The file in the root directory that holds the area.
pub const FILE_NAME: &[u8] = b".lunfs-nodes";

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RawPointer {
    offset: U64,
    len: U64,
}

/// The sector that points to `area`.
#[must_use]
pub fn encode(area: Extent, seal: &Seal) -> Vec<u8> {
    let raw = RawPointer { offset: area.offset_bytes.into(), len: area.len_bytes.into() };
    let mut record = record_of(SECTOR_BYTES, &raw);
    seal.close(Kind::Pointer, POINTER_BYTES, &mut record);
    record
}

/// Reads the sector. The key is where it points to; that it was made with that one, [`Seal::open`] tells afterwards.
///
/// # Errors
/// The first rule that it breaks.
pub fn decode(record: &[u8]) -> Result<Extent, Flaw> {
    let (_, body) = check_form(Kind::Pointer, record)?;
    let (raw, _) = RawPointer::read_from_prefix(body).map_err(|_| Flaw::Short)?;
    Ok(Extent { offset_bytes: raw.offset.get(), len_bytes: raw.len.get() })
}
