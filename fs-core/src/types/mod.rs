//! Value types that every layer uses. This module imports nothing from the rest of the crate.

pub mod addr;
pub mod attr;
pub mod block;
pub(crate) mod bounded;
pub mod credentials;
pub mod env;
pub mod fast;
pub(crate) mod grant_seq;
pub(crate) mod lock;
pub(crate) mod options;
pub mod quota;
pub(crate) mod read_data;

pub use self::{addr::*, attr::*};
