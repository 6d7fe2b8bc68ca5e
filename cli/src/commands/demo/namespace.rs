//! Lets the demo mount without root, in a new user and mount namespace, if the host allows that.

// `unshare` is safe only while the process has a single thread, which holds where it is called.
#![allow(unsafe_code)]

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::{fs, io};

use anyhow::{Context, anyhow};
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::thread::{CapabilitySet, UnshareFlags};
use support::proc;

use super::workspace::Workspace;

/// Checks that `/dev/fuse` can be opened.
pub(super) fn check_fuse() -> anyhow::Result<()> {
    let opened = fs::File::options().read(true).write(true).open("/dev/fuse");
    match opened {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Err(anyhow!(
            "cannot open /dev/fuse: permission denied; run the demo as root (sudo), or give this user access to the \
             device"
        )),
        Err(error) => Err(error).context(
            "cannot open /dev/fuse; load the module (modprobe fuse), or give this container access to the device",
        ),
    }
}

/// Whether this process may mount filesystems.
pub(super) fn may_mount() -> bool {
    let capabilities = rustix::thread::capabilities(None);
    capabilities.is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// Executes this program again in a namespace in which it may mount. Returns only on failure.
pub(super) fn enter(workspace: &Workspace) -> anyhow::Error {
    let Err(error) = try_enter(workspace);
    error
        .context("cannot mount: unprivileged user namespaces are disabled on this machine; run the demo as root (sudo)")
}

fn try_enter(workspace: &Workspace) -> anyhow::Result<std::convert::Infallible> {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    // SAFETY: no other thread has been started: commands are run from `main`, and the demo starts its threads later.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWUSER | UnshareFlags::NEWNS) }.context("unshare")?;
    let write = |name: &str, text: String| {
        fs::write(proc::path("self", name), text).with_context(|| format!("cannot write {name}"))
    };
    write("setgroups", "deny".to_owned())?;
    write("uid_map", format!("0 {uid} 1"))?;
    write("gid_map", format!("0 {gid} 1"))?;
    // Some hosts let a user create the namespace but refuse mounts in it, so a test mount comes first.
    let mounted = workspace.mount_of(0);
    rustix::mount::mount("none", &mounted, "tmpfs", MountFlags::empty(), None).context("mounting")?;
    rustix::mount::unmount(&mounted, UnmountFlags::empty()).context("unmounting")?;
    let program = std::env::current_exe().context("cannot locate the lunfs executable")?;
    let error = Command::new(program)
        .args(std::env::args_os().skip(1))
        .arg("--inside")
        .arg(workspace.dir())
        .env("XDG_RUNTIME_DIR", workspace.runtime())
        .exec();
    Err(error).context("cannot re-execute lunfs")
}
