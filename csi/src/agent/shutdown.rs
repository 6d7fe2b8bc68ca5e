//! Makes a host leave the pool before its network stops. These functions run on the host.
//!
//! Unmounting in time is not enough: the daemon stays a member while any container or `subPath` has a mount.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use mounts::registry::{Registered, State};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal};

/// The settings of the unit. systemd stops units in the reverse of their start order.
const SETTINGS: [&str; 4] = [
    "Type=oneshot",
    "IgnoreOnIsolate=yes",
    "After=network.target network-online.target remote-fs-pre.target iscsid.service open-iscsi.service multipathd.service",
    "Before=kubepods.slice kubelet.service containerd.service crio.service",
];

/// Starts a systemd unit that, when it is stopped, runs `program` to [`leave`] the pool.
///
/// # Errors
/// The host is shutting down, so the pool must not be mounted.
pub fn register(program: &Path, point: &Path) -> anyhow::Result<()> {
    if !Path::new("/run/systemd/system").exists() {
        return Ok(());
    }
    let unit =
        format!("lunfs-pool-{:.8}.service", blake3::hash(point.as_os_str().as_encoded_bytes()).to_hex().as_str());
    let is = |state: &str, question: &[&str]| {
        Command::new("systemctl").args(question).output().is_ok_and(|it| it.stdout.trim_ascii() == state.as_bytes())
    };
    ensure!(!is("stopping", &["is-system-running"]), "the host is shutting down");
    if is("active", &["is-active", &unit]) {
        return Ok(());
    }
    let quoted = |path: &Path| format!("\"{}\"", path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\""));
    let properties = [
        format!("Description=Membership of the lunfs pool on {}", point.display()),
        format!("RequiresMountsFor={}", quoted(point)),
        format!("ExecStop={} csi leave {}", quoted(program), quoted(point)),
    ];
    let mut start = Command::new("systemd-run");
    start.args(["--quiet", "--collect", "--remain-after-exit", "--unit", &unit]).stdin(Stdio::null());
    start.args(properties.iter().map(String::as_str).chain(SETTINGS).flat_map(|property| ["--property", property]));
    // This proves that systemd may execute the program.
    if !start.arg(program).arg("--version").status().is_ok_and(|status| status.success()) {
        eprintln!("cannot start {unit} with systemd-run; drain this node before each shutdown");
    }
    Ok(())
}

/// Makes the daemon write back all changes and leave the cluster, even if the pool is still in use.
///
/// # Errors
/// The daemon could not write back all changes.
pub fn leave(point: &Path) -> anyhow::Result<()> {
    let Some(daemon) = Registered::all().into_iter().find(|it| it.record.mounted_on == point) else { return Ok(()) };
    // Keep the mount busy. The daemon then aborts the FUSE connection, which also ends the mounts in other namespaces.
    let _busy = rustix::fs::open(point, OFlags::PATH, Mode::empty());
    let pid = Pid::from_raw(daemon.record.pid.try_into()?).context("the daemon has no process ID")?;
    rustix::process::kill_process(pid, Signal::TERM).context("cannot signal the daemon")?;
    match daemon.wait()?.state {
        State::Clean => Ok(()),
        State::Failed(problem) => bail!(problem),
        State::Serving | State::Stopping => bail!("the daemon was killed before it had left the cluster"),
    }
}
