//! Moves a node's services away before its volume is unmounted, because they usually keep it busy.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use control::{Command, ServiceRequest};
use mounts::client::{ControlError, Daemon};
use mounts::registry::Record;
use node::linux::supervisors;

/// How long a forced or lazy unmount waits for a daemon that may hang.
const URGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Any other unmount waits for as long as the daemon replies within this time. The daemon limits the drain itself.
const REPLY_TIMEOUT: Duration = Duration::from_secs(35);

/// Stops the services of the mount at `point`, and returns whether to call [`resume`] if the unmount fails. Unmounting
/// a bind mount does not affect services.
pub(super) fn drain(daemon: &Record, point: &Path, is_urgent: bool) -> bool {
    let has_services = daemon.mounted_on == point && supervisors::may_exist(daemon.pid);
    if has_services {
        // The result is ignored: a service that has not stopped makes the unmount fail or the daemon wait, and either
        // is reported.
        let reply = call(point, ServiceRequest::Drain);
        let mut has_notified = false;
        while reply.recv_timeout(URGENT_TIMEOUT) == Err(RecvTimeoutError::Timeout) && !is_urgent && is_alive(point) {
            if !std::mem::replace(&mut has_notified, true) {
                eprintln!("lunfs: waiting for the services of this node to stop; see 'lunfs service list'");
            }
        }
    }
    has_services
}

/// Lets the node run services again.
pub(super) fn resume(point: &Path) {
    call(point, ServiceRequest::Resume).recv_timeout(URGENT_TIMEOUT).ok();
}

fn is_alive(point: &Path) -> bool {
    let ping = |daemon: Daemon| daemon.with_time_limit(REPLY_TIMEOUT).call(Command::Failure);
    Daemon::at(point).is_some_and(|daemon| !matches!(ping(daemon), Err(ControlError::Unreachable { .. })))
}

/// Sends the request in a thread. The channel closes when the daemon has replied or cannot be reached.
fn call(point: &Path, request: ServiceRequest) -> mpsc::Receiver<()> {
    let (sender, reply) = mpsc::channel();
    if let Ok(daemon) = Daemon::of(point) {
        std::thread::spawn(move || drop((daemon.call(Command::Service { request }), sender)));
    }
    reply
}
