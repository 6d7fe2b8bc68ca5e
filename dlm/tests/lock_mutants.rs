//! The lock simulation detects each mutant.

use test_kit::witnesses::{Detector, seed_of};

use crate::simulation::{self, Run};

type Kind = (&'static str, fn(u64, bool) -> Run);

const KINDS: [Kind; 3] =
    [("seed", simulation::run), ("extended", simulation::run_extended), ("liar", simulation::run_with_faulty_member)];
const SEEDS_MAX: u64 = 4000;
/// In this run, the user requests a lock before it has noticed that the reclaim failed. Few runs reach that.
const FAILED_RECLAIM: u64 = 14_673_626_398_495_994_007;

fn candidates(mutant: &str) -> Vec<String> {
    let seeds = (mutant == "FailedReclaimIgnored").then_some(FAILED_RECLAIM).into_iter().chain(1..=SEEDS_MAX);
    seeds.flat_map(|seed| KINDS.map(|(kind, _)| format!("{kind} {seed}"))).collect()
}

fn run(_: &str, candidate: &str) -> Option<String> {
    KINDS.iter().find_map(|(kind, run)| run(seed_of(candidate, kind)?, false).violation)
}

#[test]
fn every_mutant_is_detected() {
    Detector { candidates, run }.check("locks", dlm::mutants::ALL);
}
