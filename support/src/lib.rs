//! Facilities that the daemon and the commands share, and that know nothing of a volume.

pub mod features;
pub mod latency;
pub mod log;
pub mod proc;
pub mod process;
pub mod progress;
pub mod runtime_files;
pub mod shell;
pub mod spill;
pub mod units;
