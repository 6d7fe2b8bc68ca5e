//! Implements the old daemon's part of `lunfs restart`: quiesces the FUSE connection, so that no program sees an error.
//!
//! Every step before [`Tracker::close`] is undone if the restart is refused. Afterwards the daemon unmounts the volume,
//! writes a [`RestartNote`] to the ledger and exits, and its guardian starts the new daemon.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::LEDGER_VERSIONS;
use fs_core::fs::Fs;
use fuse::Notifier;
use fuse_mount::coherence::KernelCache;
use fuse_mount::file_locks::{FileLocks, Protection};
use fuse_mount::takeover::{Ledger, Tracker};
use mounts::mountinfo::FsId;
use node::error::one_line;
use node::linux::clock::now;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::budget;
use super::guardian_handle::GuardianHandle;
use super::services::MountServices;
use crate::guardian::machine::Ending;
use crate::previous_release::NoteLocks;

/// A running request may depend on a deferred one. So a pause in which the running requests do not finish is abandoned,
/// and retried with twice the limit.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const TRY_FOR: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(1);
/// Each inode lengthens the pause, in which the daemon invalidates its attributes and releases its glock. Beyond this
/// number, the unused ones are evicted before the pause.
const INODES_KEPT_MAX: usize = 16_384;
/// A full cache takes a few seconds. After this time, the rest is left to the pause.
const EVICTION_MAX: Duration = Duration::from_secs(60);

/// The state that a daemon passes to the guardian and the next daemon when it exits for a restart. Its JSON belongs to
/// the ledger's version.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RestartNote {
    /// The executable of the next daemon.
    pub(super) program: PathBuf,
    /// When requests began to wait, in microseconds on the lease clock.
    pub(super) paused_at: u64,
    pub(super) protection: Option<Protection>,
    #[serde(skip_deserializing)]
    locks: NoteLocks,
    /// Unlinked files may be open.
    pub(super) has_orphans: bool,
}

impl RestartNote {
    pub(super) fn of(ledger: &Ledger) -> Option<Self> {
        serde_json::from_slice(&ledger.note()?).ok()
    }
}

/// The parts of a daemon that a restart involves.
pub(crate) struct DaemonRestart {
    pub(super) fs: Arc<Fs>,
    pub(super) mount: FsId,
    pub(super) tracker: Arc<Tracker>,
    pub(super) kernel: Notifier,
    pub(super) cache: Arc<KernelCache>,
    pub(super) locks: Arc<FileLocks>,
    pub(super) services: Arc<MountServices>,
    pub(super) guardian: Arc<GuardianHandle>,
    pub(super) in_progress: tokio::sync::Mutex<()>,
    /// Set when the restart can no longer be refused.
    pub(super) note: Mutex<Option<RestartNote>>,
}

impl DaemonRestart {
    /// Stops serving so that the executable `program`, which supports `ledger_versions`, can take over. Returns when
    /// the daemon has stopped serving.
    ///
    /// # Errors
    /// The reason why the restart is refused. The daemon continues to serve.
    pub(crate) async fn run(self: &Arc<Self>, program: PathBuf, ledger_versions: &[u64]) -> Result<(), String> {
        if !LEDGER_VERSIONS.iter().all(|version| ledger_versions.contains(version)) {
            return Err(
                "this program cannot take over from the running daemon; unmount the volume and mount it again".into()
            );
        }
        let _in_progress =
            self.in_progress.try_lock().ok().filter(|_| !self.tracker.is_closed()).ok_or("a restart is in progress")?;
        self.check_healthy()?;
        tracing::info!(program = %program.display(), "restarting the daemon");
        self.cache.set_uncached(true);
        let stopped = self.stop(program).await;
        if let Err(cause) = &stopped {
            tracing::warn!("restart refused: {cause}");
            self.cache.set_uncached(false);
            self.fs.end_drain();
            self.services.resume();
        }
        stopped
    }

    fn check_healthy(&self) -> Result<(), String> {
        if self.fs.is_frozen() && self.fs.is_counting_quotas() {
            Err("quotas are being counted; try again when 'lunfs status' no longer says so".into())
        } else if self.fs.is_frozen() {
            Err("the volume is frozen; run 'lunfs thaw' first".into())
        } else if self.fs.withdrawn().is_some() || !self.tracker.ledger().is_complete() {
            Err("the mount has failed; see 'lunfs status'".into())
        } else {
            Ok(())
        }
    }

