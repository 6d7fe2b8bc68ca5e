//! Failures of a daemon or a device: what stays durable, and what running programs see.
//!
//! - `endings`: a mount ends by a signal, a forced unmount or a failed device.
//! - `guardian`: the kernel serves nothing stale after its daemon dies or stalls, and the volume is mounted again.
//! - `kill`: data that fsync has acknowledged survives SIGKILL of the daemon.
//! - `shared_memory`: nodes that share an SQLite database in WAL mode fail at random moments.
//! - `takeover`: a mount and its open files outlive their daemon.

mod device_faults;
mod durable_sync;
mod endings;
mod guardian;
mod kill;
mod program_failures;
mod shared_memory;
mod takeover;
