//! Removes everything but metadata from a block.
//!
//! The result starts as zeroes and receives only the byte ranges that a structure defines, so slack and unknown blocks
//! are dropped. A block is decoded by its own header, because a stale or corrupt pointer can lead to anything.

use std::mem::offset_of;
use std::ops::Range;

use fs_core::format::dinode::{self, RawDinode, flags};
use fs_core::format::dirent::{DIRENT_HEADER_BYTES, LEAF_HEADER_BYTES, RawDirent};
use fs_core::format::log;
use fs_core::format::meta::{self, BlockKind, RawMetaHeader};
use fs_core::format::xattr::{self, Namespace, RawXattrHeader};
use fs_core::format::{marker, superblock};
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::FileKind;
use fs_core::xattr::acl;
use zerocopy::FromBytes;

use super::dirents;
use super::select::{SystemFiles, Use};

/// An array with more pointers beyond the device than this is treated as file content under a corrupt header.
const WILD_POINTERS_MAX: usize = 2;

/// Scrubs the blocks of one volume.
pub(super) struct Scrubber<'a> {
    /// Blocks of the device.
    pub(super) block_count: u64,
    pub(super) system: &'a SystemFiles,
}

/// A block and its scrubbed copy.
struct Scrubbed<'a> {
    from: &'a [u8],
    to: Vec<u8>,
}

impl Scrubber<'_> {
    /// The metadata in `block`, which was read from `addr`.
    pub(super) fn scrub(&self, addr: BlockAddr, block: &[u8], used_as: Use) -> Vec<u8> {
        let mut copy = Scrubbed { from: block, to: vec![0; block.len()] };
        match used_as {
            // Two thirds of each record are reserved and zero. Other content was reached through a corrupt pointer.
            Use::Records if 2 * block.iter().filter(|byte| **byte == 0).count() >= block.len() => copy.keep_all(),
            Use::Marker if block.starts_with(&marker::MAGIC) => copy.keep(0..size_of::<marker::RawMarker>()),
            Use::Records | Use::Marker => {}
            // A journaled data block never starts with the magic number: the log writer escapes it.
            Use::Log if meta::header(block).is_none() => {}
            Use::Log | Use::Metadata => {
                self.metadata(addr, &mut copy);
                copy.adjust_checksum();
            }
        }
        copy.to
    }

    fn metadata(&self, addr: BlockAddr, copy: &mut Scrubbed<'_>) {
        let Some(kind) = kind_of(copy.from) else { return };
        copy.keep(0..meta::HEADER_BYTES);
        match kind {
            BlockKind::SUPERBLOCK => copy.keep(0..superblock::SIZE_BYTES),
            // A descriptor without entries may hold a summary, whose checksum depends on file content.
            BlockKind::LOG_DESCRIPTOR if log::parse_descriptor(copy.from).is_some_and(|(.., count)| count == 0) => {
                copy.keep(0..log::DESCRIPTOR_BYTES);
            }
            BlockKind::RGRP
            | BlockKind::RGRP_BITMAP
            | BlockKind::LOG_HEADER
            | BlockKind::LOG_DESCRIPTOR
            | BlockKind::LOG_CONTINUATION
            | BlockKind::QUOTA_CHANGE => copy.keep_all(),
            BlockKind::DINODE => self.dinode(addr, copy),
            BlockKind::INDIRECT | BlockKind::JOURNALED_DATA => self.pointers(copy, meta::HEADER_BYTES),
            BlockKind::LEAF => {
                copy.keep(0..LEAF_HEADER_BYTES);
                copy.directory_entries(LEAF_HEADER_BYTES);
            }
            BlockKind::XATTR => copy.attributes(),
            // An ACL always fits its record, so value blocks hold nothing to keep.
            _ => {}
        }
    }

    fn dinode(&self, addr: BlockAddr, copy: &mut Scrubbed<'_>) {
        const BODY: usize = dinode::HEADER_BYTES;
        let Ok((raw, _)) = RawDinode::ref_from_prefix(copy.from) else { return };
        copy.keep(0..BODY);
        let home = BlockAddr(raw.num.addr.get());
        let stuffed = BODY..BODY.saturating_add(usize::try_from(raw.size.get()).unwrap_or(usize::MAX));
        match FileKind::from_mode(raw.mode.get()) {
            Some(FileKind::Directory) if raw.flags.get() & flags::EXHASH == 0 && raw.height.get() == 0 => {
                copy.directory_entries(BODY);
            }
            Some(FileKind::Directory) => self.pointers(copy, BODY),
            _ if raw.height.get() != 0 => self.pointers(copy, BODY),
            // With a wrong checksum this may be a regular file whose mode is corrupt.
            Some(FileKind::Symlink) if meta::verify(home, copy.from).is_err() => copy.fill(stuffed, b'x'),
            Some(FileKind::Symlink) => copy.keep(stuffed),
            _ if self.system.includes(addr, raw) => copy.keep(stuffed),
            // A corrupt mode may hide a directory.
            None => copy.directory_entries(BODY),
            Some(_) => {}
        }
    }

    fn pointers(&self, copy: &mut Scrubbed<'_>, first: usize) {
        copy.keep(first..usize::MAX);
        let (pointers, _) = copy.to.get_mut(first..).unwrap_or_default().as_chunks_mut::<8>();
        let is_wild = |pointer: &[u8; 8]| u64::from_be_bytes(*pointer) >= self.block_count;
        // A truncated device has many pointers just beyond its end, but file content rarely has three leading zeroes.
        let is_content = |pointer: &[u8; 8]| is_wild(pointer) && !pointer.starts_with(&[0; 3]);
        let count = pointers.iter().filter(|pointer| is_content(pointer)).count();
        let is_intact = meta::header(copy.from).is_some() && count <= WILD_POINTERS_MAX;
        // In a short file all of the content can fit in fewer pointers, but then no pointer is valid.
        let has_valid = pointers.iter().any(|pointer| *pointer != [0; 8] && !is_wild(pointer));
        if !(is_intact && has_valid) {
            for pointer in pointers.iter_mut().filter(|pointer| is_content(pointer)) {
                *pointer = [0xff; 8];
            }
        }
    }
}

