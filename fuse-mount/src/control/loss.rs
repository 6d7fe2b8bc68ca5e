//! The changes and file locks that a mount has lost with an earlier daemon.

pub use crate::kernel::loss::{Loss, LostFile, Process};
