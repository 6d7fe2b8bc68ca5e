//! Shared test support. This package depends on no product crate but `block`, so that every crate's tests can use it.

#![allow(clippy::unwrap_used, clippy::panic, clippy::cast_possible_truncation)] // A failure here fails a test.

pub mod disk;
mod mutants;
mod rng;
pub mod seeds;

pub use rng::{Rng, mix};
