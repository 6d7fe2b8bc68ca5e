//! Runs a node on a Linux host: provides its clock, sockets and fencing methods, and the steps of joining that depend
//! on the host.

mod address_space;
mod addresses;
pub(crate) mod area_location;
pub mod boot;
pub mod clock;
mod clones;
pub mod copies;
pub mod disk_gone;
pub mod fence;
#[cfg(test)]
mod glimpse_test;
mod identity;
pub mod in_flight;
mod joining;
pub mod layers;
mod member;
mod non_member;
pub mod pause_notes;
mod pauses;
pub mod ports;
pub mod reachability;
mod reverts;
mod socket;
pub mod supervisors;
mod twins;
pub mod waiting;

pub(crate) use area_location::area_of;
pub use area_location::find_area;
pub use identity::Identity;
pub use non_member::{refuse_if_used, watch_for_other_nodes};

/// Random bits that differ for each process.
fn random() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}
