//! The public paths of release 0.1.0 that now belong to the `node` crate.

pub use node::admin::{adopt, offline};
pub use node::runtime::{self as share, member};
