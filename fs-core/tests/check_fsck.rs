//! Compares the checker with `fsck.gfs2 -n` on slightly corrupted volumes. If one reports a volume, the other must too,
//! except for the known differences in `common/differences.rs`.
//!
//! `LUNFS_CHECKED=5000` sets the number of variants, and `LUNFS_CHECKED_SEED=77` repeats one.

// A test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::format::block_size::BlockSize;
use parking_lot::Mutex;

use crate::common::damage::{Base, damage, make_bases};
use crate::common::differences::{is_only_ours, is_only_theirs};
use crate::common::{Maker, Rng, Step, checker, fixture, fsck, run};

/// The results of the checker (`ours`) and of `fsck.gfs2` (`theirs`) for one variant.
struct Verdict {
    context: String,
    /// The violated rules that the checker reported, each with one finding.
    ours: BTreeMap<String, String>,
    /// Exit status of `fsck.gfs2 -n`; `None` if it crashed or timed out.
    theirs: Option<i32>,
    output: String,
}

/// Loads a volume that kernel GFS2 wrote, with extended attributes and other features.
fn kernel_volume(name: &str) -> Base {
    let disk = fixture(name);
    let size = BlockSize::new(u32::from_be_bytes({
        let mut field = [0; 4];
        disk.peek(65536 + 36, &mut field);
        field
    }))
    .unwrap();
    Base::new(name.to_owned(), size, disk, BTreeMap::new())
}

/// One thread's image files of all base volumes.
struct Images {
    dir: tempfile::TempDir,
}

impl Images {
    fn new(bases: &[Base]) -> Self {
        let images = Self { dir: tempfile::tempdir().unwrap() };
        for (index, base) in bases.iter().enumerate() {
            base.disk.save(&images.path(index));
        }
        images
    }

    fn path(&self, base: usize) -> PathBuf {
        self.dir.path().join(base.to_string())
    }

    /// Corrupts a volume, runs both programs on it, and restores the image file.
    fn variant(&self, bases: &[Base], seed: u64) -> Verdict {
        let mut rng = Rng::from_state(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let index = rng.below(bases.len() as u64) as usize;
        let base = &bases[index];
        let disk = base.disk.fork();
        let (how, _) = damage(&mut rng, base, &disk);
        let context = format!("LUNFS_CHECKED_SEED={seed}: {}, {how}", base.name);
        let _step = Step::new(context.clone());

        let file = std::fs::OpenOptions::new().write(true).open(self.path(index)).unwrap();
        let changed = base.disk.differing(&disk);
        changed.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());
        let (theirs, output) = fsck(&self.path(index));
        let before = disk.differing(&base.disk);
        before.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());

        let (report, findings) = run(checker::findings(Arc::new(disk)));
        let mut ours: BTreeMap<String, String> = BTreeMap::new();
        for finding in &findings {
            ours.entry(finding.rule.name()).or_insert_with(|| checker::line(finding));
        }
        if !report.complete {
            assert!(!ours.is_empty(), "{context}: not examined to the end, and no reason");
        }
        Verdict { context, ours, theirs, output }
    }
}

impl Verdict {
    /// Describes the disagreement of the two programs; `None` if they agree or the difference is a known one.
    fn disagreement(&self) -> Option<String> {
        let rules: Vec<&str> = self.ours.keys().map(String::as_str).collect();
        match (self.theirs, self.ours.is_empty()) {
            (Some(0), false) if !is_only_ours(&rules) => {
                Some(format!("{}\n  only ours: {:?}", self.context, self.ours.values().collect::<Vec<_>>()))
            }
            (Some(status), true) if status != 0 && !is_only_theirs(&self.output) => {
                let lines: Vec<&str> = self
                    .output
                    .lines()
                    .filter(|line| !line.contains("ass") && !line.contains("Initializing"))
                    .collect();
                Some(format!("{}\n  only theirs: status {status}\n    {}", self.context, lines.join("\n    ")))
            }
            _ => None,
        }
    }
}

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

#[test]
fn the_checker_reports_what_fsck_gfs2_reports() {
    let mut bases: Vec<Base> = run(async {
        let mut bases = Vec::new();
        for bytes in [512, 1024, 2048, 4096] {
            for maker in [Maker::Lunfs, Maker::Gfs2] {
                let [clean, _] = make_bases(maker, BlockSize::new(bytes).unwrap()).await.unwrap();
                bases.push(clean);
            }
        }
        bases
    });
    bases.extend(["features-512", "features-4096"].into_iter().map(kernel_volume));
    for base in &bases {
        let errors = run(checker::errors(Arc::new(base.disk.fork())));
        assert!(errors.is_empty(), "{} before any damage: {errors:#?}", base.name);
    }
    let (first, count) = match setting("LUNFS_CHECKED_SEED") {
        Some(seed) => (seed, 1),
        None => (test_kit::seeds::first(), setting("LUNFS_CHECKED").unwrap_or(40)),
    };
    let next = AtomicU64::new(first);
    let (verdicts, failed) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, |count| count.get().min(8)) {
            scope.spawn(|| {
                let images = Images::new(&bases);
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    let variant = || images.variant(&bases, seed);
                    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(variant)) {
                        Ok(verdict) => verdicts.lock().push(verdict),
                        Err(_) => failed.lock().push(seed),
                    }
                }
            });
        }
    });
    let (verdicts, failed) = (verdicts.into_inner(), failed.into_inner());
    let count_reported = |ours: bool, theirs: bool| {
        verdicts.iter().filter(|v| v.ours.is_empty() != ours && (v.theirs != Some(0)) == theirs).count()
    };
    println!(
        "{count} variants: {} reported by both, {} by none, {} by the checker only, {} by fsck.gfs2 only; it crashed on {}",
        count_reported(true, true),
        count_reported(false, false),
        count_reported(true, false),
        count_reported(false, true),
        verdicts.iter().filter(|verdict| verdict.theirs.is_none()).count()
    );
    let mut disagreements: Vec<String> = verdicts.iter().filter_map(Verdict::disagreement).collect();
    disagreements.sort();
    for disagreement in &disagreements {
        println!("{disagreement}");
    }
    if let [verdict] = verdicts.as_slice() {
        println!("{}\n  ours: {:?}\n  theirs: {:?}\n{}", verdict.context, verdict.ours, verdict.theirs, verdict.output);
    }
    assert!(failed.is_empty(), "panics: LUNFS_CHECKED_SEED={failed:?}");
    assert!(disagreements.is_empty(), "{} disagreements", disagreements.len());
    if count >= 40 {
        let rules: std::collections::BTreeSet<&String> = verdicts.iter().flat_map(|v| v.ours.keys()).collect();
        println!("rules that were broken: {rules:?}");
        assert!(rules.len() > if count >= 400 { 30 } else { 8 }, "only {} rules were broken", rules.len());
    }
}
