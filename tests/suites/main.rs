//! The one test program of this package. Each folder is a subject, and each module of a subject is a suite.

// A failed check panics, and a wrapped value fails the test that made it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

// For `repair`.
#[path = "../../fs-core/tests/common/mod.rs"]
mod common;

mod administration;
mod availability;
mod caching;
mod capacity;
mod failures;
mod membership;
mod on_disk;
mod posix;
mod project;
mod releases;
mod workloads;
