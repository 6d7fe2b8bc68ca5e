//! Finds the system files and the root directory.

use std::collections::{BTreeMap, BTreeSet};

use fs_core::format::dinode::flags;
use fs_core::format::meta::{self, BlockKind};
use fs_core::format::rgrp::{RawRindexEntry, RgrpLocation};
use fs_core::format::system_files::RawQuota;
use fs_core::journal::extents::SIZE_BYTES_MIN;
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::FileKind;
use mkfs::options::JOURNALS_MAX;
use zerocopy::FromBytes;

use super::superblock::Identity;
use crate::disk::Disk;
use crate::salvage::directory::Listing;
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::Tree;

const SHARED_NAMES: [&str; 6] = ["jindex", "per_node", "inum", "statfs", "rindex", "quota"];
const PER_NODE_PREFIXES: [&str; 3] = ["inum_range", "statfs_change", "quota_change"];
/// Most entries of a system directory that are considered.
const ENTRIES_MAX: usize = 4096;

pub(crate) type Children = BTreeMap<Vec<u8>, Inode>;

/// The inodes of the root directory and the system files that were found. No inode appears twice.
pub(crate) struct SystemFiles {
    pub(crate) root: Option<Inode>,
    pub(crate) master: Option<Inode>,
    /// The children of the master directory, including `jindex` and `per_node`.
    pub(crate) shared: Children,
    pub(crate) per_node: Children,
    /// By journal number; at least one element.
    pub(crate) journals: Vec<Option<Inode>>,
}

impl SystemFiles {
    /// Follows the superblock and the system directories, and takes the files that they do not lead to from
    /// `candidates`.
    pub(crate) fn find(disk: &Disk<'_>, identity: &Identity, candidates: &Candidates) -> Self {
        let mut finder = Finder { disk, taken: BTreeSet::new() };
        let load = |link: Option<Link>| Inode::load(disk, link?.addr, link).filter(Inode::is_directory);
        let is_master = |dir: &Inode| role_of(disk, dir) == Some(Role::Master) && is_top(disk, dir, identity.master());
        let is_swapped = |dir: &Inode| Some(dir.link()) == identity.root();
        let master = load(identity.master()).filter(|dir| is_master(dir) && !is_swapped(dir));
        let master = finder.first_of(master.into_iter().chain(candidates.of(Role::Master)));
        let root = load(identity.root()).filter(|dir| is_top(disk, dir, identity.root()));
        let root = finder.first_of(root.into_iter().chain(candidates.of(Role::Root)));

        let mut shared = finder.children(master.as_ref());
        for (name, role) in [("jindex", Role::Jindex), ("per_node", Role::PerNode), ("quota", Role::Quota)] {
            let named = shared.remove(name.as_bytes()).filter(|inode| inode.is_directory() == (role != Role::Quota));
            shared.extend(named.or_else(|| finder.first_of(candidates.of(role))).map(|inode| (name.into(), inode)));
        }
        let per_node = finder.children(shared.get(&b"per_node"[..]));
        let mut named = finder.children(shared.get(&b"jindex"[..]));
        named.retain(|name, inode| name.starts_with(b"journal") || role_of(disk, inode) == Some(Role::Journal));
        let unnamed: Vec<Inode> = candidates.of(Role::Journal).filter(|it| finder.taken.insert(it.addr())).collect();

        // per_node shows how many journals there were. Journals that have lost their number fill the gaps.
        let has_files = |jid: &u32| {
            let names = PER_NODE_PREFIXES.map(|prefix| format!("{prefix}{jid}"));
            names.iter().filter(|name| per_node.contains_key(name.as_bytes())).count() >= 2
        };
        let count =
            (0..JOURNALS_MAX).rfind(has_files).map_or(1, |jid| jid as usize + 1).max(named.len() + unnamed.len());
        let numbered: Vec<_> = (0..count).map(|jid| named.remove(format!("journal{jid}").as_bytes())).collect();
        let mut others = named.into_values().chain(unnamed);
        let journals = numbered.into_iter().map(|journal| journal.or_else(|| others.next())).collect();
        Self { root, master, shared, per_node, journals }
    }

    /// Whether every file that holds irreplaceable information was found.
    pub(crate) fn is_complete(&self) -> bool {
        let names = [&b"jindex"[..], b"per_node", b"quota"];
        self.root.is_some()
            && names.iter().all(|name| self.shared.contains_key(*name))
            && self.journals.iter().all(Option::is_some)
    }

    /// Reads the inodes again, to verify their checksums.
    pub(crate) fn verified(mut self, disk: &Disk<'_>) -> Self {
        let optional = [&mut self.root, &mut self.master].into_iter().chain(&mut self.journals).flatten();
        for inode in optional.chain(self.shared.values_mut()).chain(self.per_node.values_mut()) {
            if let Some(verified) = Inode::load(disk, inode.addr(), Some(inode.link())) {
                *inode = verified;
            }
        }
        self
    }

