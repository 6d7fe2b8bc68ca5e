//! Implements the helpers that mount(8) and umount(8) call.

mod drain;
pub mod error;
pub mod remount;
pub mod umount;
