//! Checks the directory entries of one area, that is, of a stuffed dinode or a leaf.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use siphasher::sip::SipHasher13;
use zerocopy::FromBytes;

use super::rule::Rule;
use super::walk::InodeWalk;
use crate::dir::{DOT, DOT_DOT};
use crate::error::CorruptKind;
use crate::format::dirent::{self, DIRENT_HEADER_BYTES, NAME_BYTES_MAX, RawDirent};
use crate::types::{BlockAddr, FileKind};

/// The most names that are remembered to detect duplicates. In a longer chain of leaves, further names are not checked.
const NAMES_MAX: usize = 1 << 16;

/// A directory entry in use, with unvalidated fields.
#[derive(Debug, Clone, Copy)]
pub(super) struct UncheckedDirent<'a> {
    /// The block that contains the entry.
    pub(super) block: BlockAddr,
    /// The inode that it points to.
    pub(super) target: u64,
    /// That inode's formal number.
    pub(super) formal: u64,
    /// That inode's type.
    pub(super) kind: u16,
    /// The name.
    pub(super) name: &'a [u8],
}

impl UncheckedDirent<'_> {
    pub(super) fn is_dot(&self) -> bool {
        self.name == DOT
    }

    pub(super) fn is_dot_dot(&self) -> bool {
        self.name == DOT_DOT
    }

    /// Whether the entry's type is that of a directory.
    pub(super) fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory.dirent_number()
    }
}

/// A callback for each entry.
pub(super) type DirentVisitor<'a> = dyn FnMut(&UncheckedDirent<'_>) + Send + 'a;

/// Hashes of the names seen so far in one chain of leaves.
#[derive(Default)]
pub(super) struct SeenNames(BTreeSet<u64>);

impl SeenNames {
    /// True when the name is new.
    fn insert(&mut self, name: &[u8]) -> bool {
        if self.0.len() >= NAMES_MAX {
            return true;
        }
        let mut hasher = SipHasher13::new();
        name.hash(&mut hasher);
        self.0.insert(hasher.finish())
    }
}

/// An area of entries, and the range of hashes that belong in it.
pub(super) struct DirentArea<'a> {
    pub(super) block: BlockAddr,
    pub(super) bytes: &'a [u8],
    /// Least and greatest hash.
    pub(super) hashes: (u32, u32),
}

/// Checks the entries of an area and passes each to `visit`. Returns their number.
pub(super) fn check(
    walk: &mut InodeWalk<'_>,
    area: &DirentArea<'_>,
    names: &mut SeenNames,
    visit: &mut DirentVisitor<'_>,
) -> u32 {
    let mut offset = 0;
    let mut count = 0_u32;
    while offset < area.bytes.len() {
        let Some((raw, record)) = record_at(area.bytes, offset) else {
            walk.is_incomplete = true;
            walk.report_at(area.block, CorruptKind::DirentChain { offset });
            return count;
        };
        let len = record.len();
        if raw.inum.formal.get() == 0 || raw.inum.addr.get() == 0 {
            if offset != 0 {
                walk.is_incomplete = true;
                walk.report_at(area.block, CorruptKind::DirentFreeInMiddle { offset });
            }
        } else {
            count = count.saturating_add(1);
            check_used_entry(walk, area, offset, raw, record, names, visit);
        }
        offset = offset.saturating_add(len);
    }
    count
}

/// The header and the whole of the record at `offset`; `None` if its length is invalid.
fn record_at(area: &[u8], offset: usize) -> Option<(&RawDirent, &[u8])> {
    let rest = area.get(offset..)?;
    let (raw, _) = RawDirent::ref_from_prefix(rest).ok()?;
    let len = usize::from(raw.rec_len.get());
    if len < DIRENT_HEADER_BYTES || len % 8 != 0 {
        return None;
    }
    Some((raw, rest.get(..len)?))
}

fn check_used_entry(
    walk: &mut InodeWalk<'_>,
    area: &DirentArea<'_>,
    offset: usize,
    raw: &RawDirent,
    record: &[u8],
    names: &mut SeenNames,
    visit: &mut DirentVisitor<'_>,
) {
    let Some(name) = valid_name(raw, record) else {
        walk.report_at(area.block, CorruptKind::DirentName { offset });
        return;
    };
    check_hash(walk, area, offset, raw, name);
    check_kind(walk, area, offset, raw, name);
    if !names.insert(name) {
        walk.report_name(area.block, name, Rule::NameTwice { offset });
    }
    visit(&UncheckedDirent {
        block: area.block,
        target: raw.inum.addr.get(),
        formal: raw.inum.formal.get(),
        kind: raw.kind.get(),
        name,
    });
}

/// A name has 1 to 255 bytes, none of them zero or a slash, and fits into its record.
fn valid_name<'a>(raw: &RawDirent, record: &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::from(raw.name_len.get());
    if len == 0 || len > NAME_BYTES_MAX {
        return None;
    }
    let name = record.get(DIRENT_HEADER_BYTES..DIRENT_HEADER_BYTES + len)?;
    (!name.iter().any(|byte| matches!(byte, 0 | b'/'))).then_some(name)
}

/// The hash is that of the name, and belongs in this area.
fn check_hash(walk: &InodeWalk<'_>, area: &DirentArea<'_>, offset: usize, raw: &RawDirent, name: &[u8]) {
    let hash = dirent::hash(name);
    if raw.hash.get() != hash {
        walk.report_name(area.block, name, CorruptKind::DirentHash { offset });
    } else if hash < area.hashes.0 || hash > area.hashes.1 {
        walk.report_name(area.block, name, CorruptKind::DirentLeaf { offset });
    }
}

/// The file type is valid. The check of link counts compares it with the inode's.
fn check_kind(walk: &InodeWalk<'_>, area: &DirentArea<'_>, offset: usize, raw: &RawDirent, name: &[u8]) {
    let kind = raw.kind.get();
    if FileKind::from_dirent(u32::from(kind)).is_none() {
        walk.report_name(area.block, name, CorruptKind::DirentKind { offset, kind });
    } else if name == DOT && kind != FileKind::Directory.dirent_number() {
        walk.report_name(area.block, name, CorruptKind::DirentTarget);
    }
}
