//! One node of a lunfs cluster.

// The unit tests belong to the package `node` alone.
#![cfg(not(all(test, mistakes)))]

// Only the package in tests/mutants can enable a mutant: see `mistakes.rs`.
#[cfg(mistakes)]
#[macro_use(mistake)]
extern crate test_kit;
#[cfg(not(mistakes))]
macro_rules! mistake {
    ($name:ident) => {
        false
    };
}

pub mod admin;
mod compat;
pub mod engine;
pub mod error;
pub mod linux;
#[cfg(mistakes)]
pub mod mistakes;
pub mod runtime;
pub mod status;
pub use compat::*;
