//! A script or a seed of the cluster simulation detects each mutant of `node`, and those of `fs-core` that need peers.

use lunfs_sim::{Scenario, regressions, scenario};
use test_kit::witnesses::{Detector, seed_of};

use crate::mount_mutants;

const SEEDS_MAX: u64 = 2000;
const DETECTOR: Detector = Detector { candidates, run };
/// Random runs rarely reach their scenarios.
const SCRIPTED: [&str; 4] =
    ["JournalGlockNotChecked", "FencedWithoutConfirmation", "KeepOwnMark", "StepAsideWithoutTimes"];
const LOGGED_APPEND: &str = "append after a commit";
const UNFENCED_READER: &str = "write beside an unfenced reader";

fn seeds(mutant: &str) -> Vec<String> {
    let is_suitable = |seed: &u64| match mutant {
        "LeaverNotNamed" | "LeftBeforeLockTransfer" => scenario(*seed) == Scenario::Calm,
        "ResumeKeepsWriter" | "GateIgnoresExpiry" => scenario(*seed) == Scenario::Pauses,
        "AttributesSurviveStop" => scenario(*seed) == Scenario::Partitions,
        _ => true,
    };
    (1..=SEEDS_MAX).filter(is_suitable).map(|seed| format!("seed {seed}")).collect()
}

fn candidates(mutant: &str) -> Vec<String> {
    match mutant {
        "InPlaceBesideLog" => vec![LOGGED_APPEND.to_owned()],
        "FencedWithoutConfirmation" => vec![UNFENCED_READER.to_owned()],
        "StepAsideWithoutTimes" => (0..3).map(|machine| format!("partition of machine {machine}")).collect(),
        "JournalGlockNotChecked" => (1..=200).map(|polls| format!("resume after poll {polls}")).collect(),
        _ => [mount_mutants::scripts(), seeds(mutant)].concat(),
    }
}

fn run(mutant: &str, candidate: &str) -> Option<String> {
    if candidate == UNFENCED_READER {
        regressions::write_beside_an_unfenced_reader()
    } else if candidate == LOGGED_APPEND {
        lunfs_sim::append_after_a_commit()
    } else if let Some(polls) = seed_of(candidate, "resume after poll") {
        regressions::resume_during_a_mount(polls)
    } else if let Some(machine) = seed_of(candidate, "partition of machine") {
        regressions::mtime_after_a_partition(usize::try_from(machine).ok()?)
    } else if let Some(seed) = seed_of(candidate, "seed") {
        lunfs_sim::run(seed).violation
    } else {
        mount_mutants::run(mutant, candidate)
    }
}

fn mutants() -> Vec<&'static str> {
    [fs_core::mutants::PEERS, node::mutants::ALL].concat()
}

#[test]
fn every_mutant_is_detected() {
    lunfs_sim::prepare();
    DETECTOR.check("nodes", &mutants());
}

#[test]
fn random_runs_alone_detect_the_mutants() {
    lunfs_sim::prepare();
    for mutant in mutants().into_iter().filter(|mutant| !SCRIPTED.contains(mutant)) {
        assert!(DETECTOR.find(mutant, None, &seeds(mutant)).is_some(), "{mutant}");
    }
}
