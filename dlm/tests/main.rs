//! The single test binary of this package. Each file beside this one is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// Shared by the suites.
mod net;
mod simulation;

mod late_answers;
mod late_values;
mod lock_fuzz;
mod lock_mutants;
mod lock_simulation;
mod lock_wire;
mod range_locks;

#[global_allocator]
static ALLOCATOR: test_kit::heap::Counting = test_kit::heap::Counting;
