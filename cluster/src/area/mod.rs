//! The cluster area: the part of the shared disk through which the nodes of a volume find each other and agree on
//! membership.
//!
//! `docs/internals/format.md` describes the bytes. Each kind of record has its own file. [`seal`] defines the prefix
//! that all records share, and [`Layout`] their offsets.

pub mod copy;
pub mod descriptor;
pub(crate) mod device;
pub mod faults;
pub mod header;
mod header_version;
pub mod heartbeat;
pub mod join_request;
pub mod keys;
pub mod layout;
pub mod lineage;
pub mod pointer;
pub mod policy;
pub(crate) mod reboot;
pub mod register;
pub mod release;
pub mod ring;
pub mod roster;
pub mod seal;
pub mod survey;
pub(crate) mod tolerance;

pub use device::{Area, AreaError};
pub use layout::{Extent, Layout};
pub use seal::{Flaw, Seal};

/// A new key or salt.
#[must_use]
pub fn random_key() -> [u8; 32] {
    let mut key = [0; 32];
    #[allow(clippy::expect_used, reason = "getrandom(2) does not fail on a supported kernel")]
    getrandom::fill(&mut key).expect("the kernel provides no random numbers");
    key
}
