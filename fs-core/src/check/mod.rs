//! Checks an unmounted volume, and reports every violated rule with its block.
//!
//! ```text
//! superblock ─▶ journals ─▶ resource index ─▶ bitmaps ─▶ every inode that a bitmap lists ─▶ final passes
//!                                                          header · tree · entries · attributes      leaked blocks
//!                                                          each reference claims its block           wrong entries
//! ```
//!
//! Invariants
//! * The check only reads and repairs nothing. It does not replay journals: if one is dirty, blocks in place may be
//!   stale, and the report says so.
//! * It terminates without a panic whatever the device contains: tree levels are counted down, and no block is followed
//!   twice.
//! * Memory follows the space in use. It is four bits per block in each bucket of 4,096 blocks that is not entirely
//!   free (about 130 MiB per TiB in use with 4 KiB blocks), about 150 bytes per resource group, 16 bytes per directory,
//!   and buffers of a fixed size. There is no table of inodes: directory entries are compared with inodes by sums, and
//!   only inodes in a bucket with a wrong sum are examined individually, a limited number at a time.
//! * Time follows the metadata: each stage keeps several reads in flight, and no loop visits free blocks one by one.
//! * Each rule has one function. A violation that is known to follow from another one is not reported, and neither is
//!   anything about the blocks of an unreadable resource group.

pub mod checksums;
mod dinode;
mod directory;
mod duplicates;
mod entries;
mod journal;
mod leaks;
mod link_errors;
mod links;
mod map;
mod paths;
pub mod read;
pub mod report;
mod rgrps;
pub mod rule;
pub mod scrub;
mod superblock;
mod system;
mod threads;
mod tree;
mod usage;
mod walk;
mod xattr;

use std::pin::Pin;
use std::sync::Arc;

use block::device::BlockDevice;
use futures_util::StreamExt;
use parking_lot::Mutex;

use self::duplicates::DuplicateBlocks;
use self::links::DirectoryParent;
use self::map::BlockMap;
pub use self::paths::paths;
use self::read::{BATCH_BLOCKS, Image, Reader, kind_of};
use self::report::{CheckStage, Report, Role, StaleChecksums, Tally, Watch};
use self::rgrps::LoadedGroup;
use self::rule::{Finding, Rule};
use self::system::SystemDirectories;
use self::usage::QuotaUsageCounts;
use self::walk::InodeWalk;
use crate::error::CorruptKind;
use crate::format::dinode::Dinode;
use crate::format::log::StatfsDelta;
use crate::format::meta::BlockKind;
use crate::format::rgrp::BlockState;
use crate::format::superblock::Superblock;
use crate::types::{BlockAddr, FileKind, InodeNo};

/// Buckets of the block map whose inodes are examined concurrently, by all threads together.
const BUCKETS_AT_ONCE: usize = 16;

/// The options of a check.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The most findings of each rule that are passed to [`Watch::finding`]; further ones are only counted.
    pub findings_max: u64,
    /// Count the usage of every user and group, and compare it with the quota file.
    pub quotas: bool,
    /// The most users and groups that are counted. Each takes about 100 bytes of memory.
    pub quota_ids_max: usize,
    /// Threads that examine inodes. With more than one, the thread that polls the check blocks until they finish.
    pub threads: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { findings_max: 100, quotas: false, quota_ids_max: 1 << 20, threads: 1 }
    }
}

/// The state of one check.
struct VolumeChecker<'a> {
    reader: Reader,
    tally: Tally<'a>,
    superblock: Superblock,
    map: BlockMap,
    /// Generation that the next inode of each group gets.
    igenerations: Vec<u64>,
    directories: Mutex<Vec<DirectoryParent>>,
    duplicates: DuplicateBlocks,
    usage: QuotaUsageCounts,
    threads: usize,
}

/// Checks the volume on `device`. Nothing may write to it meanwhile, because changes in flight look like corruption.
/// Device errors are reported as findings too.
pub fn check(
    device: Arc<dyn BlockDevice>,
    options: Options,
    watch: &dyn Watch,
) -> Pin<Box<dyn Future<Output = Report> + '_>> {
    // Boxed, so that it is compiled here, and not once more in each program that calls it.
    Box::pin(examine(device, options, watch))
}

async fn examine(device: Arc<dyn BlockDevice>, options: Options, watch: &dyn Watch) -> Report {
    let tally = Tally::new(watch, options.findings_max);
    let Some(superblock) = superblock::read(&*device, &tally).await else {
        tally.incomplete();
        return tally.finish();
    };
    let mut checker = VolumeChecker::new(device, superblock, tally, options);
    checker.run().await;
    checker.finish()
}

