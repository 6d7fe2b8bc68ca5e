//! Mount options and the system calls that the daemon and the mount helpers share.

pub(crate) mod anchor;
pub(crate) mod leftover;
pub mod options;
pub mod secret_option;
pub(crate) mod settings;
pub(crate) mod utab;
