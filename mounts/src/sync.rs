//! Has a daemon make its changes durable, for `lunfs sync`, an anchor or umount(8).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use control::Command;
use rustix::io::Errno;
use support::progress;

use crate::client::{ControlError, Daemon};
use crate::error::LookupError;
use crate::mountinfo::{self, FsId, Mount};
use crate::registry::{Record, Registered, StandbyMarker, State, awaits_daemon};
use crate::{connection, previous_release, restart, spec, target};

/// How long neither a guardian nor a daemon may be registered while they pass on the connection.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

/// Why changes may not be durable.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// The volume cannot be looked up.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// No such mount exists on this host.
    #[error("no lunfs volume is mounted there; give the mount point or the device of a mounted volume")]
    NotMounted,
    /// The mount cannot be reached by its path.
    #[error("another filesystem is mounted over {}; unmount that first", .0.display())]
    Covered(PathBuf),
    /// The mount has no daemon.
    #[error("the daemon of {} is not running; changes that were not committed are lost", .0.display())]
    NoDaemon(PathBuf),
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
    let all = mountinfo::read().map_err(LookupError::MountTable)?;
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
            outcome(&daemon, &mount.point, daemon.reply_to(Command::Sync))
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

/// Sends [`Command::Commit`] without accessing the mount. A mount without a daemon has nothing left to write,
/// and sync(2) blocks the whole host. So this waits only briefly for a new daemon, and then takes the guardian's verdict.
///
/// `is_sync`: the commit completes a sync(2) or syncfs(2) that writes the anchor of `fs`. Otherwise it follows an unmount.
///
/// # Errors
/// The commit has failed, or the daemon has died with changes.
pub fn commit_mount(fs: FsId, is_sync: bool) -> Result<(), SyncError> {
    let mut last_seen = Instant::now();
    while connection::is_alive(fs) != Some(false) {
        let registered = Registered::of(fs);
        let is_writing = registered.as_ref().is_some_and(|found| found.record.state == State::Stopping);
        if let Some(daemon) = registered.filter(Registered::is_serving).map(Daemon::from) {
            let result = outcome(&daemon, daemon.mounted_on(), previous_release::commit(&daemon, is_sync));
            if !matches!(result, Err(SyncError::NoDaemon(_))) {
                return result;
            }
            last_seen = if daemon.is_exiting() { Instant::now() } else { last_seen };
        }
        let standby = StandbyMarker::age(fs);
        if is_writing || standby.is_some() {
            last_seen = Instant::now();
        }
        let is_overdue = last_seen.elapsed() > HANDOVER_MAX || is_writing && standby > Some(restart::WAIT_MAX);
        if is_overdue || StandbyMarker::shows_loss(fs) {
            return Err(SyncError::NoDaemon(Record::left_by(fs).map(|it| it.mounted_on).unwrap_or_default()));
        }
        if !is_writing && standby > Some(HANDOVER_MAX) {
            break;
        }
        std::thread::sleep(restart::POLL);
    }
    Ok(())
}

/// Interprets the reply to a commit.
fn outcome(daemon: &Daemon, point: &Path, reply: Result<(), ControlError>) -> Result<(), SyncError> {
    let Err(error) = reply else { return Ok(()) };
    let is_gone = match error {
        ControlError::Unreachable { .. } => true,
        ControlError::Refused { errno, .. } if errno == Errno::AGAIN.raw_os_error() => true,
        // EIO may report lost changes, which a new mount would not report again.
        ControlError::Refused { errno, .. } => errno != Errno::IO.raw_os_error() && daemon.is_exiting(),
        _ => false,
    };
    Err(if is_gone { SyncError::NoDaemon(point.to_owned()) } else { SyncError::Commit(error) })
}

/// Sends the pages that were dirtied through mmap to the daemon.
fn write_back(point: &Path) -> io::Result<()> {
    let root = std::fs::File::open(point)?;
    rustix::fs::syncfs(&root)?;
    // The kernel delivers requests in order: once this one is answered, the daemon has read the writes.
    rustix::fs::fstatfs(&root)?;
    Ok(())
}
