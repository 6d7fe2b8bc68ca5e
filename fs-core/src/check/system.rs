//! Checks the system files: their presence, sizes and flags, and the content of the small ones.

use std::collections::{BTreeMap, BTreeSet};

use zerocopy::FromBytes;

use super::VolumeChecker;
use super::directory;
use super::read::{BATCH_BLOCKS, Image};
use super::rule::{Finding, Rule};
use super::usage;
use super::walk::InodeWalk;
use crate::error::CorruptKind;
use crate::format::dinode::{self, Dinode, flags};
use crate::format::log::StatfsDelta;
use crate::format::meta::BlockKind;
use crate::format::rgrp::BlockState;
use crate::format::system_files::{QUOTA_CHANGE_BYTES, QUOTA_CHANGE_BYTES_MAX, RawInumRange, RawQuota, RawStatfs};
use crate::inode::map;
use crate::quota::{QuotaId, leftover};
use crate::types::{BlockAddr, FileKind, InodeNo};

/// The most entries of a system directory that are examined: three files for each of 1000 journals, and a few more.
const ENTRIES_MAX: usize = 4096;
/// Most journals that a volume can have: names have three digits.
const JOURNALS_MAX: u32 = 1000;

/// Entries of a system directory.
type SystemEntries = BTreeMap<Vec<u8>, InodeNo>;

/// The system files that were found.
pub(super) struct SystemDirectories {
    master: SystemEntries,
    jindex: SystemEntries,
    per_node: SystemEntries,
    /// Inodes of the journals, by number.
    pub(super) journals: Vec<InodeNo>,
}

/// Reads the dinode `ino`; `None` if it cannot be followed. The pass over all inodes reports its findings.
pub(super) async fn read_inode(checker: &VolumeChecker<'_>, ino: InodeNo) -> Option<(Dinode, Image)> {
    let image = checker.reader.one(ino.addr()).await?;
    let dinode = Dinode::decode(ino, &image).ok()?;
    (dinode.height <= checker.reader.size().height_max()).then_some((dinode, image))
}

async fn read_entries(checker: &VolumeChecker<'_>, ino: Option<InodeNo>) -> SystemEntries {
    let mut found = SystemEntries::new();
    let Some(ino) = ino else { return found };
    let Some((dinode, image)) = read_inode(checker, ino).await else { return found };
    if dinode.kind != FileKind::Directory || dinode.depth > dinode::DIR_DEPTH_MAX {
        return found;
    }
    let mut walk = InodeWalk::new(checker, &dinode, &image, true);
    let mut visit = |entry: &super::entries::UncheckedDirent<'_>| {
        if let Some(ino) = InodeNo::new(entry.target).filter(|_| found.len() < ENTRIES_MAX) {
            found.insert(entry.name.to_vec(), ino);
        }
    };
    directory::check(&mut walk, &mut visit).await;
    found
}

impl SystemDirectories {
    /// Looks up the system files. Missing ones are omitted here, and reported by [`Self::check`].
    pub(super) async fn find(checker: &VolumeChecker<'_>) -> Self {
        let master = read_entries(checker, Some(checker.superblock.master)).await;
        let jindex = read_entries(checker, master.get(&b"jindex"[..]).copied()).await;
        let per_node = read_entries(checker, master.get(&b"per_node"[..]).copied()).await;
        let names = (0..JOURNALS_MAX).map(|jid| format!("journal{jid}").into_bytes());
        let journals = names.map_while(|name| jindex.get(&name).copied()).collect();
        Self { master, jindex, per_node, journals }
    }

    /// The resource index.
    pub(super) fn rindex(&self) -> Option<InodeNo> {
        self.master.get(&b"rindex"[..]).copied()
    }

    /// Checks everything except the journals' content. `counts` are the totals of the bitmaps, if all were readable.
    pub(super) async fn check(&self, checker: &VolumeChecker<'_>, counts: Option<StatfsDelta>) {
        self.check_top_level(checker).await;
        self.check_journal_names(checker);
        self.check_per_node_count(checker);
        self.check_flags(checker).await;
        for jid in 0..self.journals.len() {
            self.check_inum_range(checker, jid).await;
            self.check_quota_change(checker, jid).await;
        }
        self.check_quota(checker).await;
        self.check_statfs(checker, counts).await;
    }

    /// Reads a file of `directory`. Reports it if it is missing or no regular file.
    async fn file(
        &self,
        checker: &VolumeChecker<'_>,
        directory: &SystemEntries,
        file: &str,
        name: &'static str,
    ) -> Option<(Dinode, Image)> {
        let found = match directory.get(file.as_bytes()) {
            Some(ino) => read_inode(checker, *ino).await,
            None => {
                checker.tally.report_at(checker.superblock.master.addr(), CorruptKind::SystemFileMissing { name });
                return None;
            }
        };
        found.filter(|(dinode, _)| is_regular(checker, dinode, name))
    }

