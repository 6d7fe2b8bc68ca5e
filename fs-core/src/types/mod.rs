//! Value types that every layer uses. This module imports nothing from the rest of the crate.

pub mod addr;
pub mod attr;
pub mod block;
pub mod fast;
pub mod lock;
pub(crate) mod options;
pub mod quota;
pub(crate) mod read_data;

pub use self::{addr::*, attr::*};
