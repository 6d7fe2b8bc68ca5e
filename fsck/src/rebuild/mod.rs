//! Runs one repair pass over the whole volume.
//!
//! 1. Survey. Walk the namespace from the root. An intact inode *claims* its blocks: it becomes their final owner. Any
//!    other inode only *reserves* them, which keeps them from being allocated, and is deferred. Inodes that no
//!    directory reaches are then matched with broken entries, or listed for lost+found.
//! 2. Rewrite. Every referenced block is now known, so allocation is safe. Each deferred structure is rewritten from
//!    what was salvaged, in its own blocks where possible.
//! 3. Summarize. Quotas, bitmaps, statfs and the superblock are recomputed from the claims.

mod directory;
mod file;
mod groups;
mod journal;
mod lost;
mod namespace;
mod quota;
mod space;
mod superblock;
mod system;
mod tree;
mod xattr;

use std::collections::{BTreeMap, BTreeSet};

use fs_core::format::dinode::{Dinode, flags};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{FileKind, Timestamp};

use self::groups::Generations;
use self::namespace::Namespace;
pub(crate) use self::quota::is_in_use as quotas_in_use;
pub(crate) use self::space::Runs;
use self::space::Space;
use self::system::System;
use crate::check::Suspects;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::locate;
use crate::locate::bitmaps::Bitmaps;
use crate::locate::superblock::Identity;
use crate::report::{Action, Actions, Phase, Risk};
use crate::salvage::inode::Inode;
use crate::salvage::xattr::Attributes;

/// The state of a pass.
struct Pass<'a> {
    disk: &'a Disk<'a>,
    /// The filesystem format number.
    format: u32,
    now: Timestamp,
    suspects: &'a Suspects,
    space: Space,
    generations: Generations,
    /// Blocks per quota record.
    usage: BTreeMap<u64, i64>,
    /// Blocks per serial number and ID of a directory quota.
    tagged: BTreeMap<(u32, u32), i64>,
    actions: &'a mut Actions,
    /// For progress reports.
    inodes_done: u64,
    inodes_total: u64,
}

/// The inputs of a pass, besides the volume.
pub(crate) struct Input<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) suspects: &'a Suspects,
    /// Blocks that must not be allocated.
    pub(crate) off_limits: &'a BTreeSet<u64>,
    pub(crate) now: Timestamp,
}

/// Repairs the volume by writing to the overlay of `disk`. Returns the blocks that are free both before and afterwards.
pub(crate) fn run(disk: &mut Disk<'_>, input: &Input<'_>, actions: &mut Actions) -> Result<Runs> {
    let identity = input.identity;
    let files = locate::system_files(disk, identity)?;
    let journals = locate::journal::locate_all(disk, &files.journals);
    disk.checksums = locate::journal::are_checksums_valid(identity, &journals);
    let disk = &*disk;
    // The files were read before the checksum policy was known.
    let files = files.verified(disk);
    let groups = locate::groups::find(disk, files.in_master(b"rindex"), true)?;
    if files.master.is_none() && !groups.iter().any(|group| locate::groups::header_of(disk, group).is_some()) {
        let problem = "the master directory and all resource group headers are destroyed; restore it from a backup";
        return Err(Error::Undecided(problem.to_owned()));
    }
    let bitmaps = Bitmaps::read(disk, &groups)?;
    let mut pass = Pass {
        disk,
        format: identity.format(),
        now: input.now,
        suspects: input.suspects,
        generations: Generations::read(disk, &groups),
        inodes_done: 0,
        inodes_total: bitmaps.dinodes.len(),
        space: Space::new(groups, bitmaps),
        usage: BTreeMap::new(),
        tagged: BTreeMap::new(),
        actions,
    };
    pass.space.reserve(input.off_limits.iter().copied());

    let root = files.root.clone();
    let mut system = System::claim(&mut pass, files, journals);
    let namespace = Namespace::survey(&mut pass, root, identity.root())?;

    pass.space.reserve(disk.unreadable());
    pass.space.open_for_allocation();
    system.repair_journals(&mut pass)?;
    let root = namespace.rewrite(&mut pass)?;
    let master = system.repair(&mut pass)?;

    superblock::repair(&mut pass, identity, master, root);
    disk.proceed()?;
    Ok(pass.space.free)
}

