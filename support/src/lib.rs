//! Facilities that the daemon and the commands share, and that know nothing of a volume.

pub mod log;
#[doc(hidden)]
pub mod proc;
#[doc(hidden)]
pub mod shell;
pub mod spill;
#[doc(hidden)]
pub mod units;
