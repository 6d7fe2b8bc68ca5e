//! Leaving the login session in which somebody has typed the mount: systemd ends all its processes when he logs out, and at a shutdown
//! together with the services that use the volume.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Where systemd is at work.
const SYSTEMD: &str = "/run/systemd/system";
/// The control groups of sessions and of what users start are below this one.
const USERS: &str = "/user.slice/";
/// How long systemd may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Has systemd move this process to the system's services, into a group of its own that nothing ends but the end of its processes. Where that
/// fails everything works as long as the session lasts.
pub(super) fn leave() {
    if !is_in_session() || !Path::new(SYSTEMD).exists() {
        return;
    }
    let pid = std::process::id().to_string();
    let unit = format!("lunfs-{pid}.scope");
    let mut ask = Command::new("busctl");
    ask.args(["--quiet", "call", "org.freedesktop.systemd1", "/org/freedesktop/systemd1"]);
    ask.args(["org.freedesktop.systemd1.Manager", "StartTransientUnit", "ssa(sv)a(sa(sv))", &unit, "fail", "4"]);
    ask.args(["Description", "s", "lunfs mount daemon", "Slice", "s", "system.slice"]);
    ask.args(["DefaultDependencies", "b", "false", "PIDs", "au", "1", &pid, "0"]);
    let asked = ask.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    let started = Instant::now();
    while asked.as_ref().is_ok_and(std::process::ExitStatus::success) && started.elapsed() < PATIENCE {
        if !is_in_session() {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let busctl = asked.map_or_else(|error| error.to_string(), |status| status.to_string());
    tracing::warn!(
        busctl,
        "cannot move the daemon out of the login session; logging out may stop it. Mount from fstab or with systemd-mount"
    );
}

fn is_in_session() -> bool {
    std::fs::read_to_string("/proc/self/cgroup").is_ok_and(|groups| groups.contains(USERS))
}
