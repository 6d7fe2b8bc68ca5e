//! Finds the inodes and directory leaves that the walk from the root did not reach.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::format::dinode::flags;
use fs_core::types::attr::FileKind;

use super::Pass;
use super::file::File;
use super::space::Space;
use crate::disk::Disk;
use crate::error::Result;
use crate::report::Risk;
use crate::salvage::directory::{Listing, leaf_owner};
use crate::salvage::inode::{Inode, Link};

/// Most leaked blocks that are searched for leaves. The data of a destroyed file is leaked too, and can be huge.
const LEAKS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Lost {
    /// For each unreached directory, where its `..` points.
    directories: BTreeMap<u64, Option<u64>>,
    files: Vec<u64>,
    /// Unlinked inodes, which are freed unless a directory entry refers to them.
    orphans: Vec<u64>,
    by_formal: BTreeMap<u64, Vec<Link>>,
    /// Unreferenced leaves, by the directory that they record.
    leaves: BTreeMap<u64, Vec<u64>>,
}

impl Lost {
    /// Finds all unreached inodes and reserves their blocks. `is_incomplete`: the walk met corruption that may hide
    /// directory entries.
    pub(super) fn find(pass: &mut Pass<'_>, is_incomplete: bool) -> Result<Self> {
        let disk = pass.disk;
        let mut lost = Self::default();
        let mut addrs = pass.space.recorded.dinodes.clone();
        if is_incomplete {
            // Also search the blocks whose bitmap is destroyed. After a complete walk, that would only find deleted
            // files.
            addrs |= &pass.space.recorded.unknown;
        }
        for (addr, block) in disk.scan((addrs - &pass.space.claimed).into_iter()) {
            match Inode::recognize(disk, addr, &block, None) {
                Some(inode) => lost.add(pass, &inode),
                None => lost.add_leaf(disk, addr, &block),
            }
        }
        if is_incomplete && !lost.by_formal.is_empty() {
            let leaks = pass.space.leaks() - &pass.space.recorded.dinodes;
            for (addr, block) in disk.scan(leaks.into_iter().take(LEAKS_MAX)) {
                lost.add_leaf(disk, addr, &block);
            }
            pass.space.reserve(lost.leaves.values().flatten().copied());
            lost.recreate_directories(pass)?;
        }
        pass.proceed()?;
        Ok(lost)
    }

    fn add(&mut self, pass: &mut Pass<'_>, inode: &Inode) {
        let addr = inode.addr();
        let dinode = &inode.dinode;
        let (blocks, parent): (Vec<u64>, _) = if inode.is_directory() {
            let listing = Listing::read(pass.disk, &pass.may_own(), inode);
            (listing.blocks.into_iter().chain(pass.attributes(inode).blocks).collect(), listing.parent)
        } else {
            (File::read(pass, inode).addrs().collect(), None)
        };
        // Without a bitmap, only its link count and its blocks tell a live inode from a deleted one.
        let is_recorded = pass.space.recorded.dinodes.contains(addr);
        if !is_recorded && (dinode.nlink == 0 || blocks.iter().any(|block| pass.space.claimed.contains(*block))) {
            return;
        }
        pass.space.reserve(blocks.into_iter().chain([addr]));
        if inode.has_flag(flags::SYSTEM) {
            // An unreached system file has been replaced, so it is not kept.
        } else if dinode.nlink == 0 && (pass.space.recorded.unlinked.contains(addr) || dinode.size == 0) {
            self.orphans.push(addr);
        } else {
            self.by_formal.entry(dinode.formal).or_default().push(inode.link());
            if inode.is_directory() {
                self.directories.insert(addr, parent.map(|parent| parent.addr));
            } else {
                self.files.push(addr);
            }
        }
    }

    fn add_leaf(&mut self, disk: &Disk<'_>, addr: u64, block: &[u8]) {
        if let Some(owner) = leaf_owner(disk, addr, block) {
            self.leaves.entry(owner).or_default().push(addr);
        }
    }

