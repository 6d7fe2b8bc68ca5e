//! Reads the entries of a directory, without relying on its hash table layout or its counts.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::dir::{DOT, DOT_DOT};
use fs_core::format::dinode::flags;
use fs_core::format::dirent::{self, DIRENT_HEADER_BYTES, NAME_BYTES_MAX, RawDirent, RawLeaf};
use fs_core::format::indirect;
use fs_core::format::meta::BlockKind;
use fs_core::types::attr::FileKind;
use zerocopy::FromBytes;

use super::MayOwn;
use super::inode::{Inode, Link};
use super::tree::Tree;
use crate::disk::{Condition, Disk, payload};

/// Blocks of the largest hash table with the smallest block size.
const TABLE_BLOCKS_MAX: usize = 2149;

pub(crate) type Entries = BTreeMap<Vec<u8>, Link>;

#[derive(Default)]
pub(crate) struct Listing {
    /// The entries in the record chains, without `.` and `..`.
    pub(crate) entries: Entries,
    /// Records with a valid name hash outside the chains. They are either cut off by corruption or deleted.
    pub(crate) remnants: Vec<(Vec<u8>, Link)>,
    pub(crate) dot: Option<Link>,
    pub(crate) parent: Option<Link>,
    /// Leaves, hash table blocks and their indirect blocks.
    pub(crate) blocks: Vec<u64>,
    pub(crate) is_corrupt: bool,
}

impl Listing {
    pub(crate) fn read(disk: &Disk<'_>, may_own: MayOwn<'_>, inode: &Inode) -> Self {
        let dinode = &inode.dinode;
        let mut listing = Self { is_corrupt: dinode.check_shape(disk.size).is_err(), ..Self::default() };
        let is_linear = !inode.has_flag(flags::EXHASH) || inode.has_dot();
        let mut leaves = BTreeSet::new();
        if is_linear {
            listing.is_corrupt |= inode.has_flag(flags::EXHASH) || dinode.size != inode.body().len() as u64;
            listing.add_chain(inode.body());
        } else {
            let first = listing.read_table(disk, may_own, inode);
            leaves = listing.read_leaves(disk, may_own, inode.addr(), first);
        }
        listing.is_corrupt |= listing.entries.len() as u64 + 2 != u64::from(dinode.entries);
        listing.is_corrupt |= listing.dot != Some(inode.link()) || listing.parent.is_none();
        if listing.is_corrupt {
            listing.add_remnants(if is_linear { inode.body() } else { &[] });
            for (_, leaf) in disk.scan(leaves.into_iter()) {
                listing.add_remnants(&leaf);
            }
        }
        listing
    }

    /// Returns the leaves that the hash table points to.
    fn read_table(&mut self, disk: &Disk<'_>, may_own: MayOwn<'_>, inode: &Inode) -> BTreeSet<u64> {
        let mut slots = 1_usize.checked_shl(inode.dinode.depth.into()).unwrap_or(usize::MAX);
        let mut leaves = BTreeSet::new();
        let mut add = |table: &[u8]| {
            let count = indirect::count(table, 0).min(slots);
            slots -= count;
            leaves.extend((0..count).filter_map(|index| indirect::pointer(table, 0, index)).map(|addr| addr.0));
        };
        if inode.dinode.is_stuffed() {
            add(inode.body());
        }
        let tree = Tree::read(disk, may_own, inode, inode.dinode.height);
        self.is_corrupt |= !tree.is_intact() || tree.data.count() > TABLE_BLOCKS_MAX as u64;
        self.blocks.extend(tree.indirect.values());
        let addrs: Vec<u64> = tree.data.addrs().take(TABLE_BLOCKS_MAX).collect();
        for (addr, image) in addrs.iter().zip(disk.read_many(&addrs)) {
            let block = image.as_deref().unwrap_or_default();
            let condition = disk.condition(*addr, block, BlockKind::JOURNALED_DATA);
            self.is_corrupt |= condition != Condition::Valid;
            if condition != Condition::Foreign {
                self.blocks.push(*addr);
                add(payload(block));
            }
        }
        leaves
    }

