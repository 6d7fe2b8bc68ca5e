//! Signals to the agent that a plugin needs the pool, through a shared lock on a file beside the mount point. While a
//! plugin holds it, the agent of a drained node mounts the pool and keeps it mounted.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

fn lock(point: &Path, try_lock: fn(&File) -> Result<(), TryLockError>) -> io::Result<Option<File>> {
    let file = File::options().append(true).create(true).mode(0o600).open(point.with_added_extension("demand"))?;
    match try_lock(&file) {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Takes the lock shared, for a plugin. `None`: the agent may be unmounting the pool.
pub(crate) fn raise(point: &Path) -> io::Result<Option<File>> {
    lock(point, File::try_lock_shared)
}

/// Takes the lock exclusively, for the agent. `None`: a plugin needs the pool.
pub(crate) fn exclude(point: &Path) -> io::Result<Option<File>> {
    lock(point, File::try_lock)
}
