//! The one test program of this package. Each other file in this folder is a suite.

// A failed check panics, and a cast that wraps fails its own test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)]
#![allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap, clippy::cast_sign_loss)]

mod handlers;
