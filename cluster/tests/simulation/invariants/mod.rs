//! The invariants of the membership simulation, one per file.

pub mod departures_are_accounted_for;
pub mod fenced_after_decided;
pub mod heals;
pub mod incarnations_are_unique;
pub mod journal_has_one_writer;
pub mod last_node_serves;
pub mod lease_ends_first;
pub mod lease_expiry_is_reported;
pub mod lease_is_backed;
pub mod leave_completes;
pub mod one_epoch_chain;
pub mod register_has_one_writer;
pub mod register_is_monotonic;
pub mod resumed_before_fenced;
pub mod services_stop_first;
pub mod survivors_are_connected;
