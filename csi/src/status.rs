//! Reads the state of the pool's mount from the mount table and the control socket. Only [`is_stale`] accesses the
//! pool.

use std::path::{Path, PathBuf};
use std::time::Duration;

use control::faults::Faults;
use control::loss::Loss;
use inspect::health::mount::{ask, assess, failure, no_daemon};
use inspect::health::summarize;
use monitor::Health;
use mounts::client::Daemon;
use mounts::mountinfo;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;

/// The time limit for the daemon's replies. A daemon gives up on its peers and on the disk before this.
const REPLY_MAX: Duration = Duration::from_secs(9);

/// A client of the daemon for one round of requests.
pub(crate) fn daemon(point: &Path) -> Option<Daemon> {
    Daemon::at(point).map(|daemon| daemon.with_time_limit(REPLY_MAX))
}

/// The changes and locks that this node has lost.
pub(crate) fn own_loss(faults: Faults) -> Option<Loss> {
    faults.reports.into_iter().find(|report| report.is_local)?.loss
}

/// Whether a new daemon has made the directory that is mounted on `target` stale. Blocks.
pub(crate) fn is_stale(target: &Path) -> bool {
    rustix::fs::statx(CWD, target, AtFlags::STATX_FORCE_SYNC, StatxFlags::MODE).err() == Some(Errno::STALE)
}

/// A file that exists while the node has left the pool because it is drained.
pub(crate) fn left_marker(point: &Path) -> PathBuf {
    point.with_added_extension("left")
}

pub(crate) fn not_mounted(point: &Path) -> String {
    format!("the pool is not mounted on {}; see the log of the agent container on this node", point.display())
}

/// The health of the pool on this node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Condition {
    /// Programs block or fail. A pool that is only degraded works.
    pub(crate) is_abnormal: bool,
    /// The first line of `lunfs status`. It names no files, because the users of every volume can see it.
    pub(crate) message: String,
    /// When the node began to refuse changes, in seconds since 1970.
    pub(crate) refuses_since_s: Option<u64>,
}

impl Condition {
    pub(crate) fn read(point: &Path) -> Self {
        let Ok(Some(mount)) = mountinfo::ours_at(point) else {
            return Self { is_abnormal: true, message: not_mounted(point), refuses_since_s: None };
        };
        let symptoms = daemon(point).and_then(|daemon| daemon.symptoms().ok());
        let is_full = symptoms.is_some_and(|symptoms| symptoms.is_full());
        let place = point.to_string_lossy();
        let ((problems, healthy), faults) = match daemon(point).map(|daemon| ask(&daemon)) {
            None => ((vec![no_daemon(&place, &mount)], String::new()), None),
            Some(Err(cause)) => ((vec![failure(&place, &cause)], String::new()), None),
            Some(Ok(replies)) => (assess(&place, &mount.source, &replies), replies.faults),
        };
        let refuses_since_s =
            faults.and_then(own_loss).filter(|loss| loss.is_refusing && !loss.is_of_peer).map(|loss| loss.time_s);
        let (health, summary) = summarize(&problems, &healthy);
        Self {
            is_abnormal: is_full || refuses_since_s.is_some() || !matches!(health, Health::Healthy | Health::Degraded),
            message: format!(
                "the pool is {}{}: {summary}",
                if is_full { "full and " } else { "" },
                health.word().to_uppercase()
            ),
            refuses_since_s,
        }
    }
}
