//! The released path of demotion, which is above the operations.

pub use crate::peers::demote::serve;
