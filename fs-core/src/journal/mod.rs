//! The journal of one node, which makes each transaction reach the disk atomically. `log` has the rules of logging, and
//! `recover` those of replay.

mod backlog;
pub mod chain;
pub mod change;
mod checkpoint;
mod commit;
mod demotion;
mod discard;
pub(crate) mod encode;
pub(crate) mod entries;
pub mod extents;
mod flush;
mod group;
pub mod head;
pub(crate) mod in_place;
mod invariants;
pub mod log;
mod overwrite;
pub mod owner;
mod pace;
mod pending;
mod rate;
mod read_ahead;
mod receipts;
pub mod recover;
pub(crate) mod replay;
mod replayable;
mod runs;
pub(crate) mod settle;
mod summarized;
mod sync;
mod unsynced;
mod writeback;

pub use unsynced::Unsynced;

#[cfg(test)]
mod test_volume;
