//! Readers that extract what is usable from one corrupt structure. They decide nothing about other inodes, and never
//! write.

mod checksum;
pub(crate) mod content;
pub(crate) mod directory;
pub(crate) mod inode;
pub(crate) mod tree;
pub(crate) mod xattr;

/// Tells whether an inode may own a block.
pub(crate) type MayOwn<'a> = &'a dyn Fn(u64) -> bool;
