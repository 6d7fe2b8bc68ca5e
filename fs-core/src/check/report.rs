//! Reports the results of a check: findings as they arise, up to a limit for each rule, and totals at the end.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::rule::{Finding, Rule, Severity};
use crate::types::{BlockAddr, InodeNo};

/// A stage of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckStage {
    /// Journals are read. Unit: journals.
    Journals,
    /// Bitmaps are read. Unit: resource groups.
    Bitmaps,
    /// Inodes and their blocks are examined. Unit: blocks that bitmaps describe.
    Inodes,
    /// Directories are read again, to find out which entries are wrong. Unit: directories.
    Names,
}

/// The progress of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The current stage.
    pub stage: CheckStage,
    /// The completed work, in the stage's unit.
    pub done: u64,
    /// The total work of the stage.
    pub total: u64,
}

/// The use that an inode makes of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The dinode. It also holds stuffed data, stuffed directory entries or a stuffed hash table.
    Dinode,
    /// File data. This includes the content of journals and other system files.
    Data {
        /// Block number within the file.
        logical: u64,
    },
    /// An indirect block of the pointer tree.
    Indirect,
    /// A directory leaf.
    Leaf,
    /// A block of a directory's hash table.
    HashTable,
    /// The indirect block that lists extended attribute blocks.
    XattrIndirect,
    /// A block of extended attribute records.
    Xattr,
    /// A block of an extended attribute value that does not fit its record.
    XattrValue,
}

/// The observer of a check. The check calls it synchronously, so its methods should return quickly.
pub trait Watch: Sync {
    /// Called for a violated rule.
    fn finding(&self, finding: &Finding);

    /// Called when the check has made progress.
    fn progress(&self, _progress: Progress) {}

    /// Inode `owner` refers to the block at `addr`, which is on the device. The block's content may be corrupt.
    ///
    /// Called once per reference, from any thread of the check: a block with two references is reported twice. Every
    /// block that a bitmap marks as a dinode is reported as [`Role::Dinode`], before the other blocks of that inode.
    fn block(&self, _addr: BlockAddr, _owner: InodeNo, _role: Role) {}

    /// The resource index lists a resource group whose header and bitmaps are the `blocks` blocks from `addr` on.
    fn resource_group(&self, _addr: BlockAddr, _blocks: u32) {}

    /// Whether the check should stop. It is polled between blocks, so cancellation is prompt.
    fn cancelled(&self) -> bool {
        false
    }
}

/// The findings of one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    /// The highest severity among them.
    pub severity: Severity,
    /// Their total number, including those beyond the limit, which [`Watch::finding`] did not get.
    pub found: u64,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// Findings by name of the rule.
    pub rules: BTreeMap<String, Count>,
    /// Everything was examined. Otherwise corruption, which is among the findings, prevented that, or the check was
    /// cancelled.
    pub complete: bool,
    /// The check was cancelled.
    pub cancelled: bool,
    /// Inodes that were examined.
    pub inodes: u64,
    /// Directories among them.
    pub directories: u64,
    /// Blocks of files, directories and their metadata.
    pub blocks_used: u64,
    /// Blocks that bitmaps describe.
    pub blocks_total: u64,
    /// Present if the volume has lost its marker, and its checksums can be restored.
    pub stale_checksums: Option<StaleChecksums>,
}

/// What a check has found out for the restoration of the checksums.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleChecksums {
    /// The metadata blocks whose checksums do not match.
    pub blocks: Vec<BlockAddr>,
    pub(super) first_group: BlockAddr,
}

impl Report {
    fn sum(&self, severity: Severity) -> u64 {
        self.rules.values().filter(|count| count.severity == severity).map(|count| count.found).sum()
    }

    /// Findings that are errors.
    #[must_use]
    pub fn errors(&self) -> u64 {
        self.sum(Severity::Error)
    }