    /// Reads the leaves in `next` and those chained to them. Returns the blocks that are leaves of any directory.
    fn read_leaves(
        &mut self,
        disk: &Disk<'_>,
        may_own: MayOwn<'_>,
        dir: u64,
        mut next: BTreeSet<u64>,
    ) -> BTreeSet<u64> {
        let mut leaves = BTreeSet::new();
        while !next.is_empty() {
            let wanted = std::mem::take(&mut next);
            let before = leaves.len();
            for (addr, image) in disk.scan(wanted.iter().copied().filter(|addr| may_own(*addr))) {
                let condition = disk.condition(addr, &image, BlockKind::LEAF);
                let Ok((leaf, records)) = RawLeaf::ref_from_prefix(&image) else { continue };
                if condition == Condition::Foreign || !leaves.insert(addr) {
                    continue;
                }
                let is_own = [0, dir].contains(&leaf.inode.get());
                self.is_corrupt |= condition != Condition::Valid || !is_own;
                if is_own {
                    self.blocks.push(addr);
                    self.add_chain(records);
                    next.extend(Some(leaf.next.get()).filter(|next| *next != 0));
                }
            }
            self.is_corrupt |= leaves.len() - before != wanted.len();
        }
        leaves
    }

    /// Adds the records of `area`, up to the first with an invalid length.
    fn add_chain(&mut self, area: &[u8]) {
        self.is_corrupt |= dirent::entries(Default::default(), area).any(|entry| entry.is_err());
        let mut rest = area;
        while let Ok((raw, after)) = RawDirent::ref_from_prefix(rest) {
            let link = link_of(raw);
            if let Some(name) = (link.addr != 0 || link.formal != 0).then(|| recover_name(raw, after)).flatten() {
                let earlier = match name.as_slice() {
                    DOT => self.dot.replace(link),
                    DOT_DOT => self.parent.replace(link),
                    _ if self.entries.contains_key(&name) => Some(link),
                    _ => self.entries.insert(name, link),
                };
                self.is_corrupt |= earlier.is_some();
            }
            let len = usize::from(raw.rec_len.get());
            let Some(next) = rest.get(len..).filter(|_| len >= DIRENT_HEADER_BYTES && len % 8 == 0) else { break };
            rest = next;
        }
    }

    /// Adds every record in `block` that has a valid name hash and is not among the entries.
    pub(crate) fn add_remnants(&mut self, block: &[u8]) {
        for offset in (0..block.len()).step_by(8) {
            let Some(Ok((raw, after))) = block.get(offset..).map(RawDirent::ref_from_prefix) else { break };
            let name = after.get(..usize::from(raw.name_len.get()));
            match name.filter(|name| is_name(name) && dirent::hash(name) == raw.hash.get()) {
                Some(DOT) => self.dot = self.dot.or(Some(link_of(raw))),
                Some(DOT_DOT) => self.parent = self.parent.or(Some(link_of(raw))),
                Some(name) if !self.entries.contains_key(name) => self.remnants.push((name.to_vec(), link_of(raw))),
                _ => {}
            }
        }
    }
}

/// The directory that a leaf belongs to, if `block` is a leaf.
pub(crate) fn leaf_owner(disk: &Disk<'_>, addr: u64, block: &[u8]) -> Option<u64> {
    let (leaf, _) = RawLeaf::ref_from_prefix(block).ok()?;
    (disk.condition(addr, block, BlockKind::LEAF) == Condition::Valid).then(|| leaf.inode.get())
}

fn link_of(raw: &RawDirent) -> Link {
    Link {
        addr: raw.inum.addr.get(),
        formal: raw.inum.formal.get(),
        kind: FileKind::from_dirent(raw.kind.get().into()),
    }
}

fn is_name(name: &[u8]) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.iter().any(|byte| matches!(byte, 0 | b'/'))
}

/// The name that follows `raw` in `after`. The stored hash corrects a wrong length or one wrong byte; if it matches no
/// such variant, the hash itself is assumed to be corrupt.
fn recover_name(raw: &RawDirent, after: &[u8]) -> Option<Vec<u8>> {
    let matches = |name: &[u8]| dirent::hash(name) == raw.hash.get() && is_name(name);
    let stored = after.get(..usize::from(raw.name_len.get())).filter(|name| name.len() <= NAME_BYTES_MAX);
    let prefixes = (1..=NAME_BYTES_MAX).map_while(|len| after.get(..len));
    if let Some(name) = stored.into_iter().chain(prefixes).find(|name| matches(name)) {
        return Some(name.to_vec());
    }
    let stored = stored?;
    let mut name = stored.to_vec();
    for (index, original) in stored.iter().enumerate() {
        for byte in (1..=u8::MAX).chain([*original]) {
            *name.get_mut(index)? = byte;
            if matches(&name) {
                return Some(name);
            }
        }
    }
    is_name(stored).then_some(name)
}
