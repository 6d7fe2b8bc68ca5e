//! Moves a process from its pod to the host, so that a daemon which it starts outlives the pod.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use mounts::mountinfo::{self, Mount};
use support::proc;

/// The mount namespace comes last, because it changes `/proc`.
const NAMESPACES: [&str; 5] = ["cgroup", "ipc", "uts", "net", "mnt"];
const HIERARCHIES: &str = "/sys/fs/cgroup";
/// The `PATH` on the host, for systemd's programs and for fence agents.
const HOST_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Set in the agent's container to the path of the program on the host.
const PROGRAM_VARIABLE: &str = "LUNFS_HOST_PROGRAM";
/// The commands that use the host's files, identity or mounts.
const HOST_COMMANDS: [&str; 6] = ["doctor", "evict", "fence", "mount", "restart", "umount"];

/// In the agent's container, executes the command on the host if it is one of `HOST_COMMANDS`. Otherwise returns.
///
/// # Errors
/// As [`exec_on_host`].
pub fn forward(arguments: &[OsString]) -> anyhow::Result<()> {
    let needs_host = arguments.first().is_some_and(|command| HOST_COMMANDS.iter().any(|it| command == it));
    match std::env::var_os(PROGRAM_VARIABLE).filter(|_| needs_host) {
        Some(program) => match exec_on_host(program.as_ref(), arguments)? {},
        None => Ok(()),
    }
}

/// Executes `program` in the namespaces of PID 1 and outside the pod's control groups. The caller must have one thread.
///
/// # Errors
/// The container is not privileged, or the host cannot execute `program`.
pub fn exec_on_host(program: &Path, arguments: &[OsString]) -> anyhow::Result<Infallible> {
    for name in NAMESPACES {
        File::open(proc::path(1, "ns").join(name))
            .and_then(|namespace| Ok(rustix::thread::move_into_link_name_space(namespace.as_fd(), None)?))
            .with_context(|| format!("cannot enter the host's {name} namespace; the container must be privileged"))?;
    }
    let groups: Vec<PathBuf> = mountinfo::read()?.iter().filter_map(destination).collect();
    ensure!(!groups.is_empty(), "cannot leave the pod: the host has no control groups in {HIERARCHIES}");
    for group in groups {
        fs::create_dir_all(&group)
            .and_then(|()| fs::write(group.join("cgroup.procs"), "0"))
            .with_context(|| format!("cannot leave the pod for the control group {}", group.display()))?;
    }
    mounts::login_session::enter_own_scope();
    rustix::process::setsid().ok();
    Err(Command::new(program).args(arguments).env_remove(PROGRAM_VARIABLE).env("PATH", HOST_PATH).exec()).with_context(
        || format!("the host cannot execute {}; it must be static, on a filesystem without noexec", program.display()),
    )
}

/// The control group to join, if `mount` is a cgroup hierarchy. A systemd scope is not enough: systemd ignores some
/// cgroup v1 hierarchies.
fn destination(mount: &Mount) -> Option<PathBuf> {
    match mount.kind.as_str() {
        _ if !mount.point.starts_with(HIERARCHIES) => None,
        "cgroup" => Some(mount.point.clone()),
        // The root group accepts no process if the host is itself a container.
        "cgroup2" => Some(mount.point.join("lunfs")),
        _ => None,
    }
}
