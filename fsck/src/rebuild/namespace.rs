//! Walks the namespace from the root and decides which entry names which inode.
//!
//! An entry is accepted at once if it agrees with its inode. Any other entry waits until all agreeing ones are counted,
//! and is then accepted only for an inode that lacks a name. A corrupt entry thus never takes an inode from a valid
//! one.

use std::collections::{BTreeMap, VecDeque};

use cluster::area::pointer::FILE_NAME;
use fs_core::dir::{self, DOT_DOT};
use fs_core::format::dinode::flags;
use fs_core::types::attr::FileKind;
use pollster::block_on;
use roaring::RoaringTreemap;

use super::directory::Directory;
use super::lost::Lost;
use super::{Pass, file};
use crate::disk::BATCH_BLOCKS;
use crate::error::Result;
use crate::report::{Action, Risk};
use crate::salvage::directory::Listing;
use crate::salvage::inode::{Inode, Link};

const LOST_AND_FOUND: &str = "lost+found";

/// An entry that is not accepted yet.
struct Doubtful {
    dir: u64,
    name: Vec<u8>,
    link: Link,
    /// It was found outside the record chain, and may have been deleted.
    is_remnant: bool,
}

/// A directory that is stored after the survey.
struct Deferred {
    directory: Directory,
    /// `None` for one that goes to lost+found.
    parent: Option<Link>,
}

/// The link count that an inode records, and the number of directory entries found for it.
struct LinkCounts {
    counted: u32,
    found: u32,
}

#[derive(Default)]
pub(super) struct Namespace {
    root: Option<Link>,
    /// The dinodes of the system files.
    system: RoaringTreemap,
    /// Directories to visit, with their parents.
    queue: VecDeque<(u64, Option<Link>)>,
    directories: BTreeMap<u64, Deferred>,
    /// Files that need rewriting.
    files: Vec<u64>,
    /// Only files with a link count other than one, or with several names.
    names: BTreeMap<u64, LinkCounts>,
    doubtful_directories: Vec<Doubtful>,
    doubtful_files: Vec<Doubtful>,
    lost: Lost,
    /// Inodes that go to lost+found.
    nameless: Vec<Link>,
}

impl Namespace {
    /// Accounts for every inode that is not a system file. `recorded` is the superblock's link to the root.
    pub(super) fn survey(pass: &mut Pass<'_>, root: Option<Inode>, recorded: Option<Link>) -> Result<Self> {
        let mut namespace = Self { system: pass.space.dinodes.clone(), ..Self::default() };
        namespace.admit_root(pass, root);
        namespace.drain(pass)?;
        let is_incomplete =
            namespace.root.is_none() || namespace.directories.values().any(|it| it.directory.is_changed);
        namespace.lost = Lost::find(pass, is_incomplete)?;
        for addr in namespace.directories.keys().copied().collect::<Vec<_>>() {
            namespace.add_lost_leaves(pass, addr);
        }
        if namespace.root.is_none() {
            let root = namespace.lost.root(recorded).and_then(|addr| Inode::load(pass.disk, addr, None));
            namespace.admit_root(pass, root);
        }
        // Each step can uncover more directories, whose entries take precedence over the later steps.
        loop {
            namespace.drain(pass)?;
            if !namespace.doubtful_directories.is_empty() {
                let entries = std::mem::take(&mut namespace.doubtful_directories);
                namespace.settle(pass, entries);
            } else if let Some(addr) = namespace.lost.next_directory(&pass.space) {
                namespace.admit_nameless(pass, addr);
            } else if !namespace.doubtful_files.is_empty() {
                let entries = std::mem::take(&mut namespace.doubtful_files);
                namespace.settle(pass, entries);
            } else {
                break;
            }
        }
        for addr in std::mem::take(&mut namespace.lost).into_files(pass) {
            pass.proceed()?;
            namespace.admit_nameless(pass, addr);
        }
        Ok(namespace)
    }

