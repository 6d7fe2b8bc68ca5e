//! Writes a directory from the list of its entries.

use fs_core::dir::{DOT, DOT_DOT};
use fs_core::format::block_size::BlockSize;
use fs_core::format::dinode::{DIR_DEPTH_MAX, flags};
use fs_core::format::dirent::{self, DirentTarget, LEAF_HEADER_BYTES, Leaf};
use fs_core::format::meta::{self, BlockKind};
use fs_core::types::addr::{BlockAddr, InodeNo};
use fs_core::types::attr::FileKind;

use super::{Pass, tree, xattr};
use crate::disk::block_with;
use crate::error::Result;
use crate::salvage::directory::{Entries, Listing};
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::{Extents, Tree};

/// The intended state of a directory.
#[derive(Default)]
pub(super) struct Directory {
    pub(super) entries: Entries,
    /// The `..` entry on disk.
    parent: Option<Link>,
    /// The blocks that it has on disk, without those of its attributes.
    blocks: Vec<u64>,
    /// The disk differs from `entries`, or is corrupt.
    pub(super) is_changed: bool,
}

impl Directory {
    /// A directory without entries that has the blocks of `listing`.
    pub(super) fn from_listing(pass: &Pass<'_>, addr: u64, listing: &Listing) -> Self {
        let is_changed = listing.is_corrupt || pass.suspects.directories.contains(&addr);
        Self { entries: Entries::new(), parent: listing.parent, blocks: listing.blocks.clone(), is_changed }
    }

    pub(super) fn insert(&mut self, name: &[u8], link: Link) {
        self.entries.insert(name.to_vec(), link);
        self.is_changed = true;
    }

    fn link_count(&self) -> u32 {
        let children = self.entries.values().filter(|link| link.kind == Some(FileKind::Directory)).count();
        u32::try_from(children + 2).unwrap_or(u32::MAX)
    }

    /// Claims the blocks and stores `inode`, if the directory can stay as it is.
    pub(super) fn keep(&self, pass: &mut Pass<'_>, inode: &mut Inode, parent: Link) -> bool {
        let attributes = pass.attributes(inode);
        let addrs = self.blocks.iter().chain(&attributes.blocks).copied();
        let is_intact = !self.is_changed && !attributes.is_corrupt && self.parent == Some(parent);
        if !is_intact || !pass.space.claim_all(addrs.clone()) {
            return false;
        }
        pass.set_link_count(inode, self.link_count());
        inode.set_flag(flags::TRUNC_IN_PROG, false);
        pass.finish_unchanged(inode, addrs.count() as u64);
        true
    }

    /// Keeps the blocks from being allocated until the directory is written.
    pub(super) fn reserve(&self, pass: &mut Pass<'_>, inode: &Inode) {
        let attributes = pass.attributes(inode);
        pass.space.reserve(self.blocks.iter().chain(&attributes.blocks).copied());
    }

    /// Writes all entries again. Reuses the directory's own blocks before it allocates others.
    pub(super) fn rewrite(&self, pass: &mut Pass<'_>, inode: &mut Inode, parent: Link) -> Result<()> {
        let attributes = pass.attributes(inode);
        let dots = [(DOT, inode.link()), (DOT_DOT, parent)];
        let named = dots.into_iter().chain(self.entries.iter().map(|(name, link)| (name.as_slice(), *link)));
        let mut targets: Vec<DirentTarget<'_>> = named.filter_map(|(name, link)| target(name, link)).collect();
        inode.dinode.entries = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        inode.dinode.nlink = self.link_count();
        let is_linear = space_for(&targets) <= inode.body().len();
        inode.set_flag(flags::EXHASH, !is_linear);
        inode.set_flag(flags::TRUNC_IN_PROG, false);
        inode.dinode.height = 0;
        inode.dinode.depth = 0;
        let blocks = if is_linear {
            inode.dinode.size = inode.body().len() as u64;
            inode.set_body(pass.disk, &records(&targets, inode.body().len()));
            0
        } else {
            targets.sort_unstable_by_key(|target| target.hash);
            self.write_hashed(pass, inode, &targets)?
        };
        let blocks = blocks + xattr::repair(pass, inode, &attributes)?;
        pass.finish(inode, blocks);
        Ok(())
    }

