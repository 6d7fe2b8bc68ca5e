//! One node of a lunfs cluster.

/// A test build was told to make this mistake: see `mistakes.rs`. Any other build makes none.
#[cfg(mistakes)]
macro_rules! mistake {
    ($name:ident) => {
        $crate::mistakes::is_made($crate::mistakes::Mistake::$name)
    };
}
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
