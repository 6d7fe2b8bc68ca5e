//! The client side of `lunfs sync`: makes a node's changes durable on any kernel.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use control::ExtendedCommand;
use node::error::MountError;
use node::linux::progress;
use rustix::io::Errno;

use crate::client::{ControlError, Daemon};
use crate::mountinfo::{self, Mount};
use crate::registry::{StandbyMarker, awaits_daemon};
use crate::{connection, restart, spec, target};

/// How long neither a guardian nor a daemon may be registered while they pass on the connection.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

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

/// Like any other program, this waits while `lunfs restart` replaces the daemon.
fn sync_mount(mount: &Mount) -> Result<(), SyncError> {
    if mountinfo::is_covered(mount) {
        return Err(SyncError::Covered(mount.point.clone()));
    }
    let began = Instant::now();
    let (mut standby_seen, mut reporting) = (began, None);
    let mut written = Ok(());
    loop {
        let daemon = Daemon::of(&mount.point).map_err(|_| SyncError::NoDaemon(mount.point.clone()));
        let result = daemon.and_then(|daemon| {
            // The kernel reports a failed writeback once. The guardian fails this program's requests with ENOTCONN.
            match write_back(&mount.point) {
                Err(error) if error.kind() == io::ErrorKind::NotConnected => {
                    return Err(SyncError::NoDaemon(mount.point.clone()));
                }
                Err(error) => written = Err(SyncError::Writeback(mount.point.clone(), error)),
                Ok(()) => {}
            }
            commit(&daemon, &mount.point)
        });
        if awaits_daemon(mount.fs) {
            standby_seen = Instant::now();
        }
        let expects_daemon = standby_seen.elapsed() < HANDOVER_MAX
            && began.elapsed() < restart::WAIT_MAX
            && connection::is_alive(mount.fs) != Some(false)
            && !StandbyMarker::shows_loss(mount.fs);
        if !matches!(result, Err(SyncError::NoDaemon(_))) || !expects_daemon {
            return result.and(written);
        }
        reporting.get_or_insert_with(|| progress::report(|| Some("for a new daemon; see 'lunfs status'".to_owned())));
        std::thread::sleep(restart::POLL);
    }
}

fn commit(daemon: &Daemon, point: &Path) -> Result<(), SyncError> {
    match daemon.call_extended(ExtendedCommand::Sync) {
        Ok(_) => Ok(()),
        Err(error) if error.is_unknown_command() => Err(SyncError::OldDaemon(point.to_owned())),
        Err(ControlError::Unreachable { .. }) => Err(SyncError::NoDaemon(point.to_owned())),
        // EIO may report lost changes, which a new mount would not report again.
        Err(ControlError::Refused { errno, .. }) if errno != Errno::IO.raw_os_error() && daemon.is_exiting() => {
            Err(SyncError::NoDaemon(point.to_owned()))
        }
        Err(error) => Err(SyncError::Commit(error)),
    }
}

/// Sends the pages that were dirtied through mmap to the daemon.
fn write_back(point: &Path) -> io::Result<()> {
    let root = std::fs::File::open(point)?;
    rustix::fs::syncfs(&root)?;
    // The kernel delivers requests in order: once this one is answered, the daemon has read the writes.
    rustix::fs::fstatfs(&root)?;
    Ok(())
}
