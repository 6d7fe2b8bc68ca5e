//! Value types that every layer uses. This module imports nothing from the rest of the crate.

pub mod addr;
pub mod attr;
pub mod block;
pub mod lock;
pub mod quota;

pub use self::{addr::*, attr::*};
