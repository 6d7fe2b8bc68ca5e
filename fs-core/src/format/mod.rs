//! Defines the on-disk structures of GFS2 format 1801/1802. Each has a raw form with big-endian fields, and most have a
//! validated form that the rest of the crate works with.
//!
//! | block type | file |
//! | --- | --- |
//! | 1 superblock | [`superblock`] |
//! | 2 resource group header, 3 bitmap continuation | [`rgrp`] |
//! | 4 dinode | [`dinode`] |
//! | 5 indirect, 7 journaled data (directory hash tables) | [`indirect`] |
//! | 6 directory leaf, and the entries in it | [`dirent`] |
//! | 8 log header, 9 log descriptor, 12 log continuation | [`log`], `summary` |
//! | 10 extended attributes, 11 their values | [`xattr`] |
//! | 14 quota changes, and the small system files | [`system_files`] |
//! | lunfs's own records before the superblock | [`marker`], [`repair_state`] |
//!
//! Numbers follow `linux/gfs2_ondisk.h`, names follow its fields without their prefix.

pub mod block_size;
pub mod dinode;
pub mod directory_quota;
pub mod dirent;
pub mod geometry;
pub mod indirect;
pub mod log;
pub mod marker;
pub mod meta;
pub(crate) mod orphan_groups;
pub(crate) mod receipt;
pub mod repair_state;
pub mod rgrp;
pub(crate) mod summary;
pub mod superblock;
pub mod system_files;
pub mod xattr;

pub(crate) use zerocopy::big_endian::{I64, U16};
pub use zerocopy::big_endian::{U32, U64};
