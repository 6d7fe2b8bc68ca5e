//! Released paths whose items belong to other crates.

pub use node::admin::{adopt, offline};
pub use support::log;
#[doc(hidden)]
pub use {mounts::faults, support::units};

/// See [`::control`] and [`mounts`].
pub mod control {
    pub use ::control::*;
    pub use mounts::{client, restart, sync};
}

/// See [`node::runtime::member`].
pub mod member {
    pub use node::linux::{fence, ports, reachability, under_way};
    pub use node::runtime::member::{Client, Member, Settings};
}

/// See [`node::runtime`].
pub mod share {
    pub use node::linux::{Identity, find_area, refuse_if_used};
    pub use node::runtime::Sharing;
}