    pub(crate) fn in_master(&self, name: &[u8]) -> Option<&Inode> {
        self.shared.get(name)
    }
}

struct Finder<'a> {
    disk: &'a Disk<'a>,
    taken: BTreeSet<u64>,
}

impl Finder<'_> {
    fn first_of(&mut self, mut inodes: impl Iterator<Item = Inode>) -> Option<Inode> {
        inodes.find(|inode| self.taken.insert(inode.addr()))
    }

    /// The inodes that have an entry with the right formal inode number in `dir`.
    fn children(&mut self, dir: Option<&Inode>) -> Children {
        let Some(Listing { entries, remnants, .. }) = dir.map(|dir| list(self.disk, dir)) else {
            return Children::new();
        };
        let load = |(name, link): (Vec<u8>, Link)| {
            let inode = Inode::load(self.disk, link.addr, Some(link)).filter(|it| it.dinode.formal == link.formal)?;
            // An unusual name on an ordinary inode is a stray link to a user's file.
            let is_system = inode.has_flag(flags::SYSTEM) || is_system_name(&name);
            (is_system && self.taken.insert(link.addr)).then_some((name, inode))
        };
        entries.into_iter().chain(remnants).take(ENTRIES_MAX).filter_map(load).collect()
    }
}

fn list(disk: &Disk<'_>, dir: &Inode) -> Listing {
    Listing::read(disk, &|addr| disk.is_inside(addr), dir)
}

fn is_system_name(name: &[u8]) -> bool {
    let name = String::from_utf8_lossy(name);
    let stem = name.trim_end_matches(|char: char| char.is_ascii_digit());
    stem == "journal" || SHARED_NAMES.contains(&stem) || PER_NODE_PREFIXES.contains(&stem)
}

/// Whether `dir` is its own parent, or is the inode that the superblock refers to by `link`.
fn is_top(disk: &Disk<'_>, dir: &Inode, link: Option<Link>) -> bool {
    link == Some(dir.link()) || list(disk, dir).parent.is_some_and(|parent| parent == dir.link())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Root,
    Master,
    Jindex,
    PerNode,
    Journal,
    Quota,
}

/// The role that the content of `inode` suggests.
fn role_of(disk: &Disk<'_>, inode: &Inode) -> Option<Role> {
    if inode.is_directory() {
        let listing = list(disk, inode);
        let names = || listing.entries.keys().chain(listing.remnants.iter().map(|(name, _)| name));
        let roles = [
            ("jindex", Role::Master),
            ("rindex", Role::Master),
            ("journal", Role::Jindex),
            ("statfs_change", Role::PerNode),
        ];
        let has = |(prefix, _): &(&str, Role)| names().any(|name| name.starts_with(prefix.as_bytes()));
        return roles.into_iter().find(has).map(|(_, role)| role);
    }
    let tree = Tree::read(disk, &|addr| disk.is_inside(addr), inode, inode.dinode.height);
    let first = tree.data.addrs().next().and_then(|addr| disk.read(addr));
    let start = first.as_deref().unwrap_or(inode.body());
    if !inode.has_flag(flags::JDATA) {
        let is_quota_change = meta::check(BlockAddr(0), start, BlockKind::QUOTA_CHANGE).is_ok();
        return (inode.dinode.size >= SIZE_BYTES_MIN && !is_quota_change).then_some(Role::Journal);
    }
    let entry = RawRindexEntry::ref_from_prefix(start);
    let is_rindex = entry.is_ok_and(|(raw, _)| RgrpLocation::parse(BlockAddr(0), raw, disk.size).is_ok());
    let has_records = inode.dinode.size > 0 && inode.dinode.size.is_multiple_of(size_of::<RawQuota>() as u64);
    (has_records && !is_rindex).then_some(Role::Quota)
}

/// Inodes whose content suggests a system role.
#[derive(Default)]
pub(crate) struct Candidates(Vec<(Role, Inode)>);

impl Candidates {
    pub(crate) fn among(disk: &Disk<'_>, addrs: impl Iterator<Item = u64>) -> Self {
        let classify = |inode: Inode| {
            let role = match inode.dinode.kind {
                FileKind::Directory | FileKind::Regular if inode.has_flag(flags::SYSTEM) => role_of(disk, &inode),
                FileKind::Directory => is_top(disk, &inode, None).then_some(Role::Root),
                _ => None,
            };
            Some((role?, inode))
        };
        let inodes = disk.scan(addrs).filter_map(|(addr, block)| Inode::recognize(disk, addr, &block, None));
        Self(inodes.filter_map(classify).take(JOURNALS_MAX as usize * 2).collect())
    }

    fn of(&self, role: Role) -> impl Iterator<Item = Inode> {
        self.0.iter().filter(move |(found, _)| *found == role).map(|(_, inode)| inode.clone())
    }
}
