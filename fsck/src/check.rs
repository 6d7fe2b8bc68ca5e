//! Runs the checker and collects its findings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use block::device::BlockDevice;
use fs_core::check::report::{Progress, Report, Watch};
use fs_core::check::rule::{Finding, Rule};
use fs_core::check::{self, Options};
use fs_core::error::CorruptKind;
use fs_core::types::addr::BlockAddr;
use parking_lot::Mutex;
use pollster::block_on;

use crate::error::{Error, Result};
use crate::report::{Observer, Phase, Problem, Severity};

/// Most problems of one rule that are listed. Further ones are only counted.
const LISTED_MAX: u64 = 10_000;

/// Structures that only the checker's rules show to be corrupt. A repair pass finds the other corruption itself.
#[derive(Debug, Default)]
pub(crate) struct Suspects {
    pub(crate) directories: BTreeSet<u64>,
    pub(crate) journals: BTreeSet<u32>,
    pub(crate) unreadable: BTreeSet<BlockAddr>,
    pub(crate) directory_quotas: bool,
    pub(crate) unlisted_group: Option<u64>,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Check {
    /// Up to 10,000 problems of each rule.
    pub problems: Vec<Problem>,
    /// The number of problems of each rule.
    pub counts: BTreeMap<String, u64>,
    /// The number of errors.
    pub errors: u64,
    /// The number of notes.
    pub notes: u64,
    /// The checker's totals.
    pub report: Report,
    pub(crate) suspects: Suspects,
}

impl Check {
    /// `has_foreign_log`: a log of the kernel was replayed, which leaves the statfs file outdated.
    pub(crate) fn run(
        device: Arc<dyn BlockDevice>,
        quotas: bool,
        has_foreign_log: bool,
        observer: &dyn Observer,
    ) -> Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let collector = Collector { check: Mutex::default(), has_foreign_log, observer };
        let options = Options { findings_max: u64::MAX, quotas, threads, ..Options::default() };
        let report = block_on(check::check(device, options, &collector));
        if report.cancelled {
            return Err(Error::Cancelled);
        }
        Ok(Self { report, ..collector.check.into_inner() })
    }

    pub(crate) fn add(&mut self, problem: Problem) {
        *if problem.severity == Severity::Error { &mut self.errors } else { &mut self.notes } += 1;
        let count = self.counts.entry(problem.rule.clone()).or_default();
        *count += 1;
        if *count <= LISTED_MAX {
            self.problems.push(problem);
        }
    }

    /// Whether a repair has anything to do, including routine work such as freeing orphans.
    #[must_use]
    pub(crate) fn needs_repair(&self) -> bool {
        let too_many_ids = Rule::QuotaIds { counted: 0 }.name();
        self.counts.keys().any(|rule| *rule != too_many_ids)
    }

    /// Whether a block has two owners, so that one of them has wrong content.
    #[must_use]
    pub fn has_shared_blocks(&self) -> bool {
        self.counts.contains_key(&Rule::ReferencedTwice { other: None }.name())
    }
}

struct Collector<'a> {
    check: Mutex<Check>,
    has_foreign_log: bool,
    observer: &'a dyn Observer,
}

impl Watch for Collector<'_> {
    fn finding(&self, finding: &Finding) {
        let Finding { rule, block, inode, name } = finding.clone();
        let mut check = self.check.lock();
        let suspects = &mut check.suspects;
        match rule {
            Rule::LeafEntryCount { .. }
            | Rule::Format(
                CorruptKind::HashTableHole { .. }
                | CorruptKind::HashTableRange { .. }
                | CorruptKind::LeafDepth { .. }
                | CorruptKind::LeafChain { .. }
                | CorruptKind::DirentLeaf { .. },
            ) => suspects.directories.extend(inode.map(|ino| ino.get())),
            Rule::JournalSequence { jid, .. }
            | Rule::JournalHeader { jid, .. }
            | Rule::JournalUnformatted { jid, .. } => {
                suspects.journals.insert(jid);
            }
            Rule::Unreadable if suspects.unreadable.len() as u64 <= LISTED_MAX => {
                suspects.unreadable.insert(block);
            }
            Rule::QuotaUsage { id, .. } => suspects.directory_quotas |= id.is_directory(),
            Rule::RgrpUnlisted => suspects.unlisted_group = Some(block.0),
            _ => {}
        }
        let is_expected = self.has_foreign_log && matches!(rule, Rule::Statfs { .. });
        let severity = if is_expected { Severity::Note } else { rule.severity() };
        check.add(Problem {
            severity,
            rule: rule.name(),
            block: Some(block.0),
            inode,
            name,
            message: rule.to_string(),
        });
    }

    fn progress(&self, progress: Progress) {
        self.observer.progress(Phase::Check(progress.stage), progress.done, progress.total);
    }

    fn cancelled(&self) -> bool {
        self.observer.is_cancelled()
    }
}
