//! Keeps the public path of the demotion task. Its code is in `peers::demote`, because it calls filesystem operations.

pub use crate::peers::demote::serve;
