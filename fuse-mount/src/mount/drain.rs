//! Moves a node's services away before its volume is unmounted, because they usually keep it busy.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use node::linux::supervisors;

use crate::control::client::Daemon;
use crate::control::{ExtendedCommand, ServiceRequest};
use crate::daemon::services::DRAIN_TIMEOUT;
use crate::system::registry::Record;

/// How long a forced or lazy unmount waits for a daemon that may hang.
const URGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Stops the services of the mount at `point`, and returns whether to call [`resume`] if the unmount fails. Unmounting
/// a bind mount does not affect services.
pub(super) fn drain(daemon: &Record, point: &Path, is_urgent: bool) -> bool {
    let has_services = daemon.mounted_on == point && supervisors::may_exist(daemon.pid);
    if has_services {
        // A service that has not stopped makes the unmount fail or the daemon wait, and both say so.
        call(point, ServiceRequest::Drain, if is_urgent { URGENT_TIMEOUT } else { DRAIN_TIMEOUT });
    }
    has_services
}

/// Lets the node run services again.
pub(super) fn resume(point: &Path) {
    call(point, ServiceRequest::Resume, URGENT_TIMEOUT);
}

fn call(point: &Path, request: ServiceRequest, timeout: Duration) {
    let Ok(daemon) = Daemon::of(point) else { return };
    let (sender, reply) = mpsc::channel();
    std::thread::spawn(move || sender.send(daemon.call_extended(ExtendedCommand::Service { request })).ok());
    reply.recv_timeout(timeout).ok();
}
