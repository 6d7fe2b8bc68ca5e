//! Moves the daemon out of the login session or the service that ran the mount command. systemd kills all their
//! processes when they stop.

use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use support::proc;

/// The control groups of login sessions and user services are below this one.
const USERS: &str = "/user.slice/";
/// How long systemd may take to move the process.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Moves this process into a scope of its own in `system.slice`, if it would otherwise be stopped with its caller. The
/// scope lasts until its processes have exited. If the move fails, the mount works only as long as the session lasts.
pub fn leave() {
    if must_leave() {
        enter_own_scope();
    }
}

/// Moves this process into a scope unit of its own, if the host runs systemd.
pub fn enter_own_scope() {
    if !crate::fstab::has_systemd() {
        return;
    }
    let pid = std::process::id().to_string();
    let unit = format!("lunfs-{pid}.scope");
    // By default, systemd stops a scope if the kernel kills one of its processes for memory, such as a service's.
    // Versions that refuse the property do not.
    let result = match start_scope(&unit, &pid, &[["OOMPolicy", "s", "continue"]]) {
        Ok(status) if !status.success() => start_scope(&unit, &pid, &[]),
        result => result,
    };
    let started = Instant::now();
    while result.as_ref().is_ok_and(ExitStatus::success) && started.elapsed() < MOVE_TIMEOUT {
        if proc::text("self", "cgroup").is_ok_and(|groups| groups.contains(&unit)) {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let busctl = result.map_or_else(|error| error.to_string(), |status| status.to_string());
    tracing::warn!(
        busctl,
        "cannot move the daemon out of the login session or service that mounted the volume, so it may stop with that. Mount from fstab or with systemd-mount"
    );
}

/// Each of the further `properties` has a name, a D-Bus type and a value.
fn start_scope(unit: &str, pid: &str, properties: &[[&str; 3]]) -> std::io::Result<ExitStatus> {
    let mut command = Command::new("busctl");
    command.args(["--quiet", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    command.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))", unit, "fail"]);
    command.arg((4 + properties.len()).to_string()).args(properties.concat());
    command.args(["Description", "s", "lunfs mount daemon", "Slice", "s", "system.slice"]);
    command.args(["DefaultDependencies", "b", "false", "PIDs", "au", "1", pid, "0"]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()
}

fn must_leave() -> bool {
    let namespace = |process: &str| proc::link(process, "ns/mnt").ok();
    let groups = proc::text("self", "cgroup").unwrap_or_default();
    is_stopped_with_caller(&groups, namespace("self") == namespace("1"))
}

/// A mount unit's control group lasts as long as its mount. A mount in a service's private namespace must end with the
/// service, because nothing could unmount it later.
fn is_stopped_with_caller(groups: &str, is_in_host_namespace: bool) -> bool {
    let mut units = groups.lines().flat_map(|line| line.split('/'));
    groups.contains(USERS) || is_in_host_namespace && units.any(|unit| unit.ends_with(".service"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_and_services_are_left_but_not_mount_units() {
        for (group, is_in_host_namespace, leaves) in [
            ("/user.slice/user-0.slice/session-1.scope", false, true),
            ("/system.slice/deploy.service", true, true),
            ("/system.slice/deploy.service", false, false),
            ("/system.slice/mydata.mount", true, false),
            ("/system.slice/lunfs-7.scope", true, false),
        ] {
            assert_eq!(is_stopped_with_caller(&format!("0::{group}\n"), is_in_host_namespace), leaves, "{group}");
        }
    }
}
