//! What umount(8) calls for mounts of ours: it returns when everything is on disk.

use std::path::Path;

use mounts::client::Daemon;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::drain;
use crate::error::MountError;
use crate::system::mountinfo::{self, FsId};
use crate::system::registry::{Registered, StandbySign, State};
use crate::system::{connection, syscall, target};

/// How to unmount.
#[derive(Debug, Clone, Copy, Default)]
pub struct UmountOptions {
    /// Take it out of the tree now; it ends when nobody uses it any more.
    pub lazy: bool,
    /// End all requests in flight first.
    pub force: bool,
}

/// What became of the volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unmounted {
    /// Everything is on disk, and the daemon has ended.
    Ended,
    /// It is out of the tree; the daemon ends when nobody uses the volume any more.
    Detached,
    /// It is mounted a second time, there or in another mount namespace; the daemon goes on.
    Elsewhere,
}

/// Unmounts a mount point, or the last mount of a device, and waits until its daemon has written everything.
///
/// # Errors
/// When nothing of ours is mounted there, when it is in use, and when the daemon could not write everything.
pub fn umount(what: &Path, options: UmountOptions) -> Result<Unmounted, MountError> {
    if !rustix::process::geteuid().is_root() {
        return Err(MountError::NotRoot);
    }
    let mount = target::find_mount(what)?;
    if syscall::is_covered(&mount) {
        return Err(MountError::Covered { path: mount.point });
    }
    let frozen = (!options.lazy && !options.force)
        .then(|| Daemon::of(&mount.point).and_then(|daemon| daemon.volume()).ok())
        .flatten()
        .filter(|volume| volume.frozen)
        .map(|volume| volume.frozen_by);
    // Unmounting would end a freeze of this node. That of another node goes on without this one.
    if frozen == Some(None) {
        return Err(MountError::Frozen { path: mount.point, by: None });
    }
    // Before the unmount: afterwards the daemon may be gone, and its file with it.
    let (daemon, has_lost) = (Registered::of(mount.fs), StandbySign::shows_loss(mount.fs));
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
            Some(Errno::BUSY) if let Some(by) = frozen => MountError::Frozen { path: mount.point.clone(), by },
            Some(Errno::BUSY) => MountError::Busy { path: mount.point.clone() },
            Some(Errno::PERM | Errno::ACCESS) => MountError::NotRoot,
            _ => MountError::Unmount { path: mount.point.clone(), source },
        }
    })?;
    if options.lazy {
        return Ok(Unmounted::Detached);
    }
    if is_mounted(mount.fs) {
        return Ok(Unmounted::Elsewhere);
    }
    if let Some(daemon) = daemon {
        finish(daemon)?;
    }
    if has_lost {
        let problem = "the daemon had died or was evicted before it committed them".to_owned();
        return Err(MountError::NotClean { device: mount.source, problem });
    }
    Ok(Unmounted::Ended)
}

/// Whether the filesystem has another mount. It can be in another mount namespace, where it is not seen from here; the
/// kernel's list of connections knows, and where that is not mounted, the processes that live there.
fn is_mounted(fs: FsId) -> bool {
    connection::is_alive(fs).unwrap_or_else(|| mountinfo::is_in_any_namespace(fs))
}

fn finish(daemon: Registered) -> Result<(), MountError> {
    let last = daemon.wait().map_err(MountError::system("waiting for the daemon"))?;
    match last.state {
        State::Clean => Ok(()),
        State::Failed(problem) => Err(MountError::NotClean { device: last.device, problem }),
        State::Serving | State::Stopping => {
            let problem = "the daemon was killed; a peer or the next mount will replay its journal".to_owned();
            Err(MountError::NotClean { device: last.device, problem })
        }
    }
}
