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
        let mut finder = Finder { disk, candidates, taken: BTreeSet::new() };
        let master = finder.master(identity);
        let root = finder.root(identity);
        let shared = finder.shared(master.as_ref());
        let per_node = finder.children(shared.get(&b"per_node"[..]));
        let journals = finder.journals(shared.get(&b"jindex"[..]), journal_count(&per_node));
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

/// Gives each inode at most one role, so the order of its calls decides between two roles.
struct Finder<'a> {
    disk: &'a Disk<'a>,
    candidates: &'a Candidates,
    taken: BTreeSet<u64>,
}

impl Finder<'_> {
    /// Takes `known`, or else the first free candidate for `role`.
    fn take(&mut self, known: Option<Inode>, role: Role) -> Option<Inode> {
        known.into_iter().chain(self.candidates.of(role)).find(|inode| self.taken.insert(inode.addr()))
    }

    fn directory(&self, link: Option<Link>) -> Option<Inode> {
        Inode::load(self.disk, link?.addr, link).filter(Inode::is_directory)
    }

    /// A user's directory can have the entries of the master directory, so the superblock's root never counts.
    fn master(&mut self, identity: &Identity) -> Option<Inode> {
        let known = self.directory(identity.master()).filter(|dir| {
            role_of(self.disk, dir) == Some(Role::Master)
                && is_top(self.disk, dir, identity.master())
                && Some(dir.link()) != identity.root()
        });
        self.take(known, Role::Master)
    }

    fn root(&mut self, identity: &Identity) -> Option<Inode> {
        let known = self.directory(identity.root()).filter(|dir| is_top(self.disk, dir, identity.root()));
        self.take(known, Role::Root)
    }

    /// The children of the master directory. Candidates replace those that cannot be rebuilt, if they are missing or of
    /// the wrong type.
    fn shared(&mut self, master: Option<&Inode>) -> Children {
        let mut shared = self.children(master);
        for (name, role) in [("jindex", Role::Jindex), ("per_node", Role::PerNode), ("quota", Role::Quota)] {
            let named = shared.remove(name.as_bytes()).filter(|inode| inode.is_directory() == (role != Role::Quota));
            if let Some(inode) = named.or_else(|| self.take(None, role)) {
                shared.insert(name.into(), inode);
            }
        }
        shared
    }

    /// At least `count_min` journals, by number. Those that have lost their number fill the gaps.
    fn journals(&mut self, jindex: Option<&Inode>, count_min: usize) -> Vec<Option<Inode>> {
        let mut named = self.children(jindex);
        named.retain(|name, inode| name.starts_with(b"journal") || role_of(self.disk, inode) == Some(Role::Journal));
        let unnamed = Vec::from_iter(self.candidates.of(Role::Journal).filter(|it| self.taken.insert(it.addr())));
        let count = count_min.max(named.len() + unnamed.len());
        let numbered = Vec::from_iter((0..count).map(|jid| named.remove(format!("journal{jid}").as_bytes())));
        let mut unnumbered = named.into_values().chain(unnamed);
        numbered.into_iter().map(|journal| journal.or_else(|| unnumbered.next())).collect()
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

/// How many journals the files in `per_node` show. It takes two of a journal's three files, because one name may be
/// corrupt.
fn journal_count(per_node: &Children) -> usize {
    let has_files = |jid: &u32| {
        let names = PER_NODE_PREFIXES.map(|prefix| format!("{prefix}{jid}"));
        names.iter().filter(|name| per_node.contains_key(name.as_bytes())).count() >= 2
    };
    (0..JOURNALS_MAX).rfind(has_files).map_or(1, |jid| jid as usize + 1)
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
