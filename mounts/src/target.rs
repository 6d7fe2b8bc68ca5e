//! Resolves and checks mount points, and finds the mount that an argument refers to.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::mountinfo::{self, Mount};
use crate::error::LookupError;

/// The absolute path of a mount point without symbolic links. This also works if the daemon of a mount there is dead,
/// so that every request to that filesystem fails.
///
/// # Errors
/// The path does not exist or cannot be resolved.
pub fn resolve(target: &Path) -> Result<PathBuf, LookupError> {
    let failed = |source| LookupError::TargetLookup { path: target.to_owned(), source };
    match std::fs::canonicalize(target) {
        Ok(path) => Ok(path),
        Err(error) if is_dead(&error) => {
            let absolute = std::path::absolute(target).map_err(failed)?;
            match (absolute.parent(), absolute.file_name()) {
                (Some(parent), Some(name)) => Ok(std::fs::canonicalize(parent).map_err(failed)?.join(name)),
                _ => Err(failed(error)),
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(LookupError::Target { path: target.to_owned(), problem: "does not exist; create it with mkdir -p" })
        }
        Err(error) => Err(failed(error)),
    }
}

/// Checks that a volume can be mounted there.
///
/// # Errors
/// When it is not a directory, or its filesystem does not answer.
pub fn check(target: &Path) -> Result<(), LookupError> {
    let path = || target.to_owned();
    let metadata = std::fs::metadata(target).map_err(|source| LookupError::TargetLookup { path: path(), source })?;
    if metadata.is_dir() { Ok(()) } else { Err(LookupError::Target { path: path(), problem: "is not a directory" }) }
}

/// Whether an error says that the daemon behind a path is gone.
#[must_use]
pub(crate) fn is_dead(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(errno, Some(Errno::NOTCONN | Errno::CONNABORTED))
}

/// The lunfs mount that `spec` refers to: the one visible at a mount point, or the last one of a device.
///
/// # Errors
/// `NotMounted`, or /proc is not mounted.
pub fn find_mount(spec: &Path) -> Result<Mount, LookupError> {
    let mounts = mountinfo::read().map_err(LookupError::MountTable)?;
    let path: PathBuf = resolve(spec).unwrap_or_else(|_| spec.to_owned());
    let of_device = || mounts.iter().rev().find(|mount| mount.is_ours() && mount.source == path);
    let found = mountinfo::at(&mounts, &path).filter(|mount| mount.is_ours()).or_else(of_device);
    found.cloned().ok_or(LookupError::NotMounted { path })
}
