//! Brings the system files into their required form. A missing file is created.

use std::collections::BTreeMap;

use fs_core::format::dinode::flags;
use fs_core::format::log::StatfsDelta;
use fs_core::format::rgrp::{RINDEX_ENTRY_BYTES, RawRindexEntry};
use fs_core::format::system_files::{RawInumRange, RawStatfs};
use fs_core::types::attr::FileKind;
use mkfs::options::journal_bytes_default;
use zerocopy::IntoBytes;

use super::directory::Directory;
use super::file::{self, File};
use super::{Pass, groups, journal, quota, tree};
use crate::error::Result;
use crate::locate::journal::LocatedJournal;
use crate::locate::system::{Children, SystemFiles};
use crate::report::Risk;
use crate::salvage::content::Content;
use crate::salvage::directory::{Entries, Listing};
use crate::salvage::inode::{Inode, Link};
use crate::salvage::tree::Tree;

pub(super) struct System {
    files: SystemFiles,
    journals: Vec<Option<journal::ClaimedJournal>>,
    /// The repaired journals.
    jindex: Entries,
}

impl System {
    /// Claims the dinodes and the blocks of the journals, which must stay contiguous, and reserves the other blocks.
    pub(super) fn claim(
        pass: &mut Pass<'_>,
        mut files: SystemFiles,
        mut journals: Vec<Option<LocatedJournal>>,
    ) -> Self {
        for (inode, journal) in files.journals.iter_mut().zip(&mut journals) {
            *inode = inode.take().filter(|inode| pass.space.claim_dinode(inode.addr()));
            *journal = journal.take().filter(|_| inode.is_some());
        }
        let mut claim = |inode: &Inode| {
            let blocks: Vec<u64> = match inode.dinode.kind {
                FileKind::Directory => Listing::read(pass.disk, &pass.may_own(), inode).blocks,
                _ => File::read(pass, inode).addrs().collect(),
            };
            pass.space.reserve(blocks);
            pass.space.claim_dinode(inode.addr())
        };
        files.master = files.master.filter(&mut claim);
        files.shared.retain(|_, inode| claim(inode));
        files.per_node.retain(|_, inode| claim(inode));
        let journals = journals.into_iter().map(|found| Some(journal::claim(pass, found?))).collect();
        Self { files, journals, jindex: Entries::new() }
    }

    /// Repairs or recreates the journals. Runs before all other allocation, so that a new journal finds contiguous
    /// space.
    pub(super) fn repair_journals(&mut self, pass: &mut Pass<'_>) -> Result<()> {
        let bytes_each = (pass.disk.blocks << pass.disk.size.shift()) / self.journals.len().max(1) as u64;
        let default = journal_bytes_default(bytes_each) >> pass.disk.size.shift();
        let blocks = self.journals.iter().flatten().next().map_or(default, |it| it.journal.blocks.count());
        for ((jid, inode), found) in (0..).zip(&mut self.files.journals).zip(&self.journals) {
            let link = journal::repair(pass, jid, inode.take(), found.as_ref(), blocks)?;
            self.jindex.insert(format!("journal{jid}").into_bytes(), link);
        }
        Ok(())
    }

    /// Repairs all other system files and the resource groups. Returns the master directory.
    pub(super) fn repair(self, pass: &mut Pass<'_>) -> Result<Link> {
        let mut per_node = SystemDirectory::new(self.files.per_node);
        let mut had_changes = false;
        for jid in 0..self.journals.len() {
            per_node.file(pass, format!("inum_range{jid}"), Risk::Safe, keep_inline(size_of::<RawInumRange>()))?;
            per_node.file(pass, format!("statfs_change{jid}"), Risk::Routine, statfs(StatfsDelta::default()))?;
            per_node.file(pass, format!("quota_change{jid}"), Risk::Routine, |pass, inode, old| {
                quota::clear_changes(pass, inode, old, &mut had_changes)
            })?;
        }
        per_node.free_remaining(pass);

        let mut shared = SystemDirectory::new(self.files.shared);
        let master = prepare(pass, self.files.master, FileKind::Directory)?;
        for (name, entries) in [("jindex", self.jindex), ("per_node", per_node.entries)] {
            let inode = prepare(pass, shared.found.remove(name.as_bytes()), FileKind::Directory)?;
            shared.entries.insert(name.into(), directory(pass, inode, entries, master.link())?);
        }
        shared.file(pass, "inum".into(), Risk::Safe, keep_inline(size_of::<u64>()))?;
        shared.file(pass, "rindex".into(), Risk::Review, rindex)?;
        let is_intact = |inode: &Inode| inode.is_intact() && File::read(pass, inode).tree.is_intact();
        let has_limits = shared.found.get(&b"quota"[..]).is_some_and(is_intact);
        let risk = if has_limits { Risk::Routine } else { Risk::Review };
        shared.file(pass, "quota".into(), risk, |pass, inode, old| quota::repair(pass, inode, old, had_changes))?;
        // The totals include the statfs inode and the master directory, so both get their blocks first.
        let counters = prepare(pass, shared.found.remove(&b"statfs"[..]), FileKind::Regular)?;
        shared.entries.insert("statfs".into(), counters.link());
        shared.keep_remaining(pass)?;
        let link = master.link();
        directory(pass, master, shared.entries, link)?;
        let totals = groups::repair(pass)?;
        update_file(pass, "statfs", Some(counters), Risk::Routine, statfs(totals))?;
        Ok(link)
    }
}