impl Pass<'_> {
    fn record_action(&mut self, risk: Risk, kind: &'static str, ino: u64, message: impl Into<String>) {
        self.actions.push(Action::new(risk, kind, message).of(ino));
    }

    /// Reports progress. Returns an error after a cancellation or a failure.
    fn proceed(&self) -> Result<()> {
        self.disk.observer.progress(Phase::Plan, self.inodes_done, self.inodes_total);
        self.disk.proceed()
    }

    fn may_own(&self) -> impl Fn(u64) -> bool {
        |addr| self.space.may_own(self.disk, addr)
    }

    fn attributes(&self, inode: &Inode) -> Attributes {
        Attributes::read(self.disk, &self.may_own(), inode, self.format)
    }

    /// Allocates an empty inode that belongs to root.
    fn new_inode(&mut self, kind: FileKind, permissions: u32) -> Result<Inode> {
        let addr = self.space.allocate()?;
        self.space.dinodes.insert(addr);
        self.inode_at(addr, kind, permissions)
    }

    fn inode_at(&mut self, addr: u64, kind: FileKind, permissions: u32) -> Result<Inode> {
        let ino = InodeNo::new(addr).ok_or(Error::NoVolume)?;
        let formal = self.generations.take(self.space.group_of(addr));
        let flags = if kind == FileKind::Directory { flags::JDATA } else { 0 };
        Ok(Inode::new(self.disk, Dinode { permissions, flags, ..Dinode::of_root(ino, formal, kind, self.now) }))
    }

    /// Corrects the fields that do not depend on the content of `inode`.
    fn correct_fields(&mut self, inode: &mut Inode, is_system: bool) {
        let addr = inode.addr();
        let before = inode.dinode.clone();
        if inode.is_corrected {
            self.record_action(
                Risk::Review,
                "correct-inode-byte",
                addr,
                "correct one byte of the inode by its checksum",
            );
        } else if !inode.is_intact() && !is_system {
            let message = "reset the header and checksum; size, owner, mode, times or inline content may be wrong";
            self.record_action(Risk::Review, "reset-inode-header", addr, message);
        }
        inode.set_flag(flags::SYSTEM, is_system);
        if inode.is_directory() {
            inode.set_flag(flags::JDATA, true);
        } else {
            inode.set_flag(flags::EXHASH, false);
        }
        if inode.dinode.eattr.is_none() {
            inode.set_flag(flags::EA_INDIRECT, false);
        }
        if !self.disk.is_inside(inode.dinode.goal.0) {
            inode.dinode.goal = inode.dinode.ino.addr();
        }
        let group = self.space.group_of(addr);
        if inode.dinode.formal == 0 {
            inode.dinode.formal = self.generations.take(group);
        }
        inode.dinode.generation = self.generations.admit(group, inode.dinode.generation);
        if inode.dinode != before {
            self.record_action(Risk::Safe, "correct-inode", addr, "correct the flags, allocation goal or generation");
        }
    }

    /// Stores `inode`, which has `blocks` blocks besides its dinode, and charges its owners.
    fn finish(&mut self, inode: &mut Inode, blocks: u64) {
        self.inodes_done += 1;
        inode.dinode.blocks = blocks + 1;
        inode.store(self.disk);
        if let Some(account) = inode.tag().account() {
            let usage = self.tagged.entry(account).or_default();
            *usage = usage.saturating_add_unsigned(inode.dinode.blocks);
        }
        if !inode.has_flag(flags::SYSTEM) {
            for record in [quota::user_record(inode.dinode.uid), quota::group_record(inode.dinode.gid)] {
                let usage = self.usage.entry(record).or_default();
                *usage = usage.saturating_add_unsigned(inode.dinode.blocks);
            }
        }
    }

    /// As [`Self::finish`] for an inode whose blocks have not changed; reports a wrong count.
    fn finish_unchanged(&mut self, inode: &mut Inode, blocks: u64) {
        let counted = inode.dinode.blocks;
        let found = blocks + 1;
        if counted != found {
            // A pointer that was zeroed leaves no other trace.
            let (risk, note) =
                if found < counted { (Risk::Review, "; blocks may be missing") } else { (Risk::Safe, "") };
            let message = format!("change the block count from {counted} to {found}{note}");
            self.record_action(risk, "correct-block-count", inode.addr(), message);
        }
        self.finish(inode, blocks);
    }

    fn set_link_count(&mut self, inode: &mut Inode, found: u32) {
        let counted = std::mem::replace(&mut inode.dinode.nlink, found);
        if counted != found {
            self.record_action(
                Risk::Safe,
                "correct-link-count",
                inode.addr(),
                format!("change the link count from {counted} to {found}"),
            );
        }
    }
}
