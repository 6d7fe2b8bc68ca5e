//! The test files of this package as one program, which `tests/run` builds in a fraction of the time of the separate
//! ones. Each file remains a test target of its own. `tests/run` builds a file that is not listed here separately.
#![allow(missing_docs, dead_code, unused_imports, unfulfilled_lint_expectations)] // Checked in the separate targets.

#[path = "../adopted.rs"]
mod adopted;
#[path = "../area.rs"]
mod area;
#[path = "../cluster_models.rs"]
mod cluster_models;
#[path = "../cluster_sim.rs"]
mod cluster_sim;
#[path = "../decoders.rs"]
mod decoders;
#[path = "../fences.rs"]
mod fences;
#[path = "../flight_recorder.rs"]
mod flight_recorder;
#[path = "../membership_rules.rs"]
mod membership_rules;
#[path = "../reservations.rs"]
mod reservations;
#[path = "../stall_rules.rs"]
mod stall_rules;
#[path = "../steady_reads.rs"]
mod steady_reads;
