//! Mount options and the system calls that the daemon and the mount helpers share.

pub(crate) mod anchor;
pub(crate) mod leftover;
pub mod options;
pub(crate) mod remounted;
pub mod secret_option;
pub mod settings;
pub(crate) mod utab;
pub mod volume_settings;
