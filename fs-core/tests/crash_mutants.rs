//! Tests that the power cut simulation detects each single-node mutant. Journals are short here, so that the log wraps
//! and fills often.
//!
//! `LUNFS_SHORT_IMAGES` is the number of images without a mutant, and `LUNFS_CRASH_SEED` the seed of their first
//! workload.

use fs_core::mutants::POWER_CUTS;
use posix_model::flags::Flags;
use posix_model::generate::Favourite;
use posix_model::op::{Allocation, Kind, Op, Path, Target};
use test_kit::seeds::{self, setting};
use test_kit::witnesses::{Detector, seed_of};

use crate::machine::oracle::Oracles;
use crate::machine::plan::{Focus, Limits, Plan};
use crate::machine::search::{Search, Tally, explain, search, try_plan};

const ORACLES: Oracles = Oracles { fsck_permille: 0 };
const SEEDS_MAX: u64 = 800;
/// The number of power cuts in the workload of a witness, the seed that detects a mutant.
const CUTS: u64 = 20;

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

/// Biases the workloads for a mutant that random workloads rarely expose.
fn focus(mutant: &str) -> Option<Focus> {
    use Favourite::SetFlags;
    let usual =
        Focus { favourites: &[], flags: Flags::ALL, admin_permille: 0, extends_eof: false, opening: |_| Vec::new() };
    match mutant {
        "PunchNotRevoked" => Some(Focus { opening: punch_journaled_data, ..usual }),
        "DataNotFlushed" => Some(Focus { opening: fsync_without_commit, ..usual }),
        "JournaledTooEarly" | "UnjournaledTooEarly" => {
            Some(Focus { favourites: &[SetFlags], flags: Flags::JOURNALED, ..usual })
        }
        "ZeroesInMemory" => Some(Focus { extends_eof: true, ..usual }),
        "TrimLeavesAllocatable" => Some(Focus { admin_permille: 300, ..usual }),
        _ => None,
    }
}

fn limits(focus: Option<Focus>) -> Limits {
    // A workload with two mounts needs a whole journal.
    Limits { foreign: false, short_journals: !focus.is_some_and(|focus| focus.extends_eof), steps: 250, focus }
}

fn assert_no_failure(focus: Option<Focus>, images: u64, each: u64) {
    let seed = setting("LUNFS_CRASH_SEED", seeds::first());
    if let (_, Some(failure)) = search(Search { limits: limits(focus), oracles: ORACLES, seed, images, each }) {
        let seed = failure.plan.seed;
        panic!("{}\nrepeat: LUNFS_CRASH_SEED={seed} tests/run crash_mutants", explain(&failure, ORACLES));
    }
}

#[test]
fn short_journals_lose_nothing() {
    assert_no_failure(None, setting("LUNFS_SHORT_IMAGES", 400), 50);
}

#[test]
fn focused_workloads_pass_without_their_mutant() {
    for focus in POWER_CUTS.iter().filter_map(|mutant| focus(mutant)) {
        assert_no_failure(Some(focus), setting("LUNFS_SHORT_IMAGES", 400) / 10, CUTS);
    }
}

fn run(mutant: &str, candidate: &str) -> Option<String> {
    let plan = Plan::new(seed_of(candidate, "seed")?, limits(focus(mutant)));
    try_plan(&plan, ORACLES, &Vec::from_iter(0..CUTS), &mut Tally::default()).err().map(|failure| failure.reason)
}

const DETECTOR: Detector =
    Detector { candidates: |_| (1..=SEEDS_MAX).map(|seed| format!("seed {seed}")).collect(), run };

#[test]
fn every_mutant_is_detected() {
    DETECTOR.check("crash", POWER_CUTS);
}

#[test]
fn mutants_violate_the_invariants_of_the_journal() {
    DETECTOR.assert_violates("LogOverwritten", "overwrites the tail");
    DETECTOR.assert_violates("TailTooFar", "not checkpointed");
    DETECTOR.assert_violates("CleanTooEarly", "clean log header");
}
