//! Checks that a rule of the SCSI model detects each mutant of reservations.

use node::mutants::RESERVATIONS;
use test_kit::witnesses::Detector;

use crate::scsi::rules::ALL;

fn candidates(_mutant: &str) -> Vec<String> {
    ALL.map(|(name, _)| name.to_owned()).into()
}

/// A broken rule panics.
fn run(_mutant: &str, candidate: &str) -> Option<String> {
    ALL.iter().find(|(name, _)| *name == candidate)?.1();
    None
}

#[test]
fn every_mutant_is_detected() {
    Detector { candidates, run }.check("reservations", RESERVATIONS);
}
