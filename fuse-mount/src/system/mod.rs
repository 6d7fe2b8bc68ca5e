//! Mount options, the mount table and the system calls that the daemon and the mount helpers share.

pub(crate) mod anchor;
pub mod connection;
pub mod features;
pub mod leftover;
pub mod mountinfo;
pub mod options;
pub(crate) mod own_mount;
pub mod registry;
pub mod secret_option;
pub mod settings;
pub mod spec;
pub mod syscall;
pub mod target;
pub mod utab;
