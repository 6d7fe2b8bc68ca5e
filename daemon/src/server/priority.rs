//! Raises the scheduling priority of a daemon that runs services.
//!
//! A daemon that cannot renew its lease in time loses its services, so their load must not starve it. Unlike a
//! real-time policy, a nice value leaves other processes a share while the daemon is busy with filesystem requests.

use rustix::process::{getpriority_process, setpriority_process};

/// Gives each thread about 28 times the CPU share of an ordinary one.
const NICE: i32 = -15;

/// Raises the priority of this thread. Later threads, the guardian and the supervisors inherit it; services do not.
pub(super) fn raise() {
    if let Err(error) = getpriority_process(None).and_then(|nice| setpriority_process(None, nice.min(NICE))) {
        tracing::info!(%error, "cannot raise the daemon's scheduling priority; CPU overload can restart services");
    }
}
