//! Implements inodes: the pointer tree, reading and writing content, truncation, references and deallocation.

pub mod allocate;
pub mod beyond_eof;
pub mod content;
pub mod delete;
pub(crate) mod freeing;
pub mod map;
pub(crate) mod placement;
pub mod punch;
pub(crate) mod ranges;
pub mod refs;
pub(crate) mod tree;
pub mod truncate;
