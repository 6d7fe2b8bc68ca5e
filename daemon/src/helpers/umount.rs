//! Implements the umount helper, which returns only when everything is on disk.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use mounts::client::Daemon;
use mounts::connection::Connection;
use mounts::registry::{Record, Registered, StandbyMarker, State, awaits_daemon};
use mounts::syscall;
use mounts::{mountinfo, target};
use node::error::{MountError, one_line};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::drain;
use super::error::HelperError;
use crate::error::DaemonError;

/// How long an unmount without a daemon waits for the guardian to release the device, and how often it checks.
const GUARDIAN_EXIT_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);
/// An unmount that ends within this time prints nothing.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// How to unmount.
#[derive(Debug, Clone, Copy, Default)]
pub struct UmountOptions {
    /// `umount -l`: detaches the mount now. The daemon exits when the volume is no longer in use.
    pub lazy: bool,
    /// `umount -f`: first aborts all requests in flight.
    pub force: bool,
}

/// The outcome of an unmount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unmounted {
    /// Everything is on disk, and the daemon has exited.
    Ended,
    /// The mount is detached. The daemon exits when the volume is no longer in use.
    Detached,
    /// The filesystem has another mount, in this or another mount namespace, so the daemon keeps running. It has
    /// committed all earlier changes.
    Elsewhere,
}

/// Unmounts a mount point, or the last mount of a device, and waits until its daemon has written everything.
///
/// # Errors
/// No lunfs volume is mounted there, the mount is busy, or the daemon could not write everything.
pub fn umount(path: &Path, options: UmountOptions) -> Result<Unmounted, HelperError> {
    if !rustix::process::geteuid().is_root() {
        return Err(DaemonError::NotRoot.into());
    }
    let mount = target::find_mount(path)?;
    if mountinfo::is_covered(&mount) {
        return Err(HelperError::Covered { path: mount.point });
    }
    let frozen = (!options.lazy && !options.force)
        .then(|| Daemon::of(&mount.point).and_then(|daemon| daemon.volume()).ok())
        .flatten()
        .filter(|volume| volume.frozen)
        .map(|volume| volume.frozen_by);
    // Unmounting would end a freeze that this node holds. A peer's freeze continues without this node.
    if frozen == Some(None) {
        return Err(HelperError::Frozen { path: mount.point, by: None });
    }
    // Read before the unmount, after which the daemon and its record may be gone.
    let daemon = Registered::of(mount.fs);
    let has_lost = StandbyMarker::shows_loss(mount.fs);
    let connection = Connection::open(mount.fs);
    let is_urgent = options.lazy || options.force;
    let is_drained = daemon.as_ref().is_some_and(|daemon| drain::drain(&daemon.record, &mount.point, is_urgent));
    let mut flags = UnmountFlags::empty();
    flags.set(UnmountFlags::DETACH, options.lazy);
    flags.set(UnmountFlags::FORCE, options.force);
    syscall::unmount(&mount.point, flags).map_err(|source| {
        if is_drained {
            drain::resume(&mount.point);
        }
        match source.raw_os_error().map(Errno::from_raw_os_error) {
            // Programs that wait for the thaw keep the mount busy.
            Some(Errno::BUSY) if let Some(by) = frozen => HelperError::Frozen { path: mount.point.clone(), by },
            Some(Errno::BUSY) => HelperError::Busy { path: mount.point.clone() },
            Some(Errno::PERM | Errno::ACCESS) => DaemonError::NotRoot.into(),
            _ => DaemonError::Unmount { path: mount.point.clone(), source }.into(),
        }
    })?;
    if options.lazy {
        return Ok(Unmounted::Detached);
    }
    let has_other_mount = match connection {
        Ok(connection) => connection.is_alive(),
        // Without fusectl, the mount tables of all processes show it.
        Err(_) => mountinfo::is_in_any_namespace(mount.fs),
    };
    let _explaining = explain_wait(&mount.source);
    if has_other_mount {
        // A forced unmount has aborted the connection.
        if !options.force && (daemon.is_some() || awaits_daemon(mount.fs)) {
            let failed = |error| MountError::NotClean { device: mount.source, problem: one_line(&error) };
            mounts::sync::commit_mount(mount.fs, false).map_err(failed)?;
        }
        return Ok(Unmounted::Elsewhere);
    }
    if let Some(daemon) = daemon {
        await_daemon_exit(daemon)?;
    }
    let began = Instant::now();
    while awaits_daemon(mount.fs) && began.elapsed() < GUARDIAN_EXIT_MAX {
        std::thread::sleep(POLL);
    }
    if has_lost {
        let problem = "the daemon had died or was evicted before it committed them".to_owned();
        return Err(MountError::NotClean { device: mount.source, problem }.into());
    }
    Ok(Unmounted::Ended)
}

/// Prints why the helper waits for the daemon of `device`, unless the result is dropped within [`QUIET_PERIOD`].
fn explain_wait(device: &Path) -> mpsc::Sender<()> {
    let (sender, ended) = mpsc::channel();
    let message = format!(
        "lunfs: waiting for the daemon to write its changes to {}. If that lasts, check the storage path (dmesg) and \
         'lunfs status'. An interrupt ends only this wait",
        device.display()
    );
    let explain = move || {
        if ended.recv_timeout(QUIET_PERIOD) == Err(RecvTimeoutError::Timeout) {
            eprintln!("{message}");
        }
    };
    std::thread::Builder::new().spawn(explain).ok();
    sender
}

fn await_daemon_exit(daemon: Registered) -> Result<(), MountError> {
    let Record { device, state, .. } = daemon.wait().map_err(MountError::system("waiting for the daemon"))?;
    let problem = match state {
        State::Clean => return Ok(()),
        State::Failed(problem) => problem,
        State::Serving | State::Stopping => {
            "the daemon was killed; a peer or the next mount will replay its journal".to_owned()
        }
    };
    Err(MountError::NotClean { device, problem })
}
