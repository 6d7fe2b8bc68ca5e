//! The one test program of this package. Each file beside this one is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// Shared by the suites.
mod models;
mod release_rules;
mod script;
mod simulation;

mod adopted;
mod area;
mod cluster_models;
mod cluster_mutants;
mod cluster_sim;
mod decoders;
mod flight_recorder;
mod incident_rules;
mod membership_rules;
mod power_rules;
mod stall_rules;
mod steady_reads;
