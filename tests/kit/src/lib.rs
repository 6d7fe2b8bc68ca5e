//! Shared test support. This package depends on no product crate but `block` and `mutant`, so that every crate's
//! tests can use it.

#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation)] // A failure here fails a test.

pub mod disk;
pub mod heap;
mod rng;
pub mod seccomp;
pub mod seeds;
pub mod witnesses;

pub use rng::{Rng, mix};
