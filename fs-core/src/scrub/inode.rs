//! Checks an inode in steps, between which it may change. Positions are therefore logical, never block addresses.

use std::ops::Range;

use super::view::View;
use crate::acl::{self, Acl};
use crate::blocks::Blocks;
use crate::dir::{self, Link};
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{Dinode, flags};
use crate::format::dirent::Target;
use crate::format::meta::{self, BlockKind};
use crate::format::xattr::{Namespace, Record, records};
use crate::inode::map;
use crate::ops::lookup::check_target;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::groups;
use crate::xattr;

/// A step ends after this many reads, or this many pointer arrays, attributes and leaves.
const STEP_MAX: u64 = 16;
/// Only a chain of leaves with colliding hashes can exceed this. The inodes of its further entries are not compared.
const ENTRIES_MAX: usize = 8192;

pub(super) type Entry = (Vec<u8>, Link);

/// The work that a step defers until it has released the glock.
#[derive(Default)]
pub(super) struct Batch {
    /// Without `.` and `..`.
    pub(super) entries: Vec<Entry>,
    /// Block addresses of file data.
    pub(super) extents: Vec<Range<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Tree { logical: u64 },
    Xattr { block: usize, record: usize },
    Leaf { hash: u32 },
    Totals,
    Done,
}

/// The state of the check of one inode.
#[derive(Clone)]
pub(super) struct Cursor {
    pub(super) ino: InodeNo,
    /// If set, only this entry of the directory is checked.
    pub(super) name: Option<Vec<u8>>,
    position: Position,
    /// The dinode as the first step saw it.
    first: Option<Dinode>,
    /// The inode has not changed and no part was left out, so the counts below must match it.
    is_exact: bool,
    blocks: u64,
    entries: u64,
    subdirectories: u64,
}

impl Cursor {
    pub(super) const fn all(ino: InodeNo) -> Self {
        let position = Position::Tree { logical: 0 };
        Self { ino, name: None, position, first: None, is_exact: true, blocks: 1, entries: 0, subdirectories: 0 }
    }

    pub(super) fn entries(dir: InodeNo) -> Self {
        Self { position: Position::Leaf { hash: 0 }, is_exact: false, ..Self::all(dir) }
    }

    pub(super) fn entry(dir: InodeNo, name: Vec<u8>) -> Self {
        Self { name: Some(name), position: Position::Done, ..Self::all(dir) }
    }

    pub(super) fn is_done(&self) -> bool {
        self.position == Position::Done
    }

    pub(super) const fn finish(&mut self) {
        self.position = Position::Done;
    }

    /// Does one step. The caller holds the glock, and finishes the cursor after an error.
    pub(super) async fn advance(&mut self, view: &View<'_>, dinode: &Dinode) -> Result<Batch, FsError> {
        let first = self.first.get_or_insert_with(|| dinode.clone());
        let is_unchanged = *first == Dinode { atime: first.atime, ..dinode.clone() };
        // A file can grow faster than the scrub reads.
        let end = if is_unchanged { u64::MAX } else { first.size.div_ceil(view.block_size().bytes_u64()) };
        let end = end.min(map::capacity_blocks(view.block_size(), dinode.height));
        if first.formal != dinode.formal {
            self.finish();
        }
        self.is_exact &= is_unchanged;
        if dinode.nlink == 0 {
            return Err(CorruptKind::DinodeLinks { nlink: 0 }.at(self.ino.addr()));
        }
        let mut batch = Batch::default();
        for _ in 0..STEP_MAX {
            self.position = match self.position {
                Position::Tree { logical } if logical >= end => Position::Xattr { block: 0, record: 0 },
                Position::Tree { logical } => {
                    Position::Tree { logical: self.array(view, dinode, logical, &mut batch).await? }
                }
                Position::Xattr { block, record } => self.xattr(view, dinode, block, record).await?,
                Position::Leaf { hash } => self.leaf(view, dinode, hash, &mut batch).await?,
                Position::Totals => self.totals(view, dinode).await.map(|()| Position::Done)?,
                Position::Done => break,
            };
            self.is_exact &= !view.has_findings();
            if view.blocks_read() >= STEP_MAX {
                break;
            }
        }
        if !self.is_done() {
            // Ends the walk of a corrupt tree that points to one indirect block many times.
            if is_unchanged && self.blocks > dinode.blocks {
                return Err(CorruptKind::DinodeBlocks { blocks: dinode.blocks }.at(self.ino.addr()));
            } else if self.blocks > view.volume.disk.block_count() {
                self.position = Position::Totals;
            }
        }
        Ok(batch)
    }

    /// Checks the first lowest-level array of pointers from `logical` on. Returns the logical block after it.
    async fn array(
        &mut self,
        view: &View<'_>,
        dinode: &Dinode,
        mut logical: u64,
        batch: &mut Batch,
    ) -> Result<u64, FsError> {
        let (size, mut array) = (view.block_size(), map::root(view, dinode).await?);
        let mut covered = 0..u64::MAX;
        for below in (1..dinode.height).rev() {
            let mut indices = map::digit(size, dinode.height, below, logical)..array.len();
            let Some((index, addr)) = indices.find_map(|index| Some((index as u64, array.get(index)?))) else {
                return Ok(covered.end);
            };
            let start = covered.start.saturating_add(map::span(size, below).saturating_mul(index));
            covered = start..start.saturating_add(map::span(size, below));
            logical = logical.max(start);
            self.blocks += u64::from(logical == start);
            match view.note(map::child(view, addr).await)? {
                Some(child) => array = child,
                None => return Ok(covered.end),
            }
        }
        for target in (0..array.len()).filter_map(|index| array.get(index)) {
            self.blocks += 1;
            if view.volume.rgrps.locate(target).is_err() {
                view.report(array.addr, CorruptKind::PointerRange { target });
                break;
            }
            match batch.extents.last_mut() {
                _ if dinode.kind == FileKind::Directory => {}
                Some(last) if last.end == target.0 => last.end += 1,
                _ => batch.extents.push(target.0..target.0 + 1),
            }
        }
        Ok(covered.end)
    }

