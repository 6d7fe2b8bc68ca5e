//! Implements the *guardian*: a second process for each cluster member's mount, which acts when the daemon has died or
//! hangs.
//!
//! The kernel keeps serving its caches without a daemon. The guardian therefore holds the FUSE connection and the
//! ledger, but never accesses the disk itself. It invalidates the caches and has [lost changes](loss_record) recorded
//! before another node may change the files, and holds the connection until a new daemon has taken it over. [`machine`]
//! decides, and [`driver`] makes the system calls.

pub(crate) mod claim;
pub(crate) mod driver;
pub(crate) mod link;
pub(crate) mod loss_record;
pub(crate) mod machine;
pub(crate) mod successor;
mod unmount;
