//! Decides which nodes join, stay or are evicted, and agrees on each epoch.

pub(super) mod join;
pub mod partition;
pub(super) mod paxos;
pub(super) mod proposal;
pub(crate) mod releases;
pub mod resume;
pub(super) mod settings;
pub mod stall;