    /// Checks that the root, master, `jindex` and `per_node` directories are directories, and that `inum` exists.
    async fn check_top_level(&self, checker: &VolumeChecker<'_>) {
        let directory = |name: &'static [u8]| self.master.get(name).copied();
        let all = [
            ("master directory", Some(checker.superblock.master)),
            ("root directory", Some(checker.superblock.root)),
            ("jindex", directory(b"jindex")),
            ("per_node", directory(b"per_node")),
        ];
        for (name, ino) in all {
            let Some(ino) = ino else {
                checker.tally.report_at(checker.superblock.master.addr(), CorruptKind::SystemFileMissing { name });
                continue;
            };
            let found = read_inode(checker, ino).await;
            if found.is_none_or(|(dinode, _)| dinode.kind != FileKind::Directory) {
                checker.tally.report(&Finding::new(CorruptKind::SystemFileShape { name }.into(), ino.addr()).of(ino));
            } else if checker.is_top(ino) {
                check_top_state(checker, ino);
            }
        }
        self.file(checker, &self.master, "inum", "inum").await;
    }

    /// `jindex` has journals numbered from 0, and no other entry except `.` and `..`.
    fn check_journal_names(&self, checker: &VolumeChecker<'_>) {
        let found = saturating_u32(self.jindex.len().saturating_sub(2));
        let journals = saturating_u32(self.journals.len());
        let addr = self.master.get(&b"jindex"[..]).copied().unwrap_or(checker.superblock.master).addr();
        if journals == 0 {
            checker.tally.report_at(addr, CorruptKind::SystemFileMissing { name: "journal0" });
        } else if found != journals {
            checker.tally.report_at(addr, Rule::JournalNames { found, journals });
        }
    }

    /// `fsck.gfs2` computes the number of journals from the number of files.
    fn check_per_node_count(&self, checker: &VolumeChecker<'_>) {
        let found = saturating_u32(self.per_node.len().saturating_sub(2));
        let journals = saturating_u32(self.journals.len());
        if let Some(ino) = self.master.get(&b"per_node"[..])
            && u64::from(found) != 3 * u64::from(journals)
        {
            checker.tally.report_at(ino.addr(), Rule::PerNodeCount { found, journals });
        }
    }

    /// All system files have the system flag.
    async fn check_flags(&self, checker: &VolumeChecker<'_>) {
        let mut inos: BTreeMap<InodeNo, &'static str> =
            [(checker.superblock.master, "master directory")].into_iter().collect();
        let directories =
            [(&self.master, "in the master directory"), (&self.jindex, "in jindex"), (&self.per_node, "in per_node")];
        for (directory, name) in directories {
            let names = directory.iter().filter(|(name, _)| *name != b"." && *name != b"..");
            inos.extend(names.map(|(_, ino)| (*ino, name)));
        }
        let addrs: Vec<BlockAddr> = inos.keys().map(|ino| ino.addr()).collect();
        for batch in addrs.chunks(BATCH_BLOCKS) {
            let images = checker.reader.many(batch).await;
            for (addr, image) in batch.iter().zip(images) {
                let Some((ino, image)) = InodeNo::new(addr.0).zip(image) else { continue };
                let Ok(dinode) = Dinode::decode(ino, &image) else { continue };
                let name = inos.get(&ino).copied().unwrap_or_default();
                if dinode.flags & flags::SYSTEM == 0 {
                    checker.tally.report(&Finding::new(Rule::SystemFlag { name }, ino.addr()).of(ino));
                }
            }
        }
    }

    /// `inum_rangeN` is obsolete, but must have the right size.
    async fn check_inum_range(&self, checker: &VolumeChecker<'_>, jid: usize) {
        let name = "inum_range";
        let Some((dinode, _)) = self.file(checker, &self.per_node, &format!("{name}{jid}"), name).await else { return };
        if dinode.size != size_of::<RawInumRange>() as u64 {
            report_shape(checker, &dinode, name);
        }
    }

    /// The counters in `statfs` or `statfs_changeN`.
    async fn read_counters(
        &self,
        checker: &VolumeChecker<'_>,
        directory: &SystemEntries,
        file: &str,
        name: &'static str,
    ) -> Option<(BlockAddr, StatfsDelta)> {
        let (dinode, image) = self.file(checker, directory, file, name).await?;
        let size = size_of::<RawStatfs>();
        if !dinode.is_stuffed() || dinode.size != size as u64 {
            report_shape(checker, &dinode, name);
            return None;
        }
        let bytes = image.get(dinode::HEADER_BYTES..dinode::HEADER_BYTES + size)?;
        Some((dinode.ino.addr(), RawStatfs::read_from_bytes(bytes).ok()?.get()))
    }

