//! The processes behind a mount, and the helpers of mount(8) and umount(8).
//!
//! [`server`] is the daemon: it joins the cluster, serves the mount and answers on the control socket. `guardian` holds
//! the FUSE connection while no daemon does. [`helpers`] remount and unmount, and [`system`] has the mount options and
//! the other facilities that all of them share.
//!
//! Invariant: a mount appears only when its filesystem can serve requests, and the daemon exits only when all changes
//! are on disk.

#[macro_use(mutant)]
extern crate mutant;

pub mod error;
mod guardian;
pub mod helpers;
mod previous_release;
pub mod server;
pub mod simulation;
pub mod system;

// One list serves both crates, because one simulation runs them.
#[cfg(debug_assertions)]
use fuse_mount::mutants;