/// The type of a metadata block. The header states it twice, so one corrupt field does not hide or change it.
fn kind_of(block: &[u8]) -> Option<BlockKind> {
    let (header, _) = RawMetaHeader::ref_from_prefix(block).ok()?;
    let kind = header.kind.get();
    let format = header.format.get();
    let by_format = Some(format / 100).filter(|kind| format.is_multiple_of(100) && (1..=14).contains(kind));
    let kind =
        if header.magic.get() == meta::MAGIC { by_format.or(Some(kind)) } else { by_format.filter(|by| *by == kind) };
    kind.map(BlockKind)
}

impl Scrubbed<'_> {
    fn clamp(&self, range: Range<usize>) -> Range<usize> {
        range.start..range.end.min(self.from.len())
    }

    fn keep(&mut self, range: Range<usize>) {
        let range = self.clamp(range);
        if let (Some(from), Some(to)) = (self.from.get(range.clone()), self.to.get_mut(range)) {
            to.copy_from_slice(from);
        }
    }

    fn keep_all(&mut self) {
        self.keep(0..usize::MAX);
    }

    fn fill(&mut self, range: Range<usize>, byte: u8) {
        let range = self.clamp(range);
        self.to.get_mut(range).unwrap_or_default().fill(byte);
    }

    fn directory_entries(&mut self, first: usize) {
        let (entries, broken) = dirents::find(self.from.get(first..).unwrap_or_default());
        for entry in entries {
            let start = first + entry.offset;
            self.keep(start..start + DIRENT_HEADER_BYTES + entry.name.len());
        }
        if let Some(offset) = broken {
            let rec_len = first + offset + offset_of!(RawDirent, rec_len);
            self.keep(rec_len..rec_len + 2);
        }
    }

    /// Keeps the headers, names and pointers of extended attribute records, and the values of ACLs.
    fn attributes(&mut self) {
        let mut offset = meta::HEADER_BYTES;
        while let Some(Ok((raw, rest))) = self.from.get(offset..).map(RawXattrHeader::ref_from_prefix) {
            let len = usize::try_from(raw.rec_len.get()).unwrap_or(usize::MAX);
            // After a corrupt length this offset may lie in a value. Zeroes there break the chain just as well.
            let Some(body) = len.checked_sub(xattr::HEADER_BYTES).and_then(|len| rest.get(..len)) else { return };
            let start = offset + xattr::HEADER_BYTES;
            self.keep(offset..start);
            let name_len = usize::from(raw.name_len);
            let value_len = raw.data_len.get() as usize;
            let name = body.get(..name_len).filter(|_| raw.kind != xattr::KIND_FREE).unwrap_or_default();
            let is_acl = raw.kind == Namespace::System.number() && [acl::ACCESS, acl::DEFAULT].contains(&name);
            let kept = if is_acl { name_len.saturating_add(value_len) } else { name.len() };
            self.keep(start..start + kept.min(body.len()));
            // A value that fits the record is not stored in blocks, whatever a corrupt pointer count says.
            let first = name_len.next_multiple_of(8);
            let count = usize::from(raw.num_ptrs);
            if body.get(first..first + 8 * count).is_some() {
                let pointers = start + first..start + first + 8 * count;
                if name_len.saturating_add(value_len) > self.from.len() - meta::HEADER_BYTES - xattr::HEADER_BYTES {
                    self.keep(pointers);
                } else {
                    self.fill(pointers, 0xff);
                }
            }
            offset += len;
        }
    }

    /// A CRC is linear: the change of the content changes it by the same bits at any address. Applying that change
    /// keeps a valid checksum valid and an invalid one invalid, also for a log image whose address is not known here.
    fn adjust_checksum(&mut self) {
        if self.from == self.to {
            return;
        }
        let change = meta::checksum(BlockAddr(0), self.from) ^ meta::checksum(BlockAddr(0), &self.to);
        if let Ok((header, _)) = RawMetaHeader::mut_from_prefix(&mut self.to)
            && header.version.get() != 0
        {
            header.crc32c = (header.crc32c.get() ^ change).into();
        }
    }
}