    fn admit_root(&mut self, pass: &mut Pass<'_>, root: Option<Inode>) {
        self.root = root.and_then(|root| self.admit(pass, root, None));
        if let Some((_, parent)) = self.queue.back_mut().filter(|_| self.root.is_some()) {
            *parent = self.root;
        }
    }

    fn admit_nameless(&mut self, pass: &mut Pass<'_>, addr: u64) {
        let link = Inode::load(pass.disk, addr, None).and_then(|inode| self.admit(pass, inode, None));
        self.nameless.extend(link);
    }

    /// Takes `inode` into the namespace with its first name, which is in `parent`.
    fn admit(&mut self, pass: &mut Pass<'_>, mut inode: Inode, parent: Option<Link>) -> Option<Link> {
        let addr = inode.addr();
        if !pass.space.claim_dinode(addr) {
            return None;
        }
        pass.correct_fields(&mut inode, false);
        if inode.is_directory() {
            inode.store(pass.disk);
            self.queue.push_back((addr, parent));
            return Some(inode.link());
        }
        if inode.dinode.nlink != 1 {
            self.names.insert(addr, LinkCounts { counted: inode.dinode.nlink, found: 1 });
        }
        if !file::survey(pass, &mut inode) {
            self.files.push(addr);
        }
        Some(inode.link())
    }

    fn drain(&mut self, pass: &mut Pass<'_>) -> Result<()> {
        while let Some((addr, parent)) = self.queue.pop_front() {
            if let Some(inode) = Inode::load(pass.disk, addr, None) {
                self.visit(pass, inode, parent)?;
            }
        }
        Ok(())
    }

    fn visit(&mut self, pass: &mut Pass<'_>, mut inode: Inode, parent: Option<Link>) -> Result<()> {
        let addr = inode.addr();
        let listing = Listing::read(pass.disk, &pass.may_own(), &inode);
        let mut directory = Directory::from_listing(pass, addr, &listing);
        let mut entries: Vec<(Vec<u8>, Link)> = listing.entries.into_iter().collect();
        // The file that holds the cluster area claims its blocks first, because they must not move.
        entries.sort_unstable_by_key(|(name, link)| (name != FILE_NAME, link.addr));
        for batch in entries.chunks(BATCH_BLOCKS) {
            pass.proceed()?;
            let addrs: Vec<u64> = batch.iter().map(|(_, link)| link.addr).collect();
            for ((name, link), image) in batch.iter().zip(pass.disk.read_many(&addrs)) {
                let target = image.and_then(|image| Inode::recognize(pass.disk, link.addr, &image, Some(*link)));
                let found = target.and_then(|target| self.follow(pass, inode.link(), *link, target));
                directory.is_changed |= found != Some(*link);
                match found {
                    Some(found) => _ = directory.entries.insert(name.clone(), found),
                    None => self.postpone(Doubtful { dir: addr, name: name.clone(), link: *link, is_remnant: false }),
                }
            }
        }
        self.postpone_remnants(addr, listing.remnants);
        // The root and lost+found may still get entries.
        let root = self.root.filter(|root| Some(*root) == parent);
        let may_grow = root.is_some_and(|root| root.addr == addr || self.lost_and_found(root).1 == Some(inode.link()));
        if may_grow || !parent.is_some_and(|parent| directory.keep(pass, &mut inode, parent)) {
            directory.reserve(pass, &inode);
            self.directories.insert(addr, Deferred { directory, parent });
            self.add_lost_leaves(pass, addr);
        }
        Ok(())
    }

    /// Accepts an entry of `dir` if it agrees with `target`.
    fn follow(&mut self, pass: &mut Pass<'_>, dir: Link, link: Link, target: Inode) -> Option<Link> {
        if target.dinode.formal != link.formal {
            return None;
        }
        if pass.space.dinodes.contains(link.addr) {
            return self.add_name(pass, link.addr, true);
        }
        let is_deleted = target.dinode.nlink == 0 && !pass.space.recorded.dinodes.contains(link.addr);
        let parent = || block_on(dir::lookup(&pass.disk.reader, &target.dinode, DOT_DOT)).ok().flatten();
        let is_elsewhere = target.is_directory() && parent().is_some_and(|parent| parent.ino.get() != dir.addr);
        if is_deleted || is_elsewhere { None } else { self.admit(pass, target, Some(dir)) }
    }

