//! Inodes: the tree of pointers, reading and writing content, giving it up again.

pub mod allocate;
pub mod behind;
pub mod content;
pub mod delete;
pub mod map;
pub(crate) mod placement;
pub mod punch;
pub mod refs;
pub(crate) mod tree;
pub mod truncate;
