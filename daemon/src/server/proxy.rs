//! Starts the daemon's proxy, and is the entry point of that process.

#![allow(unsafe_code)] // signal(2)

use std::ffi::{CStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use fuse::Notifier;
use fuse_mount::coherence::execute_probe;

use super::directory_flocks::keeper;
pub use fuse::proxy::ARGUMENT;
use fuse::proxy::{self, CallKind, worker};
use fuse_mount::own_mount;
use mounts::connection;
use mounts::mountinfo::FsId;

use crate::error::status;

/// Starts the proxy for the connection `kernel` of `fs`. Must be called before the daemon serves it. `is_lazy`: few
/// calls are expected, so only the first call starts the process.
pub(super) fn start(kernel: &Notifier, fs: FsId, is_lazy: bool) {
    match kernel.descriptor().and_then(|served| Ok((served, kernel.clone_connection()?))) {
        Ok((served, clone)) => proxy::enable(served.as_fd(), clone, connection::number(fs), is_lazy),
        Err(error) => tracing::error!(
            %error,
            "cannot clone /dev/fuse for the proxy process; file sizes are not verified, and replacing the daemon may be slow"
        ),
    }
}

/// Runs as the proxy of the daemon that has started this process. `arguments` follow [`ARGUMENT`]. To be called before
/// anything else in the process. Returns the exit status.
#[must_use]
pub fn run_as_proxy(arguments: &[OsString]) -> u8 {
    prepare_helper(c"lunfs-proxy");
    if let [role, major, minor] = arguments
        && role == keeper::ARGUMENT
    {
        rustix::thread::set_name(c"lunfs-keeper").ok();
        let [major, minor] = [major, minor].map(|number| number.to_str()?.parse().ok());
        let served = major.zip(minor).and_then(|(major, minor)| keeper::serve(FsId { major, minor }).ok());
        return served.map_or(status::SYSTEM, |()| status::OK);
    }
    let watched = arguments.first().and_then(|number| number.to_str()?.parse().ok());
    let abort = || {
        // The number of a connection that has ended may belong to another mount by now.
        if io::stdout().as_fd().try_clone_to_owned().is_ok_and(|fuse| !Notifier::from_fd(fuse).is_disconnected())
            && let Some(number) = watched
        {
            connection::abort(connection::with_number(number)).ok();
        }
    };
    worker::serve(execute, watched, abort).map_or(status::SYSTEM, |()| status::OK)
}

/// The command for a helper process in a process group of its own, which communicates only through `socket`.
pub(super) fn helper_command(socket: impl Into<OwnedFd>) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lunfs").current_dir("/").process_group(0);
    command.stdin(socket.into()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Prepares a process that a daemon has started, and on which its mount depends.
pub(super) fn prepare_helper(name: &CStr) {
    // A service manager signals all processes of a unit, and the daemon still needs this one then.
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    let namespace = worker::pin_namespace();
    super::detach::close_inherited(namespace.as_ref().map(AsRawFd::as_raw_fd).as_slice());
    std::mem::forget(namespace);
    rustix::thread::set_name(name).ok();
    super::memory::protect_child();
}

fn execute(kind: CallKind, request: &[u8], fuse: Option<OwnedFd>) -> io::Result<Vec<u8>> {
    match kind {
        CallKind::Notification => Notifier::execute(fuse.ok_or(rustix::io::Errno::BADF)?, request).map(|()| Vec::new()),
        CallKind::Probe => execute_probe(request),
        CallKind::Mount => own_mount::execute(request),
    }
}
