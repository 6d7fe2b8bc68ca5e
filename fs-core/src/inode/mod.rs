//! Implements inodes: the pointer tree, reading and writing content, truncation, references and deallocation.

pub(crate) mod allocate;
pub(crate) mod beyond_eof;
pub(crate) mod content;
pub(crate) mod delete;
pub(crate) mod freeing;
pub mod map;
pub(crate) mod placement;
pub(crate) mod punch;
pub(crate) mod ranges;
pub(crate) mod refs;
pub(crate) mod tree;
pub(crate) mod truncate;