    async fn xattr(
        &mut self,
        view: &View<'_>,
        dinode: &Dinode,
        block: usize,
        index: usize,
    ) -> Result<Position, FsError> {
        let list = view.note(xattr::record_blocks(view, dinode).await)?.unwrap_or_default();
        let Some(&addr) = list.get(block) else {
            self.blocks +=
                list.len() as u64 + u64::from(dinode.eattr.is_some() && dinode.flags & flags::EA_INDIRECT != 0);
            return Ok(Position::Leaf { hash: 0 });
        };
        if let Some(image) = view.note(view.meta(addr, BlockKind::XATTR).await)?
            && let Some(records) = view.note(records(addr, &image, view.volume.superblock.fs_format))?
            && let Some(record) = records.get(index)
        {
            self.blocks += record.blocks(&image).len() as u64;
            view.note(check_value(view, addr, &image, record).await)?;
            return Ok(Position::Xattr { block, record: index + 1 });
        }
        Ok(Position::Xattr { block: block + 1, record: 0 })
    }

    async fn leaf(&mut self, view: &View<'_>, dir: &Dinode, hash: u32, batch: &mut Batch) -> Result<Position, FsError> {
        if dir.kind != FileKind::Directory {
            return Ok(Position::Totals);
        }
        let mut visit = |target: Target<'_>| {
            self.entries += 1;
            if target.name != dir::DOT_DOT && (target.name == dir::DOT) != (target.ino == dir.ino) {
                view.report(dir.ino.addr(), CorruptKind::DirentTarget);
            } else if target.name != dir::DOT && target.name != dir::DOT_DOT {
                self.subdirectories += u64::from(target.kind == FileKind::Directory);
                if batch.entries.len() < ENTRIES_MAX {
                    batch.entries.push((target.name.to_vec(), target.into()));
                }
            }
        };
        let (leaves, next) = dir::verify::leaf(view, dir, hash, &mut visit).await;
        self.blocks += view.note(leaves)?.unwrap_or(0);
        Ok(next.map_or(Position::Totals, |hash| Position::Leaf { hash }))
    }

    async fn totals(&self, view: &View<'_>, dinode: &Dinode) -> Result<(), FsError> {
        let (is_directory, Dinode { blocks, entries, nlink, .. }) =
            (dinode.kind == FileKind::Directory, dinode.clone());
        let rule = match self.is_exact {
            true if self.blocks != blocks => CorruptKind::DinodeBlocks { blocks },
            true if is_directory && self.entries != u64::from(entries) => CorruptKind::DirectoryEntries { entries },
            true if is_directory && self.subdirectories + 2 != u64::from(nlink) => CorruptKind::DinodeLinks { nlink },
            true if self.ino == view.volume.rindex => return check_rindex(view, dinode).await,
            _ => return Ok(()),
        };
        view.report(self.ino.addr(), rule);
        Ok(())
    }
}

/// Checks that the inode of a directory entry matches it and is not unlinked.
pub(super) fn check_link(link: &Link, dinode: &Dinode) -> Result<(), FsError> {
    check_target(link, dinode)?;
    if dinode.nlink == 0 { Err(CorruptKind::DinodeLinks { nlink: 0 }.at(link.ino.addr())) } else { Ok(()) }
}

async fn check_value(view: &View<'_>, addr: BlockAddr, image: &[u8], record: &Record) -> Result<(), FsError> {
    let mut value = record.value(image).unwrap_or_default().to_vec();
    for block in record.blocks(image) {
        let block = view.meta(block, BlockKind::XATTR_DATA).await?;
        value.extend_from_slice(block.get(meta::HEADER_BYTES..).unwrap_or_default());
    }
    value.truncate(record.value_bytes);
    let is_acl =
        record.namespace == Some(Namespace::System) && [acl::ACCESS, acl::DEFAULT].contains(&record.name(image));
    if is_acl && Acl::parse(&value).is_err() { Err(CorruptKind::AccessList.at(addr)) } else { Ok(()) }
}

/// Checks that the index on the disk lists exactly the groups that this node uses.
async fn check_rindex(view: &View<'_>, rindex: &Dinode) -> Result<(), FsError> {
    let rgrps = &view.volume.rgrps;
    match groups::read(view, rindex, &view.volume.disk).await {
        Ok(places) if places.iter().eq((0..rgrps.count()).filter_map(|number| rgrps.place(number))) => Ok(()),
        Ok(_) | Err(FsError::NotMountable(_)) => {
            Err(CorruptKind::SystemFileShape { name: "rindex" }.at(rindex.ino.addr()))
        }
        Err(error) => Err(error),
    }
}
