//! Parses and writes the records in a block of extended attributes.
//!
//! Records follow each other from byte 24 to the end of the block. Each has a header, a name without its prefix, and
//! the value directly after the name. If that would exceed a block, pointers to blocks that hold the value follow
//! instead, from the next multiple of 8. A record may be longer than its content: the rest is free.

use std::collections::BTreeSet;
use std::ops::Range;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::block_size::BlockSize;
use super::meta::{self, BlockKind};
use super::{U32, U64};
use crate::error::{CorruptKind, FsError};
use crate::types::BlockAddr;

/// Size of [`RawXattrHeader`], in bytes: the name starts there.
pub const HEADER_BYTES: usize = size_of::<RawXattrHeader>();
/// Longest name without its prefix, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 255;
/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 65536;
/// The first filesystem format that has the namespace `trusted`.
pub const FORMAT_WITH_TRUSTED: u32 = 1802;
/// `kind` of a record that holds nothing.
pub const KIND_FREE: u8 = 0;
/// `flags` of the last record of a block.
pub(crate) const FLAG_LAST: u8 = 1;

/// Header of a record.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct RawXattrHeader {
    /// Bytes to the next record.
    pub rec_len: U32,
    /// Length of the value, in bytes.
    pub data_len: U32,
    /// Length of the name without its prefix, in bytes.
    pub name_len: u8,
    /// [`KIND_FREE`], or the number of a [`Namespace`].
    pub kind: u8,
    /// [`FLAG_LAST`], or zero.
    pub flags: u8,
    /// Blocks that hold the value; zero: it follows the name.
    pub num_ptrs: u8,
    /// Zero.
    pub pad: U32,
}

const _: () = assert!(size_of::<RawXattrHeader>() == 16);

/// The prefix of an attribute name, which determines the access rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Namespace {
    /// `user.`: governed by the file's permissions.
    User,
    /// `system.`: ACLs.
    System,
    /// `security.`: security modules and capabilities.
    Security,
    /// `trusted.`: the administrator. Not before [`FORMAT_WITH_TRUSTED`].
    Trusted,
}

impl Namespace {
    /// All of them.
    pub(crate) const ALL: [Self; 4] = [Self::User, Self::System, Self::Security, Self::Trusted];

    /// `kind` of its records.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::User => 1,
            Self::System => 2,
            Self::Security => 3,
            Self::Trusted => 4,
        }
    }

    /// The prefix of names in system calls. It is not stored on disk.
    #[must_use]
    pub(crate) const fn prefix(self) -> &'static [u8] {
        match self {
            Self::User => b"user.",
            Self::System => b"system.",
            Self::Security => b"security.",
            Self::Trusted => b"trusted.",
        }
    }

    /// From `kind` of a record.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|namespace| namespace.number() == number)
    }

    /// Splits a name into its namespace and the rest; `None` for a prefix that the format does not know.
    #[must_use]
    pub(crate) fn split(name: &[u8]) -> Option<(Self, &[u8])> {
        Self::ALL.into_iter().find_map(|namespace| Some((namespace, name.strip_prefix(namespace.prefix())?)))
    }
}

/// A validated record, with the positions of its parts in the block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XattrRecord {
    /// Offset in the block.
    pub offset: usize,
    /// Bytes to the next one.
    pub len: usize,
    /// The namespace; `None` for a free record.
    pub namespace: Option<Namespace>,
    name: Range<usize>,
    /// Length of the value, in bytes.
    pub value_bytes: usize,
    /// The value, if it is in the record; else empty.
    value: Range<usize>,
    /// Pointers to the blocks of the value. A free record may have some as well, because kernel GFS2 frees the blocks
    /// of a value only after it has replaced the value.
    pointers: Range<usize>,
}