    /// `targets` is sorted by hash. Returns the number of blocks.
    fn write_hashed(&self, pass: &mut Pass<'_>, inode: &mut Inode, targets: &[DirentTarget<'_>]) -> Result<u64> {
        let disk = pass.disk;
        let mut own = self.blocks.iter().copied();
        let mut blocks = 0;
        let mut buckets = Vec::new();
        split(disk.size, targets, 0, &mut buckets);
        let table_depth = buckets.iter().map(|(depth, _)| *depth).fold(disk.size.hash_depth_initial(), u16::max);
        let mut table = Vec::with_capacity(8 << table_depth);
        for (depth, bucket) in buckets {
            let mut next = None;
            for (number, targets) in chain(disk.size, bucket).into_iter().enumerate().rev() {
                let addr = pass.space.reuse(own.next())?;
                let mut block = block_with(disk.size, LEAF_HEADER_BYTES, &records(targets, disk.size.leaf_bytes()));
                let entries = u16::try_from(targets.len()).unwrap_or(u16::MAX);
                let distance = u32::try_from(number + 1).unwrap_or(u32::MAX);
                Leaf { depth, entries, next, distance }.write_to(&mut block, inode.dinode.ino, pass.now);
                disk.write_meta(addr, BlockKind::LEAF, &mut block);
                next = Some(BlockAddr(addr));
                blocks += 1;
            }
            table.extend(next.unwrap_or_default().0.to_be_bytes().repeat(1 << (table_depth - depth)));
        }
        inode.dinode.depth = table_depth;
        inode.dinode.size = table.len() as u64;
        if table.len() <= inode.body().len() {
            inode.set_body(disk, &table);
            return Ok(blocks);
        }
        let mut data = Extents::default();
        for (logical, part) in (0..).zip(table.chunks(disk.size.payload_bytes())) {
            let addr = pass.space.reuse(own.next())?;
            disk.write_meta(addr, BlockKind::JOURNALED_DATA, &mut block_with(disk.size, meta::HEADER_BYTES, part));
            data.push(logical, addr);
        }
        Ok(blocks + tree::write(pass, inode, &data, &Tree::default())?)
    }
}

fn target(name: &[u8], link: Link) -> Option<DirentTarget<'_>> {
    Some(DirentTarget {
        ino: InodeNo::new(link.addr)?,
        formal: link.formal,
        hash: dirent::hash(name),
        kind: link.kind?,
        name,
    })
}

fn space_for(targets: &[DirentTarget<'_>]) -> usize {
    targets.iter().map(|target| dirent::space_for(target.name.len())).sum()
}

/// An area of `len` bytes with `targets`, which must fit.
fn records(targets: &[DirentTarget<'_>], len: usize) -> Vec<u8> {
    let mut area = vec![0; len];
    let mut offset = 0;
    dirent::clear(&mut area);
    for (number, target) in (1..).zip(targets) {
        let rec_len = if number == targets.len() { len - offset } else { dirent::space_for(target.name.len()) };
        dirent::write(&mut area, offset, rec_len, *target);
        offset += rec_len;
    }
    area
}

/// Splits `targets`, whose hashes share `depth` bits, until each bucket fits a leaf or has the greatest depth.
fn split<'a, 'n>(
    size: BlockSize,
    targets: &'a [DirentTarget<'n>],
    depth: u16,
    buckets: &mut Vec<(u16, &'a [DirentTarget<'n>])>,
) {
    if depth == DIR_DEPTH_MAX || space_for(targets) <= size.leaf_bytes() {
        return buckets.push((depth, targets));
    }
    let (lower, upper) = targets.split_at(targets.partition_point(|target| target.hash & (0x8000_0000 >> depth) == 0));
    split(size, lower, depth + 1, buckets);
    split(size, upper, depth + 1, buckets);
}

/// Distributes a bucket over one or more leaves.
fn chain<'a, 'n>(size: BlockSize, mut bucket: &'a [DirentTarget<'n>]) -> Vec<&'a [DirentTarget<'n>]> {
    let mut leaves = Vec::new();
    while leaves.is_empty() || !bucket.is_empty() {
        let mut used = 0;
        let fits = |target: &&DirentTarget<'_>| {
            used += dirent::space_for(target.name.len());
            used <= size.leaf_bytes()
        };
        let (leaf, rest) = bucket.split_at(bucket.iter().take_while(fits).count());
        leaves.push(leaf);
        bucket = rest;
    }
    leaves
}
