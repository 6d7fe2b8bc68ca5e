//! The parsers of sizes and durations, for mount options and for all commands.

pub mod duration;
pub mod size;
