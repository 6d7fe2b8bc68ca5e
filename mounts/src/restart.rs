//! The client side of `lunfs restart`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster::area::release;
use control::Command;
use serde::{Deserialize, Serialize};
use support::proc;
use support::progress;

use crate::client::{ControlError, Daemon};
use crate::connection;
use crate::registry::Registered;

pub(crate) const POLL: Duration = Duration::from_millis(10);
/// Longer than the grace period, and than leaving and joining can take.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(120);

/// How a daemon has taken over its mount from an earlier one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The release of the daemon.
    pub version: String,
    /// Its process.
    pub pid: u32,
    /// The earlier daemon has exited for a restart, with all changes on the disk. Otherwise it has died or was evicted.
    pub is_restart: bool,
    /// How long requests have waited during the restart.
    pub pause_ms: Option<u64>,
    /// Open file descriptions, including directories.
    pub open_files: usize,
    /// Those that fail with EIO, because they may have lost writes or a lock.
    pub revoked_files: usize,
    /// File locks that were kept.
    pub file_locks: usize,
    /// It was a restart, and has kept all file locks and deleted open files.
    pub is_intact: bool,
}

/// Why a restart has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    /// The daemon cannot be reached, or has refused. It goes on serving.
    #[error(transparent)]
    Control(#[from] ControlError),
    /// This daemon or a peer has the given release, which precedes 0.5.0. The daemon goes on serving.
    #[error(
        "this node or a peer runs lunfs {0}, which this program can neither replace nor join; upgrade that node to \
         0.5.0 first, or unmount the volume on all nodes and mount it again"
    )]
    OldRelease(String),
    /// The path of this program is unknown.
    #[error("cannot locate the lunfs executable")]
    Program(#[source] std::io::Error),
    /// The mount has ended.
    #[error("the volume was unmounted meanwhile")]
    Unmounted,
    /// The guardian keeps trying.
    #[error("no new daemon has taken over yet, and programs wait for one; see 'journalctl -t lunfs'")]
    Pending,
    /// The guardian has fallen back to its own executable.
    #[error("{} has failed to take over, so the previous release serves again, and file locks may be lost; see 'journalctl -t lunfs'", .0.display())]
    FellBack(PathBuf),
}

/// Replaces the daemon of `spec` with this program, and waits until the new one serves. Also returns the mount point.
///
/// # Errors
/// [`RestartError`]
pub fn restart(spec: &Path) -> Result<(PathBuf, Takeover), RestartError> {
    let old = Daemon::of(spec)?;
    check_releases(&old)?;
    let program = std::env::current_exe().map_err(RestartError::Program)?;
    let request = Command::Restart { program: program.clone(), ledger_versions: control::LEDGER_VERSIONS.into() };
    let _reporting = progress::report(|| Some("for the daemon to restart; see 'journalctl -t lunfs'".to_owned()));
    match old.call(request) {
        // It may exit before it has sent the reply.
        Ok(_) | Err(ControlError::Unreachable { .. }) if old.is_exiting() => {}
        result => drop(result?),
    }
    let fs = old.registered.fs();
    let old_pid = old.registered.record.pid;
    let began = Instant::now();
    while began.elapsed() < WAIT_MAX {
        if fs.is_none_or(|fs| connection::is_alive(fs) == Some(false)) {
            return Err(RestartError::Unmounted);
        }
        let new = fs.and_then(Registered::of).filter(|new| new.record.pid != old_pid).map(Daemon::from);
        if let Some(takeover) = new.and_then(|new| new.takeover().ok().flatten()) {
            let is_other = proc::link(takeover.pid, "exe").is_ok_and(|it| it != program);
            return if is_other {
                Err(RestartError::FellBack(program))
            } else {
                Ok((old.mounted_on().to_owned(), takeover))
            };
        }
        std::thread::sleep(POLL);
    }
    Err(RestartError::Pending)
}

/// Refuses a restart of or beside a release before 0.5.0. Such a daemon would accept the request and exit, and the
/// mount would lose its file locks when the new daemon fails.
fn check_releases(daemon: &Daemon) -> Result<(), RestartError> {
    let versions = match daemon.roster() {
        Ok(roster) => roster.versions,
        // The mount has no cluster, and the refusal of the restart says so.
        Err(ControlError::Refused { .. }) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let old = versions.into_values().find(|it| !release::is_supported(it));
    old.map_or(Ok(()), |version| Err(RestartError::OldRelease(version)))
}

impl Daemon {
    /// How this daemon has taken over the mount. `None`: it is the first one.
    ///
    /// # Errors
    /// As [`control::Client::call`].
    pub(crate) fn takeover(&self) -> Result<Option<Takeover>, ControlError> {
        self.reply_to(Command::Takeover)
    }

    pub(crate) fn is_exiting(&self) -> bool {
        let current = self.registered.fs().and_then(Registered::of).filter(Registered::is_serving);
        current.is_none_or(|found| found.record.pid != self.registered.record.pid)
    }
}
