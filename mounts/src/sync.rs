//! The client side of `lunfs sync`: makes a node's changes durable on any kernel.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use control::ExtendedCommand;
use node::error::MountError;

use crate::client::{ControlError, Daemon};
use crate::mountinfo::{self, Mount};
use crate::{spec, target};

/// Why changes may not be durable.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The volume cannot be looked up.
    #[error(transparent)]
    Lookup(#[from] MountError),
    /// No such mount exists on this host.
    #[error("no lunfs volume is mounted there; give the mount point or the device of a mounted volume")]
    NotMounted,
    /// The mount cannot be reached by its path.
    #[error("another filesystem is mounted over {}; unmount that first", .0.display())]
    Covered(PathBuf),
    /// The mount has no daemon.
    #[error("the daemon of {} is not running; changes that were not committed are lost", .0.display())]
    NoDaemon(PathBuf),
    /// The daemon lacks the command.
    #[error("the daemon of {} is of an older lunfs release; mount the volume again, or use 'sync FILE...'", .0.display())]
    OldDaemon(PathBuf),
    /// The kernel could not write back its dirty pages.
    #[error("changes to {} are lost: writeback has failed, or a daemon has died since the previous sync", .0.display())]
    Writeback(PathBuf, #[source] io::Error),
    /// The daemon could not commit.
    #[error(transparent)]
    Commit(ControlError),
}

/// Syncs the mount that contains the directory `spec`, or every mount on this host of the device `spec`.
///
/// # Errors
/// The first failure. The other mounts have been synced nevertheless.
pub fn sync(spec: &Path) -> Result<(), SyncError> {
    let all = mountinfo::read().map_err(MountError::system("reading /proc/self/mountinfo"))?;
    let path = target::resolve(spec).unwrap_or_else(|_| spec.to_owned());
    let mut mounts: Vec<&Mount> = match mountinfo::at(&all, &path) {
        Some(mount) => vec![mount],
        None if path.is_dir() => path.ancestors().find_map(|dir| mountinfo::at(&all, dir)).into_iter().collect(),
        None => {
            let device = spec::resolve(spec)?;
            all.iter().filter(|mount| mount.source == device).collect()
        }
    };
    // One mount of each filesystem is enough, preferably a visible one.
    mounts.retain(|mount| mount.is_ours());
    mounts.sort_by_cached_key(|mount| mountinfo::is_covered(mount));
    let mut seen = BTreeSet::new();
    mounts.retain(|mount| seen.insert(mount.fs));
    mounts.into_iter().map(sync_mount).reduce(Result::and).unwrap_or(Err(SyncError::NotMounted))
}

fn sync_mount(mount: &Mount) -> Result<(), SyncError> {
    let point = || mount.point.clone();
    if mountinfo::is_covered(mount) {
        return Err(SyncError::Covered(point()));
    }
    let daemon = Daemon::of(&mount.point).map_err(|_| SyncError::NoDaemon(point()))?;
    let written = write_back(&mount.point);
    daemon.call_extended(ExtendedCommand::Sync).map_err(|error| {
        if error.is_unknown_command() { SyncError::OldDaemon(point()) } else { SyncError::Commit(error) }
    })?;
    written.map_err(|error| SyncError::Writeback(point(), error))
}

/// Sends the pages that were dirtied through mmap to the daemon.
fn write_back(point: &Path) -> io::Result<()> {
    let root = std::fs::File::open(point)?;
    rustix::fs::syncfs(&root)?;
    // The kernel delivers requests in order: once this one is answered, the daemon has read the writes.
    rustix::fs::fstatfs(&root)?;
    Ok(())
}
