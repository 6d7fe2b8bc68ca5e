//! Checks an inode in steps, between which it may change. Positions are therefore logical, never block addresses.

use std::ops::Range;

use super::view::StepView;
use crate::dir::{self, Link};
use crate::disk::blocks::Blocks;
use crate::error::{CorruptKind, FsError};
use crate::format::dinode::{Dinode, flags};
use crate::format::dirent::DirentTarget;
use crate::format::meta::{self, BlockKind};
use crate::format::xattr::{Namespace, XattrRecord, records};
use crate::inode::map;
use crate::ops::lookup::check_target;
use crate::types::{BlockAddr, FileKind, InodeNo};
use crate::volume::groups;
use crate::xattr::acl::{self, Acl};
use crate::xattr::{self};

/// A step ends after this many reads, or this many pointer arrays, attributes and leaves.
const STEP_MAX: u64 = 16;
/// Only a chain of leaves with colliding hashes can exceed this. The inodes of its further entries are not compared.
const ENTRIES_MAX: usize = 8192;

pub(super) type NamedLink = (Vec<u8>, Link);

/// The work that a step defers until it has released the glock.
#[derive(Default)]
pub(super) struct DeferredChecks {
    /// Without `.` and `..`.
    pub(super) entries: Vec<NamedLink>,
    /// Block addresses of file data.
    pub(super) extents: Vec<Range<u64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorPosition {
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
    position: CursorPosition,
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
        let position = CursorPosition::Tree { logical: 0 };
        Self { ino, name: None, position, first: None, is_exact: true, blocks: 1, entries: 0, subdirectories: 0 }
    }

    pub(super) fn entries(dir: InodeNo) -> Self {
        Self { position: CursorPosition::Leaf { hash: 0 }, is_exact: false, ..Self::all(dir) }
    }

    pub(super) fn entry(dir: InodeNo, name: Vec<u8>) -> Self {
        Self { name: Some(name), position: CursorPosition::Done, ..Self::all(dir) }
    }

    pub(super) fn is_done(&self) -> bool {
        self.position == CursorPosition::Done
    }

    pub(super) const fn finish(&mut self) {
        self.position = CursorPosition::Done;
    }

    /// Does one step. The caller holds the glock, and finishes the cursor after an error.
    pub(super) async fn advance(&mut self, view: &StepView<'_>, dinode: &Dinode) -> Result<DeferredChecks, FsError> {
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
        let mut batch = DeferredChecks::default();
        for _ in 0..STEP_MAX {
            self.position = match self.position {
                CursorPosition::Tree { logical } if logical >= end => CursorPosition::Xattr { block: 0, record: 0 },
                CursorPosition::Tree { logical } => {
                    CursorPosition::Tree { logical: self.check_pointer_array(view, dinode, logical, &mut batch).await? }
                }
                CursorPosition::Xattr { block, record } => self.check_xattr(view, dinode, block, record).await?,
                CursorPosition::Leaf { hash } => self.check_leaf(view, dinode, hash, &mut batch).await?,
                CursorPosition::Totals => self.check_totals(view, dinode).await.map(|()| CursorPosition::Done)?,
                CursorPosition::Done => break,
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
                self.position = CursorPosition::Totals;
            }
        }
        Ok(batch)
    }

    /// Checks the first lowest-level array of pointers from `logical` on. Returns the logical block after it.
    async fn check_pointer_array(
        &mut self,
        view: &StepView<'_>,
        dinode: &Dinode,
        mut logical: u64,
        batch: &mut DeferredChecks,
    ) -> Result<u64, FsError> {
        let size = view.block_size();
        let mut pointers = map::root(view, dinode).await?;
        let mut covered = 0..u64::MAX;
        for below in (1..dinode.height).rev() {
            let mut indices = map::digit(size, dinode.height, below, logical)..pointers.len();
            let Some((index, addr)) = indices.find_map(|index| Some((index as u64, pointers.get(index)?))) else {
                return Ok(covered.end);
            };
            let start = covered.start.saturating_add(map::span(size, below).saturating_mul(index));
            covered = start..start.saturating_add(map::span(size, below));
            logical = logical.max(start);
            self.blocks += u64::from(logical == start);
            match view.record_finding(map::child(view, addr).await)? {
                Some(child) => pointers = child,
                None => return Ok(covered.end),
            }
        }
        for target in (0..pointers.len()).filter_map(|index| pointers.get(index)) {
            self.blocks += 1;
            if view.volume.rgrps.locate(target).is_err() {
                view.report(pointers.addr, CorruptKind::PointerRange { target });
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

    async fn check_xattr(
        &mut self,
        view: &StepView<'_>,
        dinode: &Dinode,
        block: usize,
        index: usize,
    ) -> Result<CursorPosition, FsError> {
        let list = view.record_finding(xattr::record_blocks(view, dinode).await)?.unwrap_or_default();
        let Some(&addr) = list.get(block) else {
            self.blocks +=
                list.len() as u64 + u64::from(dinode.eattr.is_some() && dinode.flags & flags::EA_INDIRECT != 0);
            return Ok(CursorPosition::Leaf { hash: 0 });
        };
        if let Some(image) = view.record_finding(view.meta(addr, BlockKind::XATTR).await)?
            && let Some(records) = view.record_finding(records(addr, &image, view.volume.superblock.fs_format))?
            && let Some(record) = records.get(index)
        {
            self.blocks += record.blocks(&image).len() as u64;
            view.record_finding(check_value(view, addr, &image, record).await)?;
            return Ok(CursorPosition::Xattr { block, record: index + 1 });
        }
        Ok(CursorPosition::Xattr { block: block + 1, record: 0 })
    }

    async fn check_leaf(
        &mut self,
        view: &StepView<'_>,
        dir: &Dinode,
        hash: u32,
        batch: &mut DeferredChecks,
    ) -> Result<CursorPosition, FsError> {
        if dir.kind != FileKind::Directory {
            return Ok(CursorPosition::Totals);
        }
        let mut visit = |target: DirentTarget<'_>| {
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
        self.blocks += view.record_finding(leaves)?.unwrap_or(0);
        Ok(next.map_or(CursorPosition::Totals, |hash| CursorPosition::Leaf { hash }))
    }

    async fn check_totals(&self, view: &StepView<'_>, dinode: &Dinode) -> Result<(), FsError> {
        let is_directory = dinode.kind == FileKind::Directory;
        let Dinode { blocks, entries, nlink, .. } = dinode.clone();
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

async fn check_value(view: &StepView<'_>, addr: BlockAddr, image: &[u8], record: &XattrRecord) -> Result<(), FsError> {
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
async fn check_rindex(view: &StepView<'_>, rindex: &Dinode) -> Result<(), FsError> {
    let rgrps = &view.volume.rgrps;
    match groups::read(view, rindex, &view.volume.disk).await {
        Ok(locations) if locations.iter().eq((0..rgrps.count()).filter_map(|number| rgrps.location(number))) => Ok(()),
        Ok(_) | Err(FsError::NotMountable(_)) => {
            Err(CorruptKind::SystemFileShape { name: "rindex" }.at(rindex.ino.addr()))
        }
        Err(error) => Err(error),
    }
}
