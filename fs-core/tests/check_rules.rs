//! Tests each rule of the checker: a volume with a single corruption yields exactly the matching finding and those that
//! follow from it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

mod directories;
mod files;
mod lab;
mod owners;
mod structure;
mod system;
mod xattrs;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::check::report::{Progress, Watch};
use fs_core::check::rule::{Finding, Rule, Severity};
use fs_core::check::{Options, check};
use lab::Lab;
use test_kit::disk::ScratchedDisk;

use crate::common;
use crate::common::differences::is_only_ours;
use crate::common::{ForkDisk, checker, fsck_objects, run};

/// The rules that a corruption violates, and the function that applies the corruption.
type Case = (&'static [&'static str], fn(&Lab, &ForkDisk));

fn cases() -> Vec<Case> {
    [structure::CASES, files::CASES, directories::CASES, xattrs::CASES, system::CASES].concat()
}

/// The names of all rules that the checker's source declares, spelled as in the report.
fn declared() -> BTreeSet<String> {
    let source = include_str!("../src/check/rule.rs");
    let (_, rules) = source.split_once("pub enum Rule {").unwrap();
    let (rules, _) = rules.split_once("\n}\n").unwrap();
    let variants = rules.lines().filter_map(|line| {
        let line = line.strip_prefix("    ")?;
        line.starts_with(|c: char| c.is_ascii_uppercase()).then(|| line.split([' ', ',', '(']).next().unwrap())
    });
    let words = |variant: &str| {
        let mut name = String::new();
        for c in variant.chars() {
            if c.is_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(c.to_ascii_lowercase());
        }
        name
    };
    variants.map(words).collect()
}

#[test]
fn each_corruption_yields_exactly_its_findings() {
    let lab = run(Lab::new());
    let (report, findings) = run(checker::findings(Arc::new(lab.disk.fork())));
    assert!(report.is_clean() && findings.is_empty(), "before: {findings:?}");
    assert!(report.inodes > 100 && report.directories >= 7 && report.blocks_used > 8000, "{report:?}");
    let mut missing = declared();
    let mut wrong = Vec::new();
    for (number, (rules, corrupt)) in cases().into_iter().enumerate() {
        let disk = lab.disk.fork();
        corrupt(&lab, &disk);
        let (report, findings) = run(checker::findings(Arc::new(disk)));
        let found: BTreeSet<&str> = report.rules.keys().map(String::as_str).collect();
        if found != rules.iter().copied().collect() {
            let lines: Vec<String> = findings.iter().map(checker::line).collect();
            wrong.push(format!("{number}: wanted {rules:?}, found {lines:#?}"));
        }
        missing.retain(|rule| !rules.contains(&rule.as_str()));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // `unreadable` has a test of its own. `format` only wraps the rules of single structures, which have their own
    // names.
    missing.remove("unreadable");
    missing.remove("format");
    // The quota rules are checked only on request, and have a test of their own too.
    missing.remove("quota-usage");
    missing.remove("quota-ids");
    assert!(missing.is_empty(), "no test for {missing:?}");
}

#[test]
fn quota_usage_is_checked_on_request() {
    let lab = run(Lab::new());
    let quotas = |ids_max| {
        let options = Options { quotas: true, quota_ids_max: ids_max, ..Options::default() };
        run(checker::findings_with(Arc::new(lab.disk.fork()), options)).1
    };
    // The volume was filled without quotas, so the quota file accounts only for the root directory.
    let found = quotas(1 << 20);
    assert!(!found.is_empty());
    for finding in found {
        let Rule::QuotaUsage { counted: 1, found: 100.., id } = finding.rule else { panic!("{finding:?}") };
        assert!(id.id == 0 && finding.block.0 == lab.system["quota"], "{finding:?}");
        assert!((finding.rule.name(), finding.rule.severity()) == ("quota-usage".to_owned(), Severity::Note));
    }
    let found = quotas(1);
    let [finding] = found.as_slice() else { panic!("{found:?}") };
    assert!(matches!(finding.rule, Rule::QuotaIds { counted: 1 }) && finding.rule.name() == "quota-ids");
}

#[test]
fn unreadable_block_is_a_finding_and_the_check_continues() {
    let lab = run(Lab::new());
    // The bad sector is in a directory leaf, which the checker reads in one request with many other blocks.
    let bad_offset = lab.leaf << lab.size.shift();
    let (report, findings) =
        run(checker::findings(Arc::new(ScratchedDisk::new(lab.disk.write_protected(), [bad_offset]))));
    let unreadable: Vec<_> = findings.iter().filter(|finding| finding.rule.name() == "unreadable").collect();
    assert!(matches!(unreadable.as_slice(), [finding] if finding.block.0 == lab.leaf), "{findings:?}");
    // The only other consequence is that the inodes named in that leaf have no entry.
    let rules: Vec<&str> = report.rules.keys().map(String::as_str).collect();
    assert_eq!(rules, ["unnamed", "unreadable"]);
}

#[test]
fn fsck_gfs2_objects_to_each_case_except_known_differences() {
    let lab = run(Lab::new());
    let wrong = parking_lot::Mutex::new(Vec::new());
    let (cases, next) = (cases(), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, |count| count.get().min(8)) {
            scope.spawn(|| {
                while let Some((rules, corrupt)) = cases.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let disk = lab.disk.fork();
                    corrupt(&lab, &disk);
                    match fsck_objects(&disk) {
                        None if !is_only_ours(rules) => wrong.lock().push(format!("only ours: {rules:?}")),
                        Some(text) if rules.is_empty() => wrong.lock().push(format!("only theirs: {text}")),
                        _ => {}
                    }
                }
            });
        }
    });
    let wrong = wrong.into_inner();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn an_orphan_is_a_note_though_fsck_gfs2_objects() {
    let lab = run(Lab::new());
    let (_, corrupt) = files::CASES.iter().find(|(rules, _)| *rules == ["orphan"]).unwrap();
    let disk = lab.disk.fork();
    corrupt(&lab, &disk);
    assert!(fsck_objects(&disk).is_some_and(|text| text.contains("free blocks") || text.contains("bitmap")));
    let (report, _) = run(checker::findings(Arc::new(disk)));
    assert!(report.is_clean() && report.notes() == 1);
}