    /// The statfs file plus the nodes' pending changes must equal the counts in the bitmaps.
    async fn check_statfs(&self, checker: &VolumeChecker<'_>, counts: Option<StatfsDelta>) {
        let mut pending = StatfsDelta::default();
        for jid in 0..self.journals.len() {
            let name = "statfs_change";
            let found = self.read_counters(checker, &self.per_node, &format!("{name}{jid}"), name).await;
            let Some((addr, change)) = found else { continue };
            if change != StatfsDelta::default() {
                checker.tally.report_at(addr, Rule::StatfsPending);
            }
            pending = sum(pending, change);
        }
        let Some((addr, master)) = self.read_counters(checker, &self.master, "statfs", "statfs").await else { return };
        let Some(found) = counts else { return };
        let counted = sum(master, pending);
        if counted != found {
            checker.tally.report_at(addr, Rule::Statfs { counted, found });
        }
    }

    /// Checks the recorded usage, and that the quota file consists of whole records.
    async fn check_quota(&self, checker: &VolumeChecker<'_>) {
        let Some((dinode, _)) = self.file(checker, &self.master, "quota", "quota").await else { return };
        usage::check(checker, &dinode).await;
        if dinode.size % size_of::<RawQuota>() as u64 != 0 {
            checker.tally.report_at(dinode.ino.addr(), Rule::QuotaSize { size: dinode.size });
        }
    }

    /// `quota_changeN` is fully allocated, and its blocks have headers of their own kind.
    async fn check_quota_change(&self, checker: &VolumeChecker<'_>, jid: usize) {
        let name = "quota_change";
        let Some((dinode, _)) = self.file(checker, &self.per_node, &format!("{name}{jid}"), name).await else { return };
        if dinode.size == 0 || !dinode.size.is_multiple_of(QUOTA_CHANGE_BYTES) || dinode.size > QUOTA_CHANGE_BYTES_MAX {
            report_shape(checker, &dinode, name);
            return;
        }
        let blocks = dinode.size >> checker.reader.size().shift();
        // The check of the inode reports a corrupt pointer tree.
        let Ok(extents) = map::extents(&checker.reader, &dinode, 0, blocks).await else { return };
        if extents.iter().any(|extent| extent.addr.is_none()) {
            report_shape(checker, &dinode, name);
            return;
        }
        let addrs: Vec<BlockAddr> = extents
            .iter()
            .filter_map(|extent| Some((extent.addr?.0, extent.count)))
            .flat_map(|(addr, count)| (addr..addr.saturating_add(count)).map(BlockAddr))
            .filter(|addr| checker.reader.is_inside(*addr))
            .collect();
        let mut seen = BTreeSet::new();
        for batch in addrs.chunks(BATCH_BLOCKS) {
            let images = checker.reader.many(batch).await;
            for (addr, image) in batch.iter().zip(images) {
                check_quota_change_block(checker, dinode.ino, *addr, image, &mut seen);
            }
        }
    }
}

fn check_quota_change_block(
    checker: &VolumeChecker<'_>,
    ino: InodeNo,
    addr: BlockAddr,
    image: Option<Image>,
    seen: &mut BTreeSet<QuotaId>,
) {
    let report = |rule| checker.tally.report(&Finding::new(rule, addr).of(ino));
    let Some(image) = image else { return report(Rule::Unreadable) };
    if let Err(kind) = checker.reader.check(addr, &image, BlockKind::QUOTA_CHANGE) {
        return report(kind.into());
    }
    for slot in leftover::records(&image) {
        checker.usage.add_recorded(slot.id, slot.change);
        if !seen.insert(slot.id) {
            report(Rule::QuotaChangeTwice { id: slot.id });
        }
    }
}

/// Whether a system file is a regular file. Reports it if not.
pub(super) fn is_regular(checker: &VolumeChecker<'_>, dinode: &Dinode, name: &'static str) -> bool {
    let is_regular = dinode.kind == FileKind::Regular;
    if !is_regular {
        report_shape(checker, dinode, name);
    }
    is_regular
}

/// No entry leads to the root or the master directory, so the check of entries does not cover their bitmap state.
fn check_top_state(checker: &VolumeChecker<'_>, ino: InodeNo) {
    let rule = match checker.map.lookup(ino.addr()) {
        Some((BlockState::Dinode, _)) => return,
        Some((state, _)) => Rule::ReferencedState { state },
        None if checker.map.find(ino.addr()).is_some() => return,
        None => Rule::ReferencedOutside,
    };
    checker.tally.report(&Finding::new(rule, ino.addr()).of(ino));
}

fn report_shape(checker: &VolumeChecker<'_>, dinode: &Dinode, name: &'static str) {
    let rule = CorruptKind::SystemFileShape { name }.into();
    checker.tally.report(&Finding::new(rule, dinode.ino.addr()).of(dinode.ino));
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn sum(a: StatfsDelta, b: StatfsDelta) -> StatfsDelta {
    StatfsDelta {
        total: a.total.wrapping_add(b.total),
        free: a.free.wrapping_add(b.free),
        dinodes: a.dinodes.wrapping_add(b.dinodes),
    }
}
