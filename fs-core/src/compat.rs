//! The paths of release 0.1.0 for modules that have moved.

pub use crate::glock::demote as share;
pub use crate::types::{addr, attr};
