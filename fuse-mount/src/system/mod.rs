//! Mount options and the system calls that the daemon and the mount helpers share.

pub(crate) mod anchor;
pub mod leftover;
pub mod options;
pub(crate) mod own_mount;
pub mod secret_option;
pub mod settings;
pub mod syscall;
pub mod utab;

pub use mounts::{connection, features, mountinfo, registry, spec, target};