    /// Findings that are notes.
    #[must_use]
    pub fn notes(&self) -> u64 {
        self.sum(Severity::Note)
    }

    /// Whether the check was complete and found no error.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.complete && self.errors() == 0
    }
}

/// Counts findings and passes them on.
pub(super) struct Tally<'a> {
    watch: &'a dyn Watch,
    limit: u64,
    rules: Mutex<BTreeMap<String, Count>>,
    incomplete: AtomicBool,
    cancelled: AtomicBool,
    /// Set during a second pass, whose findings have been reported already.
    muted: AtomicBool,
    /// Inodes examined.
    inodes: AtomicU64,
    /// Units of the stage that are done.
    done: AtomicU64,
}

impl<'a> Tally<'a> {
    pub(super) fn new(watch: &'a dyn Watch, limit: u64) -> Self {
        Self {
            watch,
            limit,
            rules: Mutex::default(),
            incomplete: AtomicBool::new(false),
            cancelled: AtomicBool::new(false),
            muted: AtomicBool::new(false),
            inodes: AtomicU64::new(0),
            done: AtomicU64::new(0),
        }
    }

    /// Suppresses findings and counting, for a second pass over the inodes.
    pub(super) fn mute(&self, on: bool) {
        self.muted.store(on, Ordering::Relaxed);
    }

    /// Reports a reference to [`Watch::block`].
    pub(super) fn block(&self, addr: BlockAddr, owner: InodeNo, role: Role) {
        if !self.muted.load(Ordering::Relaxed) {
            self.watch.block(addr, owner, role);
        }
    }

    pub(super) fn resource_group(&self, addr: BlockAddr, blocks: u32) {
        self.watch.resource_group(addr, blocks);
    }

    /// An inode was examined.
    pub(super) fn count_inode(&self) {
        if !self.muted.load(Ordering::Relaxed) {
            self.inodes.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn report(&self, finding: &Finding) {
        if self.muted.load(Ordering::Relaxed) {
            return;
        }
        let found = {
            let mut rules = self.rules.lock();
            // Keep the highest severity, because that of a rule may depend on its values.
            let severity = finding.rule.severity();
            let count = rules.entry(finding.rule.name()).or_insert(Count { severity, found: 0 });
            count.severity = count.severity.max(severity);
            count.found = count.found.saturating_add(1);
            count.found
        };
        if found <= self.limit {
            self.watch.finding(finding);
        }
    }

    /// Reports a finding at `block`, which belongs to no inode.
    pub(super) fn report_at(&self, block: BlockAddr, rule: impl Into<Rule>) {
        self.report(&Finding::new(rule.into(), block));
    }

    /// Records that part of the volume could not be examined. A finding gives the reason.
    pub(super) fn incomplete(&self) {
        self.incomplete.store(true, Ordering::Relaxed);
    }

    /// Whether the check has been cancelled.
    pub(super) fn is_cancelled(&self) -> bool {
        if self.watch.cancelled() {
            self.cancelled.store(true, Ordering::Relaxed);
        }
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Starts a stage.
    pub(super) fn begin(&self, stage: CheckStage, total: u64) {
        self.done.store(0, Ordering::Relaxed);
        self.watch.progress(Progress { stage, done: 0, total });
    }

    /// Advances the progress of the stage by `units`.
    pub(super) fn step(&self, stage: CheckStage, units: u64, total: u64) {
        let done = self.done.fetch_add(units, Ordering::Relaxed).saturating_add(units);
        self.watch.progress(Progress { stage, done: done.min(total), total });
    }

    pub(super) fn finish(&self) -> Report {
        let cancelled = self.cancelled.load(Ordering::Relaxed);
        Report {
            rules: self.rules.lock().clone(),
            complete: !cancelled && !self.incomplete.load(Ordering::Relaxed),
            cancelled,
            inodes: self.inodes.load(Ordering::Relaxed),
            ..Report::default()
        }
    }
}
