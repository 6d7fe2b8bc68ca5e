//! The public paths of release 0.1.0.

pub use crate::admin::{adopt, offline};
pub use crate::runtime::{self as share, member};
