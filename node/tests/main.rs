//! The one test program of this package. Each file beside this one is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

mod fences;
mod member;
mod reservation_mutants;
mod reservation_replies;
mod reservations;
mod scsi;