impl XattrRecord {
    /// The name without its prefix.
    #[must_use]
    pub fn name<'a>(&self, block: &'a [u8]) -> &'a [u8] {
        block.get(self.name.clone()).unwrap_or_default()
    }

    /// The value, if it is in the record.
    #[must_use]
    pub(crate) fn value<'a>(&self, block: &'a [u8]) -> Option<&'a [u8]> {
        if self.pointers.is_empty() { block.get(self.value.clone()) } else { None }
    }

    /// Blocks that belong to the record.
    #[must_use]
    pub fn blocks(&self, block: &[u8]) -> Vec<BlockAddr> {
        let (pointers, _) = block.get(self.pointers.clone()).unwrap_or_default().as_chunks::<8>();
        pointers.iter().map(|bytes| BlockAddr(u64::from_be_bytes(*bytes))).filter(|addr| addr.0 != 0).collect()
    }

    /// Bytes available for another record: all of a free record, otherwise those after the value or the pointers.
    #[must_use]
    pub(crate) fn free_bytes(&self) -> usize {
        if self.namespace.is_none() { self.len } else { self.len.saturating_sub(self.used()) }
    }

    /// Bytes up to the end of the value or the pointers, and on to the next multiple of 8.
    #[must_use]
    pub(crate) fn used(&self) -> usize {
        self.name.end.max(self.value.end).max(self.pointers.end).saturating_sub(self.offset).next_multiple_of(8)
    }

    fn parse(rest: &[u8], offset: usize, format: u32) -> Result<Self, CorruptKind> {
        let chain = CorruptKind::XattrChain { offset };
        let (raw, _) = RawXattrHeader::ref_from_prefix(rest).map_err(|_| chain)?;
        let len = usize::try_from(raw.rec_len.get()).map_err(|_| chain)?;
        if len < HEADER_BYTES || len > rest.len() {
            return Err(chain);
        }
        if (raw.flags & FLAG_LAST != 0) != (len == rest.len()) {
            return Err(CorruptKind::XattrLast { offset });
        }
        let namespace = Namespace::from_number(raw.kind);
        let known = raw.kind == KIND_FREE || namespace.is_some();
        if !known || (namespace == Some(Namespace::Trusted) && format < FORMAT_WITH_TRUSTED) {
            return Err(CorruptKind::XattrNamespace { offset, kind: raw.kind });
        }
        let value_bytes = usize::try_from(raw.data_len.get()).map_err(|_| chain)?;
        let start = offset + HEADER_BYTES;
        let name_bytes = usize::from(raw.name_len);
        let count = usize::from(raw.num_ptrs);
        let pointers = start + name_bytes.next_multiple_of(8);
        let mut record =
            Self { offset, len, namespace, name: start..start + name_bytes, value_bytes, value: 0..0, pointers: 0..0 };
        if count > 0 {
            record.pointers = pointers..pointers + 8 * count;
        }
        match namespace {
            None => (record.name, record.value_bytes) = (0..0, 0),
            Some(_) if name_bytes == 0 => return Err(CorruptKind::XattrName { offset }),
            Some(_) if value_bytes > VALUE_BYTES_MAX => return Err(CorruptKind::XattrValue { offset }),
            Some(_) if count == 0 => record.value = record.name.end..record.name.end + value_bytes,
            Some(_) => {}
        }
        if record.name.end.max(record.value.end).max(record.pointers.end) > offset + len {
            return Err(CorruptKind::XattrFit { offset });
        }
        // listxattr(2) separates names with NUL, so a NUL inside a name would split it in two.
        if rest.iter().skip(HEADER_BYTES).take(record.name.len()).any(|byte| *byte == 0) {
            return Err(CorruptKind::XattrName { offset });
        }
        Ok(record)
    }

    /// Checks that the record points to enough distinct blocks for its value.
    fn check_blocks(&self, block: &[u8]) -> Result<(), CorruptKind> {
        if self.namespace.is_none() || self.pointers.is_empty() {
            return Ok(());
        }
        let payload = block.len().saturating_sub(meta::HEADER_BYTES);
        let distinct: BTreeSet<BlockAddr> = self.blocks(block).into_iter().collect();
        // Surplus blocks are harmless, but none may be missing.
        if 8 * distinct.len() == self.pointers.len() && distinct.len() >= self.value_bytes.div_ceil(payload.max(1)) {
            Ok(())
        } else {
            Err(CorruptKind::XattrBlocks { offset: self.offset })
        }
    }
}

/// Parses the records of the block at `addr`, on a volume of filesystem format `format`.
///
/// # Errors
/// The first violated rule.
pub fn records(addr: BlockAddr, block: &[u8], format: u32) -> Result<Vec<XattrRecord>, FsError> {
    let records = records_to_free(addr, block, format)?;
    records.iter().try_for_each(|record| record.check_blocks(block)).map_err(|kind| kind.at(addr))?;
    Ok(records)
}

