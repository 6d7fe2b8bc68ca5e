//! The mounts of this host as a command sees them: the mount table, the daemon behind each mount, and the faults that
//! daemons have recorded. Nothing here serves a FUSE request.

pub mod client;
pub mod connection;
pub mod dead;
pub mod error;
pub mod event_program;
pub mod faults;
pub mod fstab;
pub mod login_session;
pub mod mountinfo;
mod previous_release;
pub mod registry;
pub mod restart;
pub mod spec;
pub mod sync;
pub mod syscall;
pub mod target;
pub mod waiting;
