//! Runs random operation sequences of several users on the POSIX model and on an in-memory volume, and compares
//! results, errors and trees. The kernel enforces permissions, so those are compared on real mounts
//! (`tests/suites/posix/posix_model.rs`).
//!
//! `LUNFS_MODEL_SEQUENCES` sets the number of sequences, and `LUNFS_MODEL_SEED` the first seed. A failure prints the
//! command that repeats it, and the shortest failing sequence that was found.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss
)] // a test

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fs_core::fs::{Fs, MountOptions};
use posix_model::errno::{
    EACCES, EBADF, EEXIST, EINVAL, EISDIR, ENODATA, ENOENT, ENOTDIR, ENOTEMPTY, EOPNOTSUPP, EPERM, Errno,
};
use posix_model::flags::Flags;
use posix_model::generate::{Generator, Profile};
use posix_model::op::{Allocation, Kind, Op, Outcome, Path, Step, Target, listing};
use posix_model::shrink::shrink;
use posix_model::tree::{Surface, Tree};
use test_kit::Rng;

use crate::machine::clock::Clock;
use crate::machine::disk::{Disk, Image};
use crate::machine::run::{ROOT, Runner, outcomes_match};
use crate::machine::{checker, on_this_thread, setting, view, volume};

const STEPS: usize = 200;
/// Permissions of the directory that a sequence is run in.
const MODE: u32 = 0o777;
const BLOCK_SIZES: [u32; 4] = [512, 1024, 2048, 4096];

fn profile(block_bytes: u32) -> Profile {
    let block_bytes = u64::from(block_bytes);
    Profile {
        block_bytes,
        file_bytes_max: 100 * block_bytes,
        write_bytes_max: 40 * block_bytes,
        xattr_bytes_max: (9 * block_bytes).min(16_000),
        users: true,
        syncs: 3,
        names_max: 60,
        single_blocks: false,
        flags: Flags::ALL,
        favourites: &[],
    }
}

async fn mount(disk: &Disk) -> Arc<Fs> {
    let options = MountOptions { cache_bytes: 4 << 20, ..MountOptions::default() };
    Fs::mount(Arc::new(disk.clone()), options, Arc::new(Clock::new(20))).await.unwrap()
}

/// Counts the successful and the failed steps.
#[derive(Debug, Default, Clone)]
struct Answers {
    done: u64,
    refused: BTreeMap<Errno, u64>,
    /// The successes and failures of each operation, by its name.
    operations: BTreeMap<String, (u64, u64)>,
}

impl Answers {
    fn count(&mut self, step: &Step, found: &Outcome) {
        let name = step.op.to_string().split(' ').next().unwrap_or_default().to_owned();
        let of_name = self.operations.entry(name).or_default();
        match found {
            Ok(_) => {
                self.done += 1;
                of_name.0 += 1;
            }
            Err(errno) => {
                *self.refused.entry(*errno).or_default() += 1;
                of_name.1 += 1;
            }
        }
    }

    fn add(&mut self, other: Self) {
        self.done += other.done;
        for (errno, count) in other.refused {
            *self.refused.entry(errno).or_default() += count;
        }
        for (name, (done, refused)) in other.operations {
            let of_name = self.operations.entry(name).or_default();
            *of_name = (of_name.0 + done, of_name.1 + refused);
        }
    }
}

/// Runs a case, and returns the first difference between the volume and the model. `alter` changes each step for the
/// volume only, so that a test can provoke a difference.
async fn differs(base: &Image, case: &Case, alter: fn(Step) -> Step, answers: &mut Answers) -> Option<String> {
    let disk = Disk::plain(base.clone());
    let mut fs = mount(&disk).await;
    let root = fs.mkdir(fs.root(), b"w", MODE, ROOT).await.unwrap().ino;
    let mut runner = Runner::new(Arc::clone(&fs), root);
    let mut tree = Tree::new(Surface::Filesystem, MODE);
    for (number, step) in case.steps.iter().enumerate() {
        let expected = tree.apply(step);
        let found = match runner.run(&alter(step.clone())).await {
            Ok(found) => found,
            Err(error) => return Some(format!("step {number}, {step}: {error}")),
        };
        answers.count(step, &found);
        if !outcomes_match(&expected, &found) {
            return Some(format!("step {number}, {step}: answered {found:?} instead of {expected:?}"));
        }
        if number == case.remount_at {
            if let Some(difference) = view::read_tree(&fs, root).await.unwrap().differs(&tree) {
                return Some(format!("after step {number}: {difference}"));
            }
            fs.unmount().await.unwrap();
            fs = mount(&disk).await;
            runner = Runner::new(Arc::clone(&fs), root);
            tree = tree.closed();
        }
    }
    let view = match view::read_tree(&fs, root).await {
        Ok(view) => view,
        Err(error) => return Some(format!("the tree cannot be read: {error}")),
    };
    if let Some(difference) = view.differs(&tree) {
        return Some(format!("at the end: {difference}"));
    }
    fs.unmount().await.unwrap();
    let errors = checker::errors(Arc::new(disk)).await;
    (!errors.is_empty()).then(|| format!("the checker finds {errors:#?}"))
}

/// A sequence of steps, and the block size of its volume.
#[derive(Clone)]
struct Case {
    block_bytes: u32,
    steps: Vec<Step>,
    /// The index of the step after which the volume is remounted. It may lie beyond the last step.
    remount_at: usize,
}

