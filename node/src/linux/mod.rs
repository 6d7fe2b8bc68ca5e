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
pub mod progress;
pub mod reachability;
mod reverts;
mod socket;
pub mod supervisors;
mod twins;
pub mod waiting;

use std::path::{Path, PathBuf};

pub(crate) use area_location::area_of;
pub use area_location::find_area;
pub use identity::Identity;
pub use non_member::{refuse_if_used, watch_for_other_nodes};

/// The directories that can hold the runtime files of daemons: `/run/lunfs`, then that of a user without access to it.
#[must_use]
pub fn folders() -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from("/run/lunfs")];
    if let Some(own) = std::env::var_os("XDG_RUNTIME_DIR").filter(|own| Path::new(own).is_absolute()) {
        folders.push(Path::new(&own).join("lunfs"));
    }
    folders
}

/// Random bits that differ for each process.
fn random() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    high ^ low
}
