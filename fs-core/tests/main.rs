//! The one test program of this package. Each file beside this one is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// Shared by the suites.
mod common;
mod machine;

mod check_fsck;
mod check_memory;
mod check_rules;
mod crash;
mod crash_mutants;
mod damaged;
mod device_errors;
mod journal_fixtures;
mod one_node;
mod operations;
mod reference_model;
mod scrub_rules;

#[global_allocator]
static ALLOCATOR: test_kit::heap::Counting = test_kit::heap::Counting;