#[test]
fn a_journal_that_ends_in_a_hole_is_refused_by_mounts_as_well() {
    run(async {
        let lab = Lab::new().await;
        let disk = lab.disk.fork();
        lab.put(&disk, lab.system["journal0"], 56, 8, 9 << 20);
        let mounted = common::mount(Arc::new(disk), 1 << 20, false).await;
        assert!(mounted.is_err_and(|error| error.to_string().contains("an invalid size or a hole")));
    });
}

/// Counts findings and cancellation polls, and cancels the check after `cancel_after` polls.
struct Counter {
    findings: AtomicU64,
    polls: AtomicU64,
    cancel_after: u64,
    progress: parking_lot::Mutex<Vec<Progress>>,
}

impl Counter {
    fn new(cancel_after: u64) -> Self {
        Self { findings: 0.into(), polls: 0.into(), cancel_after, progress: parking_lot::Mutex::default() }
    }
}

impl Watch for Counter {
    fn finding(&self, _: &Finding) {
        self.findings.fetch_add(1, Ordering::Relaxed);
    }
    fn progress(&self, progress: Progress) {
        self.progress.lock().push(progress);
    }
    fn cancelled(&self) -> bool {
        self.polls.fetch_add(1, Ordering::Relaxed) >= self.cancel_after
    }
}

#[test]
fn findings_beyond_the_limit_are_counted_but_not_reported() {
    let lab = run(Lab::new());
    let disk = lab.disk.fork();
    for file in &lab.files[..30] {
        lab.put(&disk, *file, 52, 4, 7);
    }
    let counter = Counter::new(u64::MAX);
    let report = run(check(Arc::new(disk), Options { findings_max: 5, ..Options::default() }, &counter));
    assert_eq!(counter.findings.into_inner(), 5);
    assert_eq!((report.errors(), report.rules["link-count"].found), (30, 30));
    let progress = counter.progress.into_inner();
    assert!(progress.iter().all(|progress| progress.done <= progress.total));
    assert!(progress.len() > 6);
}

#[test]
fn a_check_can_be_cancelled_anywhere() {
    let lab = run(Lab::new());
    let counter = Counter::new(u64::MAX);
    let report = run(check(Arc::new(lab.disk.fork()), Options::default(), &counter));
    assert!(report.is_clean());
    let polls = counter.polls.into_inner();
    assert!(polls > 20, "only {polls} places");
    for cancel_after in 0..polls {
        let counter = Counter::new(cancel_after);
        let report = run(check(Arc::new(lab.disk.fork()), Options::default(), &counter));
        assert!(report.cancelled && !report.is_clean());
        assert_eq!(report.rules, [].into(), "a check that was cut off after {cancel_after} looks finds damage");
    }
}
