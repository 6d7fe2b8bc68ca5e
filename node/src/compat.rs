//! The public paths of release 0.1.0.

pub use crate::engine::{Node, bridge, frame, hint, io, lock_node};