/// The inode for a system file: the one that was found, or a new one.
pub(super) fn prepare(pass: &mut Pass<'_>, found: Option<Inode>, kind: FileKind) -> Result<Inode> {
    let is_directory = kind == FileKind::Directory;
    let mut inode = match found {
        Some(inode) => inode,
        None => {
            let mut inode = pass.new_inode(kind, if is_directory { 0o700 } else { 0o600 })?;
            inode.dinode.flags = flags::SYSTEM | flags::JDATA;
            inode
        }
    };
    inode.dinode.kind = kind;
    inode.dinode.eattr = None;
    inode.set_flag(flags::TRUNC_IN_PROG, false);
    if !is_directory {
        inode.dinode.nlink = 1;
    }
    pass.correct_fields(&mut inode, true);
    Ok(inode)
}

/// Repairs or creates a system file. `fill` sets its content and returns the number of blocks in its tree. A change is
/// reported with `risk`.
fn update_file(
    pass: &mut Pass<'_>,
    name: &str,
    found: Option<Inode>,
    risk: Risk,
    fill: impl FnOnce(&mut Pass<'_>, &mut Inode, &Tree) -> Result<u64>,
) -> Result<Link> {
    let verb = if found.is_some() { "update" } else { "recreate" };
    let writes = pass.disk.writes();
    let mut inode = prepare(pass, found, FileKind::Regular)?;
    let old = File::read(pass, &inode).tree;
    let blocks = fill(pass, &mut inode, &old)?;
    pass.finish(&mut inode, blocks);
    if pass.disk.writes() != writes {
        pass.record_action(risk, "update-system-file", inode.addr(), format!("{verb} the system file {name}"));
    }
    Ok(inode.link())
}

/// The files of one system directory: those found and not yet repaired, and the entries of the repaired ones.
struct SystemDirectory {
    found: Children,
    entries: Entries,
}

impl SystemDirectory {
    const fn new(found: Children) -> Self {
        Self { found, entries: BTreeMap::new() }
    }

    fn file(
        &mut self,
        pass: &mut Pass<'_>,
        name: String,
        risk: Risk,
        fill: impl FnOnce(&mut Pass<'_>, &mut Inode, &Tree) -> Result<u64>,
    ) -> Result<()> {
        let link = update_file(pass, &name, self.found.remove(name.as_bytes()), risk, fill)?;
        self.entries.insert(name.into_bytes(), link);
        Ok(())
    }

    /// Frees the remaining files, which this version does not expect in the directory.
    fn free_remaining(&mut self, pass: &mut Pass<'_>) {
        for inode in std::mem::take(&mut self.found).values() {
            pass.space.claimed.remove(inode.addr());
            pass.space.dinodes.remove(inode.addr());
        }
    }

    /// Keeps the remaining regular files, because a newer release may have created them. Frees the rest.
    fn keep_remaining(&mut self, pass: &mut Pass<'_>) -> Result<()> {
        for (name, mut inode) in self.found.extract_if(.., |_, inode| inode.dinode.kind == FileKind::Regular) {
            pass.correct_fields(&mut inode, true);
            pass.set_link_count(&mut inode, 1);
            if !file::survey(pass, &mut inode) {
                file::rewrite(pass, &mut inode)?;
            }
            self.entries.insert(name, inode.link());
        }
        self.free_remaining(pass);
        Ok(())
    }
}

fn set_inline(pass: &Pass<'_>, inode: &mut Inode, content: &[u8]) -> u64 {
    inode.dinode.size = content.len() as u64;
    inode.dinode.height = 0;
    inode.set_body(pass.disk, content);
    0
}

fn keep_inline(len: usize) -> impl FnOnce(&mut Pass<'_>, &mut Inode, &Tree) -> Result<u64> {
    move |pass, inode, _| {
        let content: Vec<u8> = inode.body().iter().take(len).copied().collect();
        Ok(set_inline(pass, inode, &content))
    }
}

fn statfs(counts: StatfsDelta) -> impl FnOnce(&mut Pass<'_>, &mut Inode, &Tree) -> Result<u64> {
    move |pass, inode, _| Ok(set_inline(pass, inode, RawStatfs::new(counts).as_bytes()))
}

fn rindex(pass: &mut Pass<'_>, inode: &mut Inode, old: &Tree) -> Result<u64> {
    let recorded = Content::read(pass.disk, inode, old)?;
    let mut content = Content::new(pass.disk.size);
    for (index, group) in (0..).zip(&pass.space.groups) {
        // mkfs.gfs2 leaves arbitrary bytes in the unused fields, which is no reason to rewrite an entry.
        let RawRindexEntry { pad, reserved, .. } = recorded.record(index);
        content.set_record(index, &RawRindexEntry { pad, reserved, ..group.to_raw() });
    }
    inode.set_flag(flags::JDATA, true);
    tree::write_content(pass, inode, &content, (pass.space.groups.len() * RINDEX_ENTRY_BYTES) as u64, old)
}

/// Gives a system directory exactly `entries`.
fn directory(pass: &mut Pass<'_>, mut inode: Inode, entries: Entries, parent: Link) -> Result<Link> {
    let listing = Listing::read(pass.disk, &pass.may_own(), &inode);
    let mut directory = Directory::from_listing(pass, inode.addr(), &listing);
    directory.is_changed |= listing.entries != entries;
    directory.entries = entries;
    if !directory.keep(pass, &mut inode, parent) {
        pass.record_action(Risk::Safe, "rewrite-directory", inode.addr(), "rewrite the system directory");
        directory.rewrite(pass, &mut inode, parent)?;
    }
    Ok(inode.link())
}