impl Case {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let block_bytes = *rng.pick(&BLOCK_SIZES);
        let remount_at = rng.below(2 * STEPS as u64) as usize;
        let mut tree = Tree::new(Surface::Filesystem, MODE);
        let steps = Generator::new(profile(block_bytes), rng.fork()).steps(&mut tree, STEPS);
        Self { block_bytes, steps, remount_at }
    }

    /// The shortest sequence that was found to differ.
    fn shortened(&self, base: &Image, alter: fn(Step) -> Step) -> Self {
        let with = |steps: &[Step]| Self { steps: steps.to_vec(), ..self.clone() };
        let mut ignored = Answers::default();
        let differs = |steps: &[Step]| on_this_thread(differs(base, &with(steps), alter, &mut ignored)).is_some();
        with(&shrink(self.steps.clone(), 400, differs))
    }
}

async fn bases() -> BTreeMap<u32, Image> {
    let mut bases = BTreeMap::new();
    for size in BLOCK_SIZES {
        bases.insert(size, volume::make(size, 7, 40, None).await);
    }
    bases
}

fn check(bases: &BTreeMap<u32, Image>, seed: u64, answers: &mut Answers) -> Result<(), String> {
    let case = Case::new(seed);
    let base = &bases[&case.block_bytes];
    let Some(reason) = on_this_thread(differs(base, &case, |step| step, answers)) else { return Ok(()) };
    let short = case.shortened(base, |step| step);
    let reason_now = on_this_thread(differs(base, &short, |step| step, answers)).unwrap_or_default();
    Err(format!(
        "{reason}\nshortened to {} steps: {reason_now}\n{}repeat: LUNFS_MODEL_SEED={seed} LUNFS_MODEL_SEQUENCES=1 \
         tests/run reference_model",
        short.steps.len(),
        listing(&short.steps)
    ))
}

#[test]
fn volume_returns_the_same_results_as_the_model() {
    let first = setting("LUNFS_MODEL_SEED", test_kit::seeds::first());
    let sequences = setting("LUNFS_MODEL_SEQUENCES", 500);
    let next = AtomicU64::new(first);
    let failures = parking_lot::Mutex::new(Vec::new());
    let total = parking_lot::Mutex::new(Answers::default());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                let bases = on_this_thread(bases());
                let mut answers = Answers::default();
                while failures.lock().is_empty() {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + sequences {
                        break;
                    }
                    if let Err(failure) = check(&bases, seed, &mut answers) {
                        failures.lock().push(failure);
                    }
                }
                total.lock().add(answers);
            });
        }
    });
    let (failures, total) = (failures.into_inner(), total.into_inner());
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    println!("{total:?}");
    // Most steps succeed, and each errno that depends on the filesystem occurs.
    assert!(total.done > sequences * STEPS as u64 / 2, "{total:?}");
    if sequences >= 500 {
        for errno in [ENOENT, EEXIST, ENOTDIR, EISDIR, EINVAL, ENOTEMPTY, EPERM, EACCES, ENODATA, EOPNOTSUPP, EBADF] {
            assert!(total.refused.contains_key(&errno), "no {errno}: {total:?}");
        }
    }
}

#[test]
fn append_only_file_refuses_changes_that_would_clear_setuid_or_setgid() {
    let bases = on_this_thread(bases());
    let path = Path(vec!["log".to_owned()]);
    let by = |user, op| Step { user, op };
    let append = |user| {
        let target = Target::Named(path.clone());
        by(user, Op::Write { target, at: None, len: 10, tag: 1, sync: false })
    };
    let how = Allocation::Blocks { keep_size: true };
    let allocate = by(1, Op::Allocate { target: Target::Open(0), how, at: 0, len: 9 });
    for mode in [0o4777, 0o2777, 0o777] {
        let steps = vec![
            by(0, Op::Create { path: path.clone(), kind: Kind::File, mode: 0o666, rdev: (0, 0) }),
            by(0, Op::Chmod { path: path.clone(), mode }),
            by(1, Op::Open { path: path.clone(), slot: 0 }),
            by(0, Op::SetFlags { path: path.clone(), flags: Flags::APPEND_ONLY }),
            append(0),
            append(1),
            allocate.clone(),
            by(0, Op::Stat { path: path.clone() }),
        ];
        let case = Case { block_bytes: 4096, steps, remount_at: usize::MAX };
        let mut answers = Answers::default();
        assert_eq!(on_this_thread(differs(&bases[&4096], &case, |step| step, &mut answers)), None);
        assert_eq!(answers.refused.get(&EPERM), if mode == 0o777 { None } else { Some(&2) }, "{mode:o}");
    }
}

#[test]
fn wrong_result_is_detected_and_shrunk() {
    let bases = on_this_thread(bases());
    let longer = |step: Step| match step.op {
        Op::Truncate { target, size } => Step { op: Op::Truncate { target, size: size + 1 }, ..step },
        _ => step,
    };
    let case = Case::new(3);
    let base = &bases[&case.block_bytes];
    assert!(on_this_thread(differs(base, &case, longer, &mut Answers::default())).is_some());
    let short = case.shortened(base, longer);
    // A file, perhaps another name of it, and the truncation.
    assert!(short.steps.len() <= 6, "{}", listing(&short.steps));
}
