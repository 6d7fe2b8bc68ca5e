//! The invariants of the membership simulation, one per file.

pub mod answered;
pub mod end_of_lease_is_told;
pub mod fenced_after_decided;
pub mod generations_are_new;
pub mod heals;
pub mod journal_has_one_writer;
pub mod last_node_serves;
pub mod lease_ends_first;
pub mod lease_is_backed;
pub mod nobody_is_forgotten;
pub mod one_chain;
pub mod register_goes_forward;
pub mod register_has_one_writer;
pub mod resumed_before_fenced;
pub mod services_stop_first;
pub mod survivors_hear_each_other;
