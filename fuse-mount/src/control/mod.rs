//! The daemon of a mount, as commands find and use it. The protocol and its client are the `control` crate.

pub use ::control::*;

pub mod client;
pub mod restart;
pub mod sync;
