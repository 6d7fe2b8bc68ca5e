//! The invariants of the simulation, one per file. Each checks plain data, so that it can be tested without a run.

pub mod answers;
pub mod exclusion;
pub mod glimpses;
pub mod leaks;
pub mod ranges;
pub mod replay;
pub mod values;