    async fn stop(self: &Arc<Self>, program: PathBuf) -> Result<(), String> {
        // Requests are still served during these waits.
        if self.fs.inode_count() > INODES_KEPT_MAX {
            timeout(EVICTION_MAX, budget::evict_unused(&self.fs, self.mount)).await.ok();
        }
        tracing::debug!("restart: waiting for cached dentries to expire");
        tokio::time::sleep(self.cache.time_until_expiry(self.tracker.ledger())).await;
        tracing::debug!("restart: moving services away and writing changes in place");
        if !self.services.drain().await {
            return Err("a service has not stopped; see 'lunfs service list'".into());
        }
        self.fs.drain().await.map_err(|error| format!("cannot write the journal: {}", one_line(&error)))?;
        tracing::debug!("restart: beginning the grace period");
        let announcement = self.locks.grace.begin().await.map_err(|cause| format!("{cause}; try again later"))?;
        match self.pause(&announcement.protection).await {
            Ok(paused_at) => {
                let protection = announcement.protection.as_ref().ok().copied();
                announcement.keep();
                *self.note.lock() = Some(RestartNote {
                    program,
                    paused_at,
                    protection,
                    locks: NoteLocks::default(),
                    has_orphans: false,
                });
                let restart = Arc::clone(self);
                let close = move || restart.transfer_connection(Ending::Restart);
                tokio::task::spawn_blocking(close).await.map_err(|error| error.to_string())
            }
            Err(cause) => {
                drop(announcement);
                self.tracker.resume();
                self.locks.grace.end().await;
                Err(cause)
            }
        }
    }

    /// Defers new requests, and waits until no request runs and the kernel has no page of an open file. Returns the
    /// time at which the pause began.
    async fn pause(&self, protection: &Result<Protection, Vec<String>>) -> Result<u64, String> {
        let began = Instant::now();
        let mut limit = FIRST_PAUSE;
        loop {
            let paused_at = now().0;
            tracing::debug!(limit_ms = limit.as_millis(), "restart: waiting for running requests");
            self.tracker.pause();
            let quiesce = async {
                self.until_idle().await;
                let invalidations = self.cache.invalidate_open_files().await;
                self.until_idle().await;
                invalidations
            };
            if let Ok(invalidations) = timeout(limit, quiesce).await {
                self.check_healthy()?;
                if let Err(absent) = protection
                    && (!self.tracker.ledger().granted(true).is_empty() || self.fs.has_orphans_in_use())
                {
                    return Err(format!(
                        "programs hold file locks or deleted files, which {} cannot reserve during a restart; upgrade \
                         lunfs there first, or stop those programs",
                        absent.join(", ")
                    ));
                }
                self.cache.invalidate_all_attributes();
                // Leaking the guards keeps the kernel from caching pages again.
                std::mem::forget(invalidations);
                return Ok(paused_at);
            }
            if began.elapsed() > TRY_FOR {
                return Err("requests in progress have not completed; see 'lunfs locks' and try again later".into());
            }
            self.tracker.resume();
            limit = (limit * 2).min(PAUSE_MAX);
            tokio::time::sleep(FIRST_PAUSE).await;
        }
    }

    async fn until_idle(&self) {
        while !self.tracker.is_idle() || self.kernel.is_busy() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Transfers the FUSE connection to the guardian. Blocks.
    pub(super) fn transfer_connection(&self, ending: Ending) {
        tracing::debug!("leaving the connection to the guardian");
        self.tracker.close();
        self.guardian.dismiss(ending);
    }

    /// Whether the daemon is exiting for a restart.
    pub(super) fn is_committed(&self) -> bool {
        self.note.lock().is_some()
    }

    /// Completes the restart note and stores it in the ledger. The volume must be closed, and no request may run.
    pub(super) fn write_note(&self) {
        let Some(note) = self.note.lock().take() else { return };
        let note = serde_json::to_vec(&RestartNote { has_orphans: self.fs.has_orphans_in_use(), ..note });
        if let Err(error) = note.map_err(Into::into).and_then(|note| self.tracker.ledger().leave_note(&note)) {
            tracing::error!(%error, "cannot pass the file locks to the new daemon; their descriptors will fail with EIO");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::takeover::MountDescription;
    use super::*;

    #[test]
    fn the_json_of_ledger_version_1_is_unchanged() {
        let note = |locks: &str| {
            let start = r#"{"program":"/bin/lunfs","paused_at":1,"protection":{"admissions":2,"until":3}"#;
            format!(r#"{start},"locks":[{locks}],"has_orphans":false}}"#)
        };
        let lock = r#"{"node":9,"handle":8,"owner":7,"start":0,"end":6,"exclusive":true,"pid":5,"flock":false}"#;
        let description = r#"{"fs":[7,1],"mount_id":4,"is_fuseblk":true,"volume":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,1]}"#;
        assert_eq!(LEDGER_VERSIONS, [1, 2, 3]);
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<RestartNote>(&note(lock)).unwrap()).unwrap(),
            note("")
        );
        let parsed: MountDescription = serde_json::from_str(description).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), description);
    }
}
