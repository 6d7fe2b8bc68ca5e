//! Detaches [dead mounts](mounts::dead), and waits for their daemons to exit.

use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use mounts::connection;
use mounts::dead::{is_dead, is_without_daemon};
use mounts::mountinfo::{self, FsId, Mount};
use mounts::registry::Registered;
use mounts::syscall;
use rustix::mount::UnmountFlags;

use crate::error::DaemonError;

/// Detaches the dead lunfs mounts on the mount point.
///
/// # Errors
/// One of them cannot be unmounted.
pub(crate) fn clear_target(point: &Path) -> Result<(), DaemonError> {
    // Dead mounts can be stacked. mountinfo is read again each time, because a lazy unmount may remove several.
    while let Some(dead) = read()?.iter().rev().find(|mount| mount.point == point && is_dead(mount)) {
        detach(dead)?;
    }
    Ok(())
}

/// If the lunfs mount at the mount point already fails every access, waits for its daemon to exit. Returns whether
/// there was such a mount.
///
/// # Errors
/// mountinfo or the daemon's record cannot be read.
pub(crate) fn wait_for_dying(point: &Path) -> Result<bool, DaemonError> {
    let Some(mount) = ours_at(point)?.filter(|_| is_without_daemon(point)) else { return Ok(false) };
    if let Some(daemon) = Registered::of(mount.fs) {
        daemon.wait().map_err(DaemonError::system("waiting for the previous daemon to exit"))?;
    }
    Ok(true)
}

/// Waits for the exit of a killed daemon whose mount covers the mount point. Its guardian keeps the connection open, so
/// the mount may still answer from the kernel's caches.
pub(crate) fn wait_for_killed(point: &Path) -> Result<(), DaemonError> {
    let daemon = ours_at(point)?.and_then(|mount| Registered::of(mount.fs));
    if let Some(daemon) = daemon.filter(|daemon| fuse::is_killed(daemon.record.pid)) {
        let reason = format!("for the killed daemon of this mount point (PID {}) to exit", daemon.record.pid);
        let _reporting = support::progress::report(move || Some(reason.clone()));
        daemon.wait().map_err(DaemonError::system("waiting for the previous daemon to exit"))?;
    }
    Ok(())
}

/// Detaches every lunfs mount of a device. The caller must hold the claim on the device, which proves that they are all
/// dead.
///
/// # Errors
/// One of them cannot be unmounted.
pub(crate) fn clear_device(device: &Path) -> Result<(), DaemonError> {
    for mount in read()?.iter().rev().filter(|mount| mount.is_ours() && is_same_device(&mount.source, device)) {
        detach(mount)?;
    }
    Ok(())
}

/// Whether the kernel has a FUSE superblock on a block device. It can have one without a visible mount, if a process
/// has a file of it open, or if it is mounted in another mount namespace.
#[must_use]
pub(crate) fn is_held(device: &Path) -> bool {
    let Ok(metadata) = std::fs::metadata(device) else { return false };
    let number = metadata.rdev();
    let fs = FsId { major: rustix::fs::major(number), minor: rustix::fs::minor(number) };
    // If fusectl is not mounted, it has to be mounted to find out.
    metadata.file_type().is_block_device()
        && connection::is_alive(fs).unwrap_or_else(|| connection::make_visible(fs).is_ok())
}

fn read() -> Result<Vec<Mount>, DaemonError> {
    mountinfo::read().map_err(DaemonError::system("reading /proc/self/mountinfo"))
}

fn ours_at(point: &Path) -> Result<Option<Mount>, DaemonError> {
    mountinfo::ours_at(point).map_err(DaemonError::system("reading /proc/self/mountinfo"))
}

fn detach(dead: &Mount) -> Result<(), DaemonError> {
    tracing::warn!(mount_point = %dead.point.display(), "detaching a stale mount whose daemon has died");
    // The connection of a dead daemon has ended, unless another process still has it open.
    if let Err(error) = connection::abort(dead.fs) {
        tracing::debug!(%error, "no FUSE connection to abort");
    }
    match syscall::unmount(&dead.point, UnmountFlags::DETACH) {
        // Already gone, together with a parent mount.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result.map_err(|source| DaemonError::Unmount { path: dead.point.clone(), source }),
    }
}

/// Whether two paths refer to the same device or image file.
fn is_same_device(one: &Path, other: &Path) -> bool {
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
