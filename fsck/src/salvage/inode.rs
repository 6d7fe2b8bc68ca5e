//! Recognizes a dinode, even if one of the fields that identify it is corrupt.

use fs_core::dir::DOT;
use fs_core::format::dinode::{self, DIR_DEPTH_MAX, Dinode, RawDinode, flags};
use fs_core::format::directory_quota::Tag;
use fs_core::format::dirent;
use fs_core::format::meta::{self, BlockKind};
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::FileKind;
use zerocopy::FromBytes;

use super::checksum::correct_byte;
use crate::disk::{Condition, Disk};

/// A reference to an inode, as a directory entry or the superblock records it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) addr: u64,
    pub(crate) formal: u64,
    /// `None` if the recorded type is invalid.
    pub(crate) kind: Option<FileKind>,
}

#[derive(Clone)]
pub(crate) struct Inode {
    pub(crate) dinode: Dinode,
    image: Vec<u8>,
    /// The header on disk; `None` if the block must be written regardless of `dinode`.
    stored: Option<Dinode>,
    /// The block on disk has one wrong byte, which its checksum has corrected.
    pub(crate) is_corrected: bool,
}

impl Inode {
    /// A new inode with an empty body.
    pub(crate) fn new(disk: &Disk<'_>, dinode: Dinode) -> Self {
        Self { dinode, image: disk.zeroes(), stored: None, is_corrected: false }
    }

    /// The inode in `block`, which was read from `addr`. A matching `link` vouches for a dinode with a corrupt address
    /// field, and settles a corrupt file type.
    pub(crate) fn recognize(disk: &Disk<'_>, addr: u64, block: &[u8], link: Option<Link>) -> Option<Self> {
        let condition = disk.condition(addr, block, BlockKind::DINODE);
        let has_bad_checksum =
            condition == Condition::Corrupt && meta::check(BlockAddr(addr), block, BlockKind::DINODE).is_ok();
        let corrected = has_bad_checksum.then(|| correct_byte(addr, block)).flatten();
        let block = corrected.as_deref().unwrap_or(block);
        let ino = InodeNo::new(addr)?;
        let (raw, _) = RawDinode::ref_from_prefix(block).ok()?;
        let link = link.filter(|link| link.formal == raw.num.formal.get());
        let is_misplaced = raw.num.addr.get() != addr;
        if condition == Condition::Foreign || (is_misplaced && (link.is_none() || is_copy(disk, raw))) {
            return None;
        }
        let recorded = FileKind::from_mode(raw.mode.get());
        let kind = file_kind(raw, block, recorded, link.and_then(|link| link.kind));
        let mut image = block.to_vec();
        let is_intact = condition == Condition::Valid && !is_misplaced && recorded == Some(kind);
        if !is_intact {
            meta::start(&mut image, BlockKind::DINODE);
            let (raw, _) = RawDinode::mut_from_prefix(&mut image).ok()?;
            raw.num.addr = addr.into();
            raw.mode = (kind.mode_bits() | raw.mode.get() & 0o7777).into();
        }
        let dinode = Dinode::decode(ino, &image).ok()?;
        Some(Self { stored: is_intact.then(|| dinode.clone()), dinode, image, is_corrected: corrected.is_some() })
    }

    /// Reads the inode at `addr`, including the writes of this pass.
    pub(crate) fn load(disk: &Disk<'_>, addr: u64, link: Option<Link>) -> Option<Self> {
        Self::recognize(disk, addr, &disk.current(addr).filter(|_| disk.is_inside(addr))?, link)
    }

    pub(crate) const fn addr(&self) -> u64 {
        self.dinode.ino.get()
    }

    pub(crate) const fn link(&self) -> Link {
        Link { addr: self.addr(), formal: self.dinode.formal, kind: Some(self.dinode.kind) }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.dinode.kind == FileKind::Directory
    }

    pub(crate) const fn has_flag(&self, flag: u32) -> bool {
        self.dinode.flags & flag != 0
    }

    pub(crate) const fn set_flag(&mut self, flag: u32, on: bool) {
        self.dinode.flags = if on { self.dinode.flags | flag } else { self.dinode.flags & !flag };
    }

    /// Whether the block on disk has a valid header, checksum and file type.
    pub(crate) const fn is_intact(&self) -> bool {
        self.stored.is_some()
    }

    pub(crate) fn tag(&self) -> Tag {
        Tag::of(&self.image)
    }

    /// The part of the block after the header: content, entries or pointers.
    pub(crate) fn body(&self) -> &[u8] {
        self.image.get(dinode::HEADER_BYTES..).unwrap_or_default()
    }

    /// Replaces the body with `bytes`, padded with zeroes.
    pub(crate) fn set_body(&mut self, disk: &Disk<'_>, bytes: &[u8]) {
        let mut image = self.image.clone();
        image.truncate(dinode::HEADER_BYTES);
        image.extend_from_slice(bytes);
        image.resize(disk.size.bytes(), 0);
        if image != self.image {
            self.image = image;
            self.stored = None;
        }
    }

    /// Writes the dinode if it has changed.
    pub(crate) fn store(&mut self, disk: &Disk<'_>) {
        if self.stored.as_ref() != Some(&self.dinode) {
            self.dinode.write_to(&mut self.image);
            disk.write_meta(self.dinode.ino.get(), BlockKind::DINODE, &mut self.image);
            self.stored = Some(self.dinode.clone());
        }
    }

    /// Whether the body starts like that of a directory without a hash table.
    pub(crate) fn has_dot(&self) -> bool {
        has_dot(&self.image)
    }
}

/// Whether the dinode that `raw` claims to be exists at its own address, as for an image in a journal.
fn is_copy(disk: &Disk<'_>, raw: &RawDinode) -> bool {
    disk.read(raw.num.addr.get())
        .is_some_and(|other| RawDinode::ref_from_prefix(&other).is_ok_and(|(other, _)| other.num == raw.num))
}

fn has_dot(block: &[u8]) -> bool {
    let body = block.get(dinode::HEADER_BYTES..).unwrap_or_default();
    let first = dirent::entries(Default::default(), body).next();
    first.and_then(|entry| entry.ok()?.target).is_some_and(|target| target.name == DOT)
}

/// Decides between the types that the dinode and its directory entry record, by the structure of the dinode.
fn file_kind(raw: &RawDinode, block: &[u8], recorded: Option<FileKind>, linked: Option<FileKind>) -> FileKind {
    if let Some(kind) = recorded.filter(|kind| linked.is_none_or(|linked| linked == *kind)) {
        return kind;
    }
    let size = raw.size.get();
    let depth = raw.depth.get();
    let is_stuffed = raw.height.get() == 0;
    let is_hashed = raw.flags.get() & flags::EXHASH != 0 && depth <= DIR_DEPTH_MAX && size == 8 << depth;
    if is_hashed || (raw.entries.get() >= 2 && has_dot(block)) {
        return FileKind::Directory;
    }
    let fits = |kind: &FileKind| match kind {
        FileKind::Directory => false,
        FileKind::Regular => true,
        FileKind::Symlink => is_stuffed && size > 0,
        _ => is_stuffed && size == 0,
    };
    [recorded, linked].into_iter().flatten().find(fits).unwrap_or(FileKind::Regular)
}