impl<'a> VolumeChecker<'a> {
    fn new(device: Arc<dyn BlockDevice>, superblock: Superblock, tally: Tally<'a>, options: Options) -> Self {
        Self {
            reader: Reader::new(device, superblock.block_size),
            tally,
            superblock,
            map: BlockMap::default(),
            igenerations: Vec::new(),
            directories: Mutex::default(),
            duplicates: DuplicateBlocks::default(),
            usage: QuotaUsageCounts::new(options.quota_ids_max, options.quotas),
            threads: options.threads,
        }
    }

    /// Whether `ino` is a top directory: the root or the master directory, which have no parent.
    fn is_top(&self, ino: InodeNo) -> bool {
        ino == self.superblock.root || ino == self.superblock.master
    }

    async fn run(&mut self) {
        let marker = superblock::read_marker(self.reader.device(), &self.superblock, &self.tally).await;
        let system = SystemDirectories::find(self).await;
        if self.tally.is_cancelled() {
            return;
        }
        self.tally.begin(CheckStage::Journals, system.journals.len() as u64);
        let journals = journal::check(self, &system.journals).await;
        // Another implementation preserves the checksum fields without updating them, and a block that awaits replay
        // may be torn.
        self.reader.set_checksums(marker.is_some() && journals.clean && journals.stamped);
        if marker.is_none() && journals.clean && journals.stamped {
            self.reader.collect_stale_checksums();
        }

        let Some(loaded_groups) = self.read_groups(&system).await else { return self.tally.incomplete() };
        if self.tally.is_cancelled() {
            return;
        }
        if let (Some(marker), Some(first)) = (&marker, loaded_groups.first()) {
            superblock::check_gap(marker, first.map.location.addr, self.reader.size(), &self.tally);
        }
        let total = loaded_groups.iter().map(|group| group.counts).fold(StatfsDelta::default(), StatfsDelta::plus);
        let counts = loaded_groups.iter().all(|group| group.map.is_readable).then_some(total);
        for group in loaded_groups {
            self.igenerations.push(group.igeneration);
            self.map.groups.push(group.map);
        }
        self.check_inodes().await;
        if self.tally.is_cancelled() {
            return;
        }
        leaks::check(self);
        let mut directories = std::mem::take(&mut *self.directories.lock());
        directories.sort_unstable();
        link_errors::check(self, &directories).await;
        links::check_cycles(self, &directories);
        if !self.tally.is_cancelled() {
            system.check(self, counts).await;
            duplicates::check(self).await;
        }
        *self.directories.lock() = directories;
    }

    /// Reads the resource groups. Returns `None`, with a finding, if the resource index is unusable.
    async fn read_groups(&self, system: &SystemDirectories) -> Option<Vec<LoadedGroup>> {
        let found = match system.rindex() {
            Some(ino) => system::read_inode(self, ino).await,
            None => {
                // Reread the master directory to find out whether it is the cause.
                self.check_master_dinode().await;
                None
            }
        };
        let Some((rindex, _)) = found else {
            self.tally.report_at(self.superblock.master.addr(), CorruptKind::SystemFileMissing { name: "rindex" });
            return None;
        };
        system::is_regular(self, &rindex, "rindex");
        let locations = rgrps::read_index(&self.reader, &rindex, &self.tally).await?;
        Some(rgrps::read_all(&self.reader, &locations, &self.tally).await)
    }

    /// Reports the first rule that the master directory's dinode violates, if any.
    async fn check_master_dinode(&self) {
        let addr = self.superblock.master.addr();
        let Some(image) = self.reader.one(addr).await else { return self.tally.report_at(addr, Rule::Unreadable) };
        let checked = self.reader.check(addr, &image, BlockKind::DINODE);
        let decoded = || Dinode::parse(self.superblock.master, &image, self.reader.size()).map_err(kind_of);
        if let Err(kind) = checked.and_then(|()| decoded().map(drop)) {
            self.tally.report_at(addr, kind);
        }
    }

