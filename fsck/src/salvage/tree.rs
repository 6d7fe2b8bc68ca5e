//! Reads a pointer tree into extents, leaving out the pointers that cannot be right.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::format::block_size::BlockSize;
use fs_core::format::indirect;
use fs_core::format::meta::BlockKind;

use super::MayOwn;
use super::inode::Inode;
use crate::disk::{Condition, Disk, payload};

/// Consecutive blocks of a file that are consecutive on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) logical: u64,
    pub(crate) addr: u64,
    pub(crate) count: u64,
}

/// The data blocks of a file, in logical order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Extents(pub(crate) Vec<Extent>);

impl Extents {
    pub(crate) fn push(&mut self, logical: u64, addr: u64) {
        match self.0.last_mut() {
            Some(last) if last.logical + last.count == logical && last.addr + last.count == addr => last.count += 1,
            _ => self.0.push(Extent { logical, addr, count: 1 }),
        }
    }

    /// Logical block and address of each block.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + Clone {
        self.0.iter().flat_map(|extent| (extent.logical..).zip(extent.addr..extent.addr + extent.count))
    }

    pub(crate) fn addrs(&self) -> impl Iterator<Item = u64> + Clone {
        self.iter().map(|(_, addr)| addr)
    }

    pub(crate) fn addr_of(&self, logical: u64) -> Option<u64> {
        let extent = self.0.get(self.0.partition_point(|extent| extent.logical + extent.count <= logical))?;
        Some(extent.addr + logical.checked_sub(extent.logical)?)
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|extent| extent.count).sum()
    }

    /// The logical block after the last one.
    pub(crate) fn end(&self) -> u64 {
        self.0.last().map_or(0, |last| last.logical + last.count)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Tree {
    pub(crate) height: u16,
    pub(crate) data: Extents,
    /// Indirect blocks, by their number of levels above the data and their first logical block.
    pub(crate) indirect: BTreeMap<(u16, u64), u64>,
    /// Pointers that were left out.
    pub(crate) dropped: u64,
    /// An indirect block has a corrupt header or checksum.
    pub(crate) is_corrupt: bool,
}

/// The number of data blocks below one pointer of an array that is `levels` above the data.
pub(crate) fn span(size: BlockSize, levels: u16) -> u64 {
    (size.indirect_pointers() as u64).saturating_pow(u32::from(levels.saturating_sub(1)))
}

impl Tree {
    /// Reads the tree of `inode` as one of `height`. An impossible height gives an empty tree.
    pub(crate) fn read(disk: &Disk<'_>, may_own: MayOwn<'_>, inode: &Inode, height: u16) -> Self {
        Walk::run(disk, may_own, inode, height, u64::MAX)
    }

    /// Reads the tree of `inode`, whose height may be corrupt. `blocks` is the size that the tree should have.
    pub(crate) fn infer(disk: &Disk<'_>, may_own: MayOwn<'_>, inode: &Inode, blocks: u64) -> Self {
        let recorded = inode.dinode.height;
        let height_max = disk.size.height_max();
        let fits_body = inode.dinode.size <= disk.size.stuffed_bytes_max() as u64;
        let probe = |height| Some(Walk::run(disk, may_own, inode, height, 0)).filter(|tree| tree.dropped == 0);
        let as_recorded = probe(recorded).filter(|_| recorded <= height_max);
        // A tree also reads without errors at any lower height, so a lower one is no better explanation.
        let lowest = match as_recorded {
            Some(tree) if tree.blocks() == blocks => return tree,
            Some(_) => recorded + 1,
            None => u16::from(!fits_body),
        };
        let mut others = (lowest..=height_max).filter(|height| *height != recorded).filter_map(probe);
        others.find(|tree| tree.blocks() == blocks).unwrap_or_else(|| {
            if recorded <= height_max {
                return Self::read(disk, may_own, inode, recorded);
            }
            (1..=height_max).rev().filter_map(probe).find(|tree| tree.blocks() > 0).unwrap_or_default()
        })
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.data.count() + self.indirect.len() as u64
    }

    pub(crate) fn addrs(&self) -> impl Iterator<Item = u64> + Clone {
        self.indirect.values().copied().chain(self.data.addrs())
    }

    pub(crate) const fn is_intact(&self) -> bool {
        self.dropped == 0 && !self.is_corrupt
    }
}

struct Walk<'a> {
    disk: &'a Disk<'a>,
    may_own: MayOwn<'a>,
    tree: Tree,
    /// Indirect blocks that were followed. Following each only once bounds the walk.
    seen: BTreeSet<u64>,
    data_blocks: u64,
    dropped_max: u64,
}

impl<'a> Walk<'a> {
    fn run(disk: &'a Disk<'a>, may_own: MayOwn<'a>, inode: &Inode, height: u16, dropped_max: u64) -> Tree {
        let mut walk =
            Self { disk, may_own, tree: Tree::default(), seen: BTreeSet::new(), data_blocks: 0, dropped_max };
        if (1..=disk.size.height_max()).contains(&height) {
            walk.tree.height = height;
            walk.array(inode.body(), height, 0);
        }
        walk.tree
    }

    fn array(&mut self, pointers: &[u8], levels: u16, first: u64) {
        let span = span(self.disk.size, levels);
        let mut children = Vec::new();
        for index in 0..indirect::count(pointers, 0) {
            let Some(addr) = indirect::pointer(pointers, 0, index).map(|addr| addr.0) else { continue };
            let logical = first + index as u64 * span;
            if !(self.may_own)(addr) || self.data_blocks >= self.disk.blocks {
                self.tree.dropped += 1;
            } else if levels == 1 {
                self.data_blocks += 1;
                self.tree.data.push(logical, addr);
            } else {
                children.push((logical, addr));
            }
        }
        let addrs: Vec<u64> = children.iter().map(|(_, addr)| *addr).collect();
        for ((logical, addr), image) in children.into_iter().zip(self.disk.read_many(&addrs)) {
            if self.tree.dropped > self.dropped_max {
                return;
            }
            let block = image.as_deref().unwrap_or_default();
            let condition = self.disk.condition(addr, block, BlockKind::INDIRECT);
            if condition == Condition::Foreign || !self.seen.insert(addr) {
                self.tree.dropped += 1;
                continue;
            }
            self.tree.is_corrupt |= condition == Condition::Corrupt;
            self.tree.indirect.insert((levels - 1, logical), addr);
            self.array(payload(block), levels - 1, logical);
        }
    }
}