/// As [`records`], but pointers may be missing, because freeing an inode clears them step by step.
///
/// # Errors
/// As [`records`].
pub fn records_to_free(addr: BlockAddr, block: &[u8], format: u32) -> Result<Vec<XattrRecord>, FsError> {
    meta::check(addr, block, BlockKind::XATTR)?;
    let mut records = Vec::new();
    let mut offset = meta::HEADER_BYTES;
    while offset < block.len() {
        let rest = block.get(offset..).unwrap_or_default();
        let record = XattrRecord::parse(rest, offset, format).map_err(|kind| kind.at(addr))?;
        offset += record.len;
        records.push(record);
    }
    Ok(records)
}

/// The space that an attribute needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    /// Length of the record, in bytes.
    pub record_bytes: usize,
    /// Separate blocks that the value needs; zero if it is in the record.
    pub blocks: usize,
}

impl Shape {
    /// `None` where a record would be longer than a block, which happens with blocks of 512 bytes only.
    #[must_use]
    pub const fn of(size: BlockSize, name_bytes: usize, value_bytes: usize) -> Option<Self> {
        let payload = size.payload_bytes();
        let stuffed_bytes = (HEADER_BYTES + name_bytes + value_bytes).next_multiple_of(8);
        if stuffed_bytes <= payload {
            return Some(Self { record_bytes: stuffed_bytes, blocks: 0 });
        }
        let blocks = value_bytes.div_ceil(payload);
        let record_bytes = HEADER_BYTES + name_bytes.next_multiple_of(8) + 8 * blocks;
        if record_bytes <= payload && blocks <= u8::MAX as usize { Some(Self { record_bytes, blocks }) } else { None }
    }
}

/// A record to be written.
#[derive(Debug, Clone, Copy)]
pub struct NewRecord<'a> {
    /// Its namespace.
    pub namespace: Namespace,
    /// Its name without the prefix.
    pub name: &'a [u8],
    /// Its value. It is written only where there are no `blocks`.
    pub value: &'a [u8],
    /// Blocks that hold the value.
    pub blocks: &'a [BlockAddr],
}

/// Writes a header at `offset`; name, value and pointers are written by [`write_record`].
fn write_header(block: &mut [u8], offset: usize, raw: RawXattrHeader) {
    if let Some(to) = block.get_mut(offset..offset + HEADER_BYTES) {
        to.copy_from_slice(raw.as_bytes());
    }
}

/// Writes the `len` bytes long record at `offset`, which is the block's last one if it reaches the end.
pub fn write_record(block: &mut [u8], offset: usize, len: usize, new: &NewRecord<'_>) {
    let number = |value: usize| U32::new(u32::try_from(value).unwrap_or(u32::MAX));
    let byte = |value: usize| u8::try_from(value).unwrap_or(u8::MAX);
    let raw = RawXattrHeader {
        rec_len: number(len),
        data_len: number(new.value.len()),
        name_len: byte(new.name.len()),
        kind: new.namespace.number(),
        flags: if offset + len == block.len() { FLAG_LAST } else { 0 },
        num_ptrs: byte(new.blocks.len()),
        pad: U32::ZERO,
    };
    write_header(block, offset, raw);
    let mut put = |at: usize, bytes: &[u8]| {
        if let Some(to) = block.get_mut(at..at + bytes.len()) {
            to.copy_from_slice(bytes);
        }
    };
    let start = offset + HEADER_BYTES;
    put(start, new.name);
    if new.blocks.is_empty() {
        put(start + new.name.len(), new.value);
    }
    for (index, addr) in new.blocks.iter().enumerate() {
        put(start + new.name.len().next_multiple_of(8) + 8 * index, U64::new(addr.0).as_bytes());
    }
}

/// Makes the `len` bytes at `offset` a free record.
pub(crate) fn write_free(block: &mut [u8], offset: usize, len: usize) {
    let rec_len = U32::new(u32::try_from(len).unwrap_or(u32::MAX));
    let flags = if offset + len == block.len() { FLAG_LAST } else { 0 };
    let data_len = U32::ZERO;
    let pad = U32::ZERO;
    write_header(
        block,
        offset,
        RawXattrHeader { rec_len, data_len, name_len: 0, kind: KIND_FREE, flags, num_ptrs: 0, pad },
    );
}

/// Changes the length of the record at `offset`.
pub(crate) fn set_len(block: &mut [u8], offset: usize, len: usize) {
    let last = offset + len == block.len();
    let Some((raw, _)) = block.get_mut(offset..).and_then(|rest| RawXattrHeader::mut_from_prefix(rest).ok()) else {
        return;
    };
    raw.rec_len = U32::new(u32::try_from(len).unwrap_or(u32::MAX));
    raw.flags = (raw.flags & !FLAG_LAST) | if last { FLAG_LAST } else { 0 };
}
