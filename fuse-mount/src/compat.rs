//! The public paths of release 0.1.0 that now belong to the `node` crate.

pub use node::admin::{adopt, offline};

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
