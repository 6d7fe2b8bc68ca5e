//! Keeps reloads of systemd and df(1) from hanging on a volume that is blocked: their reads fail with ETIMEDOUT.
//!
//! Both examine every mount point; see [`Manager`]. Other programs keep waiting, also in stat(2) of a mount point: PID 1,
//! web servers and interpreters would take an error for a missing file.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use fuse::InFlightRequests;
use fuse::caller::Manager;

const POLL: Duration = Duration::from_millis(200);
/// Longer than a lock takes on a busy volume, and far below the timeout of a watchdog.
const RELOAD_WAIT_MAX: Duration = Duration::from_secs(2);
/// A monitor raises an alarm for each failure of df, so that gets more time.
const DF_WAIT_MAX: Duration = Duration::from_secs(5);

/// Starts a thread, because /proc may block. It ends with the session.
pub(super) fn limit_waits(requests: &Arc<InFlightRequests>) {
    let requests = Arc::downgrade(requests);
    if let Err(error) = std::thread::Builder::new().name("lunfs-managers".to_owned()).spawn(move || watch(&requests)) {
        tracing::error!(%error, "cannot start a thread; reloads of systemd and df will wait while the volume is blocked");
    }
}

fn watch(requests: &Weak<InFlightRequests>) {
    let mut managers = HashMap::new();
    let mut timed_out_at: Option<Instant> = None;
    loop {
        std::thread::sleep(POLL);
        let Some(requests) = requests.upgrade() else { return };
        // fstab can have many bind mounts of the volume, and their waits would add up.
        let is_blocked = timed_out_at.is_some_and(|at| at.elapsed() < RELOAD_WAIT_MAX);
        let known = std::mem::take(&mut managers);
        for (unique, request, waited) in requests.waiting_by_id(POLL / 2) {
            let manager = known.get(&unique).copied().unwrap_or_else(|| Manager::of(request.call, request.pid));
            managers.insert(unique, manager);
            let is_late = match manager {
                Some(Manager::Reload) => is_blocked || waited >= RELOAD_WAIT_MAX,
                Some(Manager::Df) => is_blocked || waited >= DF_WAIT_MAX,
                None => false,
            };
            if is_late {
                requests.time_out(unique);
                timed_out_at = Some(Instant::now());
            }
        }
    }
}
