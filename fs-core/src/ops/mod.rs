//! Implements the filesystem operations, one file per group. Each operation locks, reads, stages and commits, in that
//! order.

mod acls;
pub mod allocate;
pub mod attrs;
pub mod child;
pub mod contiguous;
pub mod copy;
pub mod create;
pub mod data;
mod deferred;
pub mod device_size;
pub(crate) mod directory_quota;
pub mod flags;
pub(crate) mod free_status;
pub mod glimpse;
pub mod grow;
pub mod handle;
pub mod journals;
pub mod label;
pub mod lookup;
mod overwrite;
pub mod readdir;
pub mod rename;
pub mod space_retry;
pub mod statahead;
pub mod trim;
pub mod unlink;
pub mod xattrs;