    /// Counts another name for an admitted file. Unless `is_certain`, its link count must call for one.
    fn add_name(&mut self, pass: &Pass<'_>, addr: u64, is_certain: bool) -> Option<Link> {
        let is_file = |inode: &Inode| !inode.is_directory() && !self.system.contains(addr);
        let inode = Inode::load(pass.disk, addr, None).filter(is_file)?;
        let names = self.names.entry(addr).or_insert(LinkCounts { counted: 1, found: 1 });
        (is_certain || names.found < names.counted).then(|| {
            names.found = names.found.saturating_add(1);
            inode.link()
        })
    }

    fn postpone(&mut self, entry: Doubtful) {
        let is_directory = entry.link.kind == Some(FileKind::Directory);
        if is_directory { &mut self.doubtful_directories } else { &mut self.doubtful_files }.push(entry);
    }

    fn postpone_remnants(&mut self, dir: u64, remnants: Vec<(Vec<u8>, Link)>) {
        for (name, link) in remnants {
            self.postpone(Doubtful { dir, name, link, is_remnant: true });
        }
    }

    /// Considers the entries of leaves that name `dir` as their owner, and that its hash table no longer reaches.
    fn add_lost_leaves(&mut self, pass: &Pass<'_>, dir: u64) {
        if self.directories.get(&dir).is_some_and(|deferred| deferred.directory.is_changed) {
            let remnants = self.lost.leaves_of(pass.disk, dir).remnants;
            self.postpone_remnants(dir, remnants);
        }
    }

    /// Matches entries with inodes that lack a name: by both numbers, then by the formal number, then by the address.
    fn settle(&mut self, pass: &mut Pass<'_>, mut entries: Vec<Doubtful>) {
        entries.sort_by_key(|entry| entry.is_remnant);
        entries.retain(|entry| !self.restore(pass, entry, Some(entry.link.addr), true));
        entries.retain(|entry| !entry.is_remnant);
        entries.retain(|entry| !self.restore(pass, entry, self.lost.with_formal(&pass.space, entry.link), true));
        entries.retain(|entry| !self.restore(pass, entry, Some(entry.link.addr), false));
        for Doubtful { dir, name, link, .. } in entries {
            let message = format!("remove the entry; inode {} is destroyed or belongs elsewhere", link.addr);
            pass.actions.push(Action::new(Risk::Review, "remove-entry", message).of(dir).named(&name));
        }
    }

    /// Points `entry` to the inode at `addr`, if that inode lacks a name.
    fn restore(&mut self, pass: &mut Pass<'_>, entry: &Doubtful, addr: Option<u64>, is_formal_valid: bool) -> bool {
        let is_vacant =
            self.directories.get(&entry.dir).is_some_and(|it| !it.directory.entries.contains_key(&entry.name));
        let Some(addr) = addr.filter(|_| is_vacant) else { return false };
        let matches = |target: &Inode| {
            let is_same = target.dinode.formal == entry.link.formal;
            let is_similar = entry.link.kind == Some(target.dinode.kind) && pass.space.recorded.dinodes.contains(addr);
            let is_live = target.dinode.nlink > 0 && !target.has_flag(flags::SYSTEM);
            is_live && if is_formal_valid { is_same } else { is_similar }
        };
        let Some(target) = Inode::load(pass.disk, addr, Some(entry.link)).filter(matches) else { return false };
        let link = if pass.space.dinodes.contains(addr) {
            self.add_name(pass, addr, false)
        } else {
            let parent = Inode::load(pass.disk, entry.dir, None).map(|dir| dir.link());
            self.admit(pass, target, parent)
        };
        let (Some(link), Some(deferred)) = (link, self.directories.get_mut(&entry.dir)) else { return false };
        deferred.directory.insert(&entry.name, link);
        if link != entry.link {
            let message = format!("point the entry to inode {addr}, which matches it in part and has lost a name");
            pass.actions.push(Action::new(Risk::Review, "correct-entry", message).of(entry.dir).named(&entry.name));
        }
        true
    }

