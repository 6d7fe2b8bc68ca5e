//! Keeps programs and their floating addresses on exactly one node of a cluster.
//!
//! ```text
//!   admin ──▶ catalog (on the volume) ──▶ manager ──▶ scheduler      which node should own a service
//!                                           │  └────▶ locks          ownership, and the peers' status
//!                                           ▼
//!                                         runner ══ socket ══▶ supervisor process ──▶ program, addresses, check
//! ```
//!
//! Invariants
//! * A supervisor exists only while its node holds the service's lock exclusively. Placement affects availability only.
//! * A supervisor stops its service without help from the daemon or the mount: when the socket closes, or at the
//!   deadline that the daemon sent last.
//! * A node confirms its own eviction or departure only after [`Interlock`] reports that no supervisor is left.

mod address;
pub mod admin;
pub mod catalog;
mod cgroup;
mod clock;
pub mod definition;
pub mod edit;
#[cfg(test)]
mod edit_test;
pub mod event;
#[cfg(test)]
mod formats_test;
mod group;
mod health;
mod interlock;
pub mod locks;
pub mod manager;
pub mod node;
pub mod options;
mod placement;
mod protocol;
pub mod readiness;
mod runner;
mod scheduler;
#[cfg(test)]
mod scheduler_test;
pub mod status;
mod store;
pub mod supervisor;
mod unit;

pub use address::is_floating;
pub use interlock::Interlock;
pub use unit::search_path;
pub use unit::{is_stopping_with_disk, restart_harmed_units, start_late_units};
