//! Implements the filesystem operations, one file per group. Each operation locks, reads, stages and commits, in that
//! order.

mod acls;
pub(crate) mod allocate;
pub(crate) mod attrs;
pub(crate) mod child;
pub(crate) mod contiguous;
pub mod copy;
pub(crate) mod create;
pub mod data;
mod deferred;
pub mod device_size;
pub(crate) mod directory_quota;
pub mod flags;
pub(crate) mod free_status;
pub mod glimpse;
pub(crate) mod grow;
pub mod handle;
pub mod journals;
pub mod label;
pub mod lookup;
mod overwrite;
pub(crate) mod readdir;
pub mod rename;
pub(crate) mod space_retry;
pub(crate) mod statahead;
pub(crate) mod trim;
pub(crate) mod unlink;
pub(crate) mod xattrs;
