//! The crash machine finds each deliberate mistake, and finds nothing where none is made. Journals are short here, so that
//! their logs come around, and are full, all the time.
//!
//! `LUNFS_MISTAKE` names one mistake to be tried alone, `LUNFS_MISTAKE_IMAGES` how many images each may take,
//! `LUNFS_SHORT_IMAGES` how many are tried without any, `LUNFS_CRASH_SEED` is the first workload.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss
)] // a test

extern crate fs_core as mkfs_core;
extern crate fs_core_with_mistakes as fs_core;

#[path = "../../../../fs-core/tests/machine/mod.rs"]
mod machine;

use std::io::Write;

use fs_core::mistakes::{self, Mistake};
use parking_lot::Mutex;
use posix_model::flags::Flags;
use posix_model::generate::Favourite;
use posix_model::op::{Allocation, Kind, Op, Path, Target};

use machine::judge::Judges;
use machine::plan::{Focus, Limits};
use machine::search::{Search, explain, search};
use machine::setting;

/// One test at a time: each uses all processors, and one of them silences panics.
static TURN: Mutex<()> = Mutex::new(());

const JUDGES: Judges = Judges { fsck_permille: 0 };

/// Uses the first part of each journal only.
fn shorten_journals(blocks: Option<u32>) {
    mistakes::shorten_journals(blocks);
}

fn plan(images: u64, each: u64) -> Search {
    Search {
        limits: Limits { foreign: false, short_journals: true, steps: 250, focus: None },
        judges: JUDGES,
        seed: setting("LUNFS_CRASH_SEED", 1),
        images,
        each,
        threads: setting("LUNFS_CRASH_THREADS", std::thread::available_parallelism().map_or(1, usize::from) as u64)
            as usize,
        prepare: |_| (),
        argument: 0,
    }
}

fn path(name: &str) -> Path {
    Path(vec![name.to_owned()])
}

fn create(name: &str) -> Op {
    Op::Create { path: path(name), kind: Kind::File, mode: 0o644, rdev: (0, 0) }
}

fn write(name: &str, len: u64, tag: u64) -> Op {
    Op::Write { target: Target::Named(path(name)), at: Some(0), len: len as usize, tag, sync: false }
}

fn fsync(name: &str) -> Op {
    Op::Fsync { target: Target::Named(path(name)) }
}

/// Frees blocks that are in the log, and allocates blocks for ordered data next.
fn punch_journaled_data(block_bytes: u64) -> Vec<Op> {
    let len = 4 * block_bytes;
    vec![
        create("ordered"),
        create("journaled"),
        Op::SetFlags { path: path("journaled"), flags: Flags::JOURNALED },
        write("journaled", len, 1),
        fsync("journaled"),
        Op::Allocate { target: Target::Named(path("journaled")), how: Allocation::Hole, at: 0, len },
        fsync("journaled"),
        write("ordered", len, 2),
        fsync("ordered"),
    ]
}

/// Overwrites a file and syncs it after another file's fsync has committed its dinode, so that only its data is left.
fn fsync_without_commit(block_bytes: u64) -> Vec<Op> {
    let round = |tag| [write("data", 2 * block_bytes, tag), write("other", 1, tag), fsync("other"), fsync("data")];
    [create("data"), create("other")].into_iter().chain((1..8).flat_map(round)).collect()
}

/// What workloads do often that are to meet a mistake which matters rarely.
fn focus(mistake: Mistake) -> Option<Focus> {
    use Favourite::SetFlags;
    let usual =
        Focus { favourites: &[], flags: Flags::ALL, chores_permille: 0, returns: false, opening: |_| Vec::new() };
    match mistake {
        Mistake::PunchNotRevoked => Some(Focus { opening: punch_journaled_data, ..usual }),
        Mistake::DataNotFlushed => Some(Focus { opening: fsync_without_commit, ..usual }),
        Mistake::JournaledTooEarly | Mistake::UnjournaledTooEarly => {
            Some(Focus { favourites: &[SetFlags], flags: Flags::JOURNALED, ..usual })
        }
        Mistake::ZeroesInMemory => Some(Focus { returns: true, ..usual }),
        Mistake::TrimWithinReach => Some(Focus { chores_permille: 300, ..usual }),
        _ => None,
    }
}

fn plan_for(mistake: Mistake, images: u64) -> Search {
    let mut plan = plan(images, 20);
    plan.limits.focus = focus(mistake);
    // A workload with two mounts needs a whole journal.
    plan.limits.short_journals = !plan.limits.focus.is_some_and(|focus| focus.returns);
    plan
}

/// Makes the mistake with this number on the thread that calls.
fn make(number: usize) {
    mistakes::make(Some(Mistake::ALL[number]));
}

#[test]
fn no_mistake_is_found_where_none_is_made() {
    let _turn = TURN.lock();
    let each = setting("LUNFS_CRASH_EACH", 200);
    let images = setting("LUNFS_SHORT_IMAGES", 6000);
    let (tally, failure) = search(plan(images, each));
    if let Some(failure) = failure {
        let seed = failure.plan.seed;
        panic!(
            "{}\nrepeat: LUNFS_CRASH_SEED={seed} LUNFS_SHORT_IMAGES={each} LUNFS_CRASH_EACH={each} cargo test --workspace \
             --test mistakes no_mistake",
            explain(&failure, JUDGES)
        );
    }
    println!("{tally:?}");
}

#[test]
fn focused_workloads_pass_without_their_mutant() {
    let _turn = TURN.lock();
    for mistake in Mistake::ALL.iter().filter(|mistake| focus(**mistake).is_some()) {
        if let (_, Some(failure)) = search(plan_for(*mistake, 700)) {
            panic!("the workload for {mistake:?}: {}", explain(&failure, JUDGES));
        }
    }
}

#[test]
fn every_mistake_is_found() {
    let _turn = TURN.lock();
    let images = setting("LUNFS_MISTAKE_IMAGES", 16_000);
    let only = std::env::var("LUNFS_MISTAKE").ok();
    let hook = std::panic::take_hook();
    // Mistakes trip assertions on their way.
    std::panic::set_hook(Box::new(|_| ()));
    let (mut tried, mut missed) = (0, Vec::new());
    for (number, mistake) in Mistake::ALL.iter().enumerate().filter(|(_, mistake)| !mistake.needs_peers()) {
        let name = format!("{mistake:?}");
        if only.as_ref().is_some_and(|only| *only != name) {
            continue;
        }
        let (tally, failure) = search(Search { prepare: make, argument: number, ..plan_for(*mistake, images) });
        let line = match &failure {
            Some(failure) => {
                let reason: String = failure.reason.lines().next().unwrap_or_default().chars().take(110).collect();
                format!("{name:22} found after {:>5} images: {reason}", tally.images)
            }
            None => format!("{name:22} NOT FOUND in {} images", tally.images),
        };
        // Also where a test that passes says nothing.
        writeln!(std::io::stderr(), "{line}").unwrap();
        tried += 1;
        if failure.is_none() {
            missed.push(name);
        }
    }
    std::panic::set_hook(hook);
    assert!(tried > 0, "there is no such mistake");
    assert!(missed.is_empty(), "not found: {missed:?}");
}
