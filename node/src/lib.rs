//! One node of a lunfs cluster.

#[macro_use(mutant)]
extern crate mutant;

pub mod admin;
mod compat;
pub mod engine;
pub mod error;
pub mod linux;
#[doc(hidden)]
pub mod mutants;
pub mod runtime;
pub mod status;
pub use compat::*;