    /// Gives the leaves of a destroyed directory a new dinode at the old address, so that its files keep their names.
    fn recreate_directories(&mut self, pass: &mut Pass<'_>) -> Result<()> {
        for addr in self.leaves.keys().copied().collect::<Vec<_>>() {
            let was_dinode = pass.space.recorded.dinodes.contains(addr) || pass.space.recorded.unknown.contains(addr);
            if !was_dinode || pass.space.claimed.contains(addr) || Inode::load(pass.disk, addr, None).is_some() {
                continue;
            }
            let listing = self.read_leaves(pass.disk, addr);
            let is_lost = |link: &Link| self.by_formal.get(&link.formal).is_some_and(|links| links.contains(link));
            if !listing.remnants.iter().any(|(_, link)| is_lost(link)) {
                continue;
            }
            let mut inode = pass.inode_at(addr, FileKind::Directory, 0o700)?;
            inode.dinode.formal = listing.dot.map_or(inode.dinode.formal, |dot| dot.formal);
            inode.store(pass.disk);
            pass.space.reserve([addr]);
            self.directories.insert(addr, listing.parent.map(|parent| parent.addr));
            let message = "recreate the destroyed directory from its leaves, with owner root and mode 0700";
            pass.record_action(Risk::Review, "recreate-directory", addr, message);
        }
        Ok(())
    }

    fn read_leaves(&self, disk: &Disk<'_>, dir: u64) -> Listing {
        let mut listing = Listing::default();
        let leaves = self.leaves.get(&dir).into_iter().flatten().copied();
        for (_, leaf) in disk.scan(leaves) {
            listing.add_remnants(&leaf);
        }
        listing
    }

    /// The records in the unreferenced leaves of `dir`. Each leaf is returned once.
    pub(super) fn leaves_of(&mut self, disk: &Disk<'_>, dir: u64) -> Listing {
        let listing = self.read_leaves(disk, dir);
        self.leaves.remove(&dir);
        listing
    }

    /// The unreached directory that is its own parent, or else the one without a parent at the address that the
    /// superblock records for the root.
    pub(super) fn root(&self, recorded: Option<Link>) -> Option<u64> {
        let is_root = |(addr, parent): &(&u64, &Option<u64>)| **parent == Some(**addr);
        let own_parent = self.directories.iter().find(is_root).map(|(addr, _)| *addr);
        own_parent.or(recorded.map(|link| link.addr).filter(|addr| self.directories.get(addr) == Some(&None)))
    }

    /// The only unreached inode that has the formal inode number and the type of `link`.
    pub(super) fn with_formal(&self, space: &Space, link: Link) -> Option<u64> {
        let candidates = self.by_formal.get(&link.formal)?.iter();
        let mut matching = candidates.filter(|lost| lost.kind == link.kind && !space.dinodes.contains(lost.addr));
        matching.next().filter(|_| matching.next().is_none()).map(|lost| lost.addr)
    }

    /// Removes and returns the top of a disconnected subtree, or any member of a cycle.
    pub(super) fn next_directory(&mut self, space: &Space) -> Option<u64> {
        let is_lost = |addr: &u64| !space.dinodes.contains(*addr);
        while self.directories.first_key_value().is_some_and(|(addr, _)| !is_lost(addr)) {
            self.directories.pop_first();
        }
        let mut top = *self.directories.first_key_value()?.0;
        let mut seen = BTreeSet::new();
        while let Some(parent) = self.directories.get(&top).copied().flatten()
            && self.directories.contains_key(&parent)
            && is_lost(&parent)
            && seen.insert(top)
        {
            top = parent;
        }
        self.directories.remove(&top);
        Some(top)
    }

    /// Reports the orphans, whose blocks are not claimed and are thus freed. Returns the files that still have no
    /// directory entry.
    pub(super) fn into_files(mut self, pass: &mut Pass<'_>) -> Vec<u64> {
        for addr in self.orphans {
            if !pass.space.dinodes.contains(addr) {
                pass.record_action(Risk::Routine, "free-orphan", addr, "free the unlinked inode");
            }
        }
        self.files.retain(|addr| !pass.space.dinodes.contains(*addr));
        self.files
    }
}
