//! Mounts whose daemon was killed: every access to them fails, and they hide the directory below.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::mount::UnmountFlags;

use super::mountinfo::{self, FsId, Mount};
use super::{connection, syscall, target};
use crate::error::MountError;
use crate::system::registry::{Registered, State};

/// Clears away a dead mount of ours that covers the mount point.
///
/// # Errors
/// When it cannot be unmounted.
pub fn clear_target(point: &Path) -> Result<(), MountError> {
    // They can lie on top of each other; mountinfo is read anew because a lazy unmount may take several along.
    while let Some(dead) = read()?.iter().rev().find(|mount| mount.point == point && is_dead(mount)) {
        clear(dead)?;
    }
    Ok(())
}

/// The dead mount of ours that covers the mount point.
#[must_use]
pub fn dead_at(point: &Path) -> Option<Mount> {
    let mounts = mountinfo::read().ok()?;
    mountinfo::at(&mounts, point).filter(|mount| is_dead(mount)).cloned()
}

/// The visible mounts of ours that fail every access, because their daemon is gone or is exiting.
#[must_use]
pub fn failing() -> Vec<Mount> {
    let mounts = mountinfo::read().unwrap_or_default();
    let is_served =
        |mount: &Mount| Registered::of(mount.fs).is_some_and(|daemon| daemon.record.state == State::Serving);
    let visible = mounts.iter().filter(|mount| mount.is_ours() && mountinfo::at(&mounts, &mount.point) == Some(mount));
    visible.filter(|mount| !is_served(mount) && is_without_daemon(&mount.point)).cloned().collect()
}

/// Waits for the end of a daemon whose mount covers the mount point and fails already, if that is what is there. Returns
/// whether it was.
///
/// # Errors
/// When mountinfo or the daemon's file cannot be read.
pub fn wait_for_dying(point: &Path) -> Result<bool, MountError> {
    let mounts = read()?;
    let Some(mount) = mountinfo::at(&mounts, point).filter(|mount| mount.is_ours()) else { return Ok(false) };
    if !is_without_daemon(point) {
        return Ok(false);
    }
    if let Some(daemon) = Registered::of(mount.fs) {
        daemon.wait().map_err(MountError::system("waiting for the previous daemon to exit"))?;
    }
    Ok(true)
}

/// Waits for the exit of a killed daemon whose mount covers the mount point. Its guardian keeps the connection open, so
/// the mount may still answer from the kernel's caches.
pub(crate) fn wait_for_killed(point: &Path) -> Result<(), MountError> {
    let mounts = read()?;
    let daemon =
        mountinfo::at(&mounts, point).filter(|mount| mount.is_ours()).and_then(|mount| Registered::of(mount.fs));
    if let Some(daemon) = daemon.filter(|daemon| crate::kernel::is_killed(daemon.record.pid)) {
        let reason = format!("for the killed daemon of this mount point (PID {}) to exit", daemon.record.pid);
        let _reporting = node::linux::progress::report(move || Some(reason.clone()));
        daemon.wait().map_err(MountError::system("waiting for the previous daemon to exit"))?;
    }
    Ok(())
}

/// Clears away every dead mount of a device. The caller holds the claim on the device, so that no daemon lives for it:
/// what is mounted of it is dead.
///
/// # Errors
/// When one cannot be unmounted.
pub fn clear_device(device: &Path) -> Result<(), MountError> {
    for mount in read()?.iter().rev().filter(|mount| mount.is_ours() && is_same(&mount.source, device)) {
        clear(mount)?;
    }
    Ok(())
}

/// Whether the kernel still has a FUSE filesystem on a block device, though nothing of it is mounted here any more:
/// somebody has a file of it open, or it is mounted in another mount namespace.
#[must_use]
pub fn is_held(device: &Path) -> bool {
    let Ok(metadata) = std::fs::metadata(device) else { return false };
    let number = metadata.rdev();
    let fs = FsId { major: rustix::fs::major(number), minor: rustix::fs::minor(number) };
    // Without the control filesystem, only mounting it can tell.
    metadata.file_type().is_block_device()
        && connection::is_alive(fs).unwrap_or_else(|| connection::make_visible(fs).is_ok())
}

fn read() -> Result<Vec<Mount>, MountError> {
    mountinfo::read().map_err(MountError::system("reading /proc/self/mountinfo"))
}

/// Whether it is ours and its daemon is gone. A daemon that lives and does not answer is not dead: it is registered, and
/// is not asked here, because the question could hang.
fn is_dead(mount: &Mount) -> bool {
    mount.is_ours() && Registered::of(mount.fs).is_none() && is_without_daemon(&mount.point)
}

/// Attributes the kernel may still have from before; this it always asks for.
fn is_without_daemon(point: &Path) -> bool {
    rustix::fs::statfs(point).is_err_and(|errno| target::is_dead(&errno.into()))
}

fn clear(dead: &Mount) -> Result<(), MountError> {
    tracing::warn!(mount_point = %dead.point.display(), "detaching a stale mount whose daemon has died");
    // The connection of a dead daemon has ended, unless somebody else still has it open.
    if let Err(error) = connection::abort(dead.fs) {
        tracing::debug!(%error, "no FUSE connection to abort");
    }
    match syscall::unmount(&dead.point, UnmountFlags::DETACH) {
        // Gone already: a mount above it took it along.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result.map_err(|source| MountError::Unmount { path: dead.point.clone(), source }),
    }
}

/// Whether two names mean one device, or one image file.
fn is_same(one: &Path, other: &Path) -> bool {
    if one == other {
        return true;
    }
    let (Ok(one), Ok(other)) = (std::fs::metadata(one), std::fs::metadata(other)) else { return false };
    if one.rdev() != 0 || other.rdev() != 0 {
        one.rdev() == other.rdev()
    } else {
        (one.dev(), one.ino()) == (other.dev(), other.ino())
    }
}