    /// Examines every inode.
    async fn check_inodes(&self) {
        let total = self.map.blocks_total();
        self.tally.begin(CheckStage::Inodes, total);
        // A group without buckets is one unit of work, which only advances the progress.
        let units = self.map.groups.iter().enumerate();
        let units = Mutex::new(
            units.flat_map(|(number, group)| (0..group.buckets().max(1)).map(move |bucket| (number, bucket))),
        );
        let examine = async || {
            let remaining =
                std::iter::from_fn(|| units.lock().next()).map(|(number, bucket)| self.check_bucket(number, bucket));
            let at_once = BUCKETS_AT_ONCE.checked_div(self.threads).unwrap_or(0).max(1);
            let mut buckets = futures_util::stream::iter(remaining).buffer_unordered(at_once);
            while let Some(blocks) = buckets.next().await {
                self.tally.step(CheckStage::Inodes, blocks, total);
            }
        };
        threads::run(self.threads, examine).await;
    }

    /// Examines the inodes that the bitmap lists in a bucket of group `number`. Returns how many blocks that covers.
    async fn check_bucket(&self, number: usize, bucket: usize) -> u64 {
        let Some(group) = self.map.groups.get(number).filter(|group| group.is_readable) else { return 0 };
        if group.buckets() == 0 {
            return u64::from(group.location.data);
        }
        let igeneration = self.igenerations.get(number).copied().unwrap_or(u64::MAX);
        let indices: Vec<u32> = group.dinodes(bucket).collect();
        for batch in indices.chunks(BATCH_BLOCKS).take_while(|_| !self.tally.is_cancelled()) {
            let addrs: Vec<BlockAddr> = batch.iter().map(|index| group.location.block_at(*index)).collect();
            for (index, image) in batch.iter().zip(self.reader.many(&addrs).await) {
                self.check_inode(group.location.block_at(*index), group.state(*index), image, igeneration).await;
            }
        }
        group.bucket_range(bucket).len() as u64
    }

    async fn check_inode(&self, addr: BlockAddr, state: BlockState, image: Option<Image>, igeneration: u64) {
        let Some(ino) = InodeNo::new(addr.0) else { return };
        self.tally.count_inode();
        self.tally.block(addr, ino, Role::Dinode);
        let report = |rule| self.tally.report(&Finding::new(rule, addr).of(ino));
        let Some(image) = image else { return report(Rule::Unreadable) };
        if let Err(kind) = self.reader.check(addr, &image, BlockKind::DINODE) {
            report(kind.into());
            if !matches!(kind, CorruptKind::BadChecksum { .. }) {
                return;
            }
        }
        let dinode = match Dinode::decode(ino, &image) {
            Ok(dinode) => dinode,
            Err(error) => return report(kind_of(error).into()),
        };
        self.usage.add_inode(&image);
        let is_linked = state == BlockState::Dinode;
        if let Some((number, index)) = self.map.find(addr).filter(|_| is_linked) {
            if let Some(group) = self.map.groups.get(number) {
                group.mark_valid_dinode(index);
            }
            links::add_inode(self, &dinode);
        }
        let mut walk = InodeWalk::new(self, &dinode, &image, false);
        if dinode::check(&walk, state, igeneration) {
            tree::check(&mut walk).await;
            if dinode.kind == FileKind::Directory {
                check_directory(&mut walk, is_linked).await;
            }
            xattr::check(&mut walk).await;
            check_block_count(&walk);
        }
    }

    fn finish(self) -> Report {
        let directories = self.directories.into_inner().len() as u64;
        let blocks_used = self.map.groups.iter().map(|group| u64::from(group.claimed_count())).sum();
        let blocks_total = self.map.blocks_total();
        let report = self.tally.finish();
        let first_group = self.map.groups.first().map(|group| group.location.addr);
        let stale = self.reader.into_stale_checksums().zip(first_group).filter(|_| report.complete);
        let stale_checksums = stale.map(|(blocks, first_group)| StaleChecksums { blocks, first_group });
        Report { directories, blocks_used, blocks_total, stale_checksums, ..report }
    }
}

async fn check_directory(walk: &mut InodeWalk<'_>, is_linked: bool) {
    if !is_linked {
        if walk.dinode.is_hashed() {
            directory::claim_unlinked_leaves(walk).await;
        }
        return;
    }
    let checker = walk.checker;
    let dinode = walk.dinode;
    let dots = directory::check(walk, &mut |entry| links::add_entry(checker, dinode, entry)).await;
    links::add_directory(checker, dinode, dots);
}

/// `di_blocks` counts the dinode and all blocks that it references.
fn check_block_count(walk: &InodeWalk<'_>) {
    let counted = walk.dinode.blocks;
    let found = walk.blocks;
    if counted != found && !walk.is_incomplete {
        walk.report(Rule::BlockCount { counted, found });
    }
}