    /// Writes everything that the survey deferred. Returns the root.
    pub(super) fn rewrite(mut self, pass: &mut Pass<'_>) -> Result<Link> {
        for addr in &self.files {
            pass.proceed()?;
            if let Some(mut inode) = Inode::load(pass.disk, *addr, None) {
                file::rewrite(pass, &mut inode)?;
            }
        }
        for (addr, names) in self.names.iter().filter(|(_, names)| names.found != names.counted) {
            if let Some(mut inode) = Inode::load(pass.disk, *addr, None) {
                pass.set_link_count(&mut inode, names.found);
                inode.store(pass.disk);
            }
        }
        let root = match self.root {
            Some(root) => root,
            None => self.create(pass, None, 0o755, "create a new root directory")?,
        };
        let lost_and_found = if self.nameless.is_empty() { root } else { self.fill_lost_and_found(pass, root)? };
        for (addr, Deferred { directory, parent }) in &self.directories {
            pass.proceed()?;
            let Some(mut inode) = Inode::load(pass.disk, *addr, None) else { continue };
            let parent = parent.unwrap_or(lost_and_found);
            if !directory.keep(pass, &mut inode, parent) {
                let message = format!("rewrite the directory, keeping {} name(s)", directory.entries.len());
                pass.record_action(Risk::Safe, "rewrite-directory", *addr, message);
                directory.rewrite(pass, &mut inode, parent)?;
            }
        }
        Ok(root)
    }

    /// Creates an empty directory in `parent`, or at the top.
    fn create(&mut self, pass: &mut Pass<'_>, parent: Option<Link>, permissions: u32, message: &str) -> Result<Link> {
        let mut inode = pass.new_inode(FileKind::Directory, permissions)?;
        inode.store(pass.disk);
        pass.record_action(Risk::Review, "create-directory", inode.addr(), message);
        let deferred = Deferred { directory: Directory::default(), parent: parent.or(Some(inode.link())) };
        self.directories.insert(inode.addr(), deferred);
        Ok(inode.link())
    }

    /// The name for lost+found, and the directory if it exists.
    fn lost_and_found(&self, root: Link) -> (Vec<u8>, Option<Link>) {
        self.name_in(root, LOST_AND_FOUND, |link| link.kind == Some(FileKind::Directory))
    }

    fn fill_lost_and_found(&mut self, pass: &mut Pass<'_>, root: Link) -> Result<Link> {
        let (name, existing) = self.lost_and_found(root);
        let dir = match existing {
            Some(dir) => dir,
            None => self.create(pass, Some(root), 0o700, "create the directory for disconnected inodes")?,
        };
        if let Some(deferred) = self.directories.get_mut(&root.addr).filter(|_| existing.is_none()) {
            deferred.directory.insert(&name, dir);
        }
        for link in std::mem::take(&mut self.nameless) {
            let (name, _) = self.name_in(dir, &format!("#{}", link.addr), |_| false);
            if let Some(deferred) = self.directories.get_mut(&dir.addr) {
                deferred.directory.insert(&name, link);
            }
            pass.record_action(Risk::Review, "reconnect", link.addr, "connect the inode to lost+found");
        }
        Ok(dir)
    }

    /// The first of `stem`, `stem.1`, `stem.2`, ... that `dir` lacks or that names a usable inode.
    fn name_in(&self, dir: Link, stem: &str, is_usable: impl Fn(Link) -> bool) -> (Vec<u8>, Option<Link>) {
        let lookup = |name: &str| self.directories.get(&dir.addr)?.directory.entries.get(name.as_bytes()).copied();
        let mut name = stem.to_owned();
        let mut number = 0_u64;
        while lookup(&name).is_some_and(|link| !is_usable(link)) {
            number += 1;
            name = format!("{stem}.{number}");
        }
        let existing = lookup(&name);
        (name.into_bytes(), existing)
    }
}
