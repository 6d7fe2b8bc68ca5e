//! Runs the background work of a mounted volume: periodic commits, quota and statfs updates, and freeing orphans.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join, join4, select};

use super::Fs;
use crate::error::{FsError, one_line, unless_unreadable};
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::service::JournalWriters;
use crate::inode::truncate;
use crate::ops::directory_quota::maintenance;
use crate::{mount, quota};

/// How long deferrable work waits for each glock. The next interval tries again.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long orphans accumulate before they are freed as a batch. statfs(2), sync(2) and ENOSPC free them at once.
const ORPHAN_BATCH: Duration = Duration::from_millis(4);

impl Fs {
    /// Runs the periodic work (commits, deletion of orphans, checkpoints) until the volume is unmounted. The host
    /// spawns it once.
    pub fn background(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let _running = self.background_running.lock().await;
            // Commits run in their own loops, so that they never wait for work that needs a peer.
            let changes = async {
                if !self.volume.options.read_only {
                    join4(
                        self.commit_periodically(),
                        self.checkpoint_when_due(),
                        self.run_maintenance(),
                        join(self.maintain_directory_quotas(), self.finish_quota_counts()),
                    )
                    .await;
                }
            };
            let stop = async { drop(select(self.until_unmounting(), pin!(self.until_withdrawn())).await) };
            let work = join(join(changes, self.retry_orphans()), crate::prefetch::serve(&self.volume, stop));
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                // Without this task nothing is committed, so later operations must not appear to succeed.
                self.volume.disk.health.withdraw(&FsError::Bug("the background task panicked"));
            }
        })
    }

    /// Makes all changes durable at each commit interval, and writes back or commits under journal pressure.
    async fn commit_periodically(&self) {
        let journal = &self.volume.journal;
        let interval = self.volume.options.commit_interval;
        // The timer is kept across iterations, or frequent other events would keep restarting it.
        let mut sleep = self.volume.env.sleep(interval);
        loop {
            let pressure = pin!(journal.pressure.notified());
            let done = match select(self.until_unmounting(), select(&mut sleep, pressure)).await {
                Either::Left(_) => return,
                Either::Right((Either::Left(_), _)) => {
                    sleep = self.volume.env.sleep(interval);
                    let synced = journal.sync().await;
                    journal.age_transactions();
                    synced
                }
                Either::Right((Either::Right(_), _)) => journal.relieve_pressure().await,
            };
            if !self.handle_background_result(done) {
                return;
            }
        }
    }

    async fn checkpoint_when_due(&self) {
        let journal = &self.volume.journal;
        while let Either::Right(_) = select(self.until_unmounting(), pin!(journal.checkpoint_due.notified())).await {
            let written = journal.checkpoint_if_due().await;
            if matches!(written, Ok(true)) {
                journal.checkpoint_due.notify_one();
            }
            if !self.handle_background_result(written.map(drop)) {
                return;
            }
        }
    }

    /// Frees orphans, finishes abandoned truncations, and adds this node's statfs and quota changes to the shared
    /// files.
    async fn run_maintenance(&self) {
        let interval = self.volume.options.commit_interval;
        let mut sleep = self.volume.env.sleep(interval);
        let mut quantum = self.quota_quantum();
        let mut known = None;
        let mut freed_at = None;
        if !self.handle_background_result(self.if_writable(mount::orphan_scan::run(&self.volume)).await) {
            return;
        }
        loop {
            let orphan = pin!(self.orphans_due(freed_at));
            let done = match select(self.until_unmounting(), select(&mut sleep, select(&mut quantum, orphan))).await {
                Either::Left(_) => return,
                Either::Right((Either::Left(_), _)) => {
                    sleep = self.volume.env.sleep(interval);
                    if self.is_counting_quotas() {
                        self.volume.quotas.count_due.notify_one();
                    }
                    self.volume.refs.requeue_used_elsewhere();
                    self.volume.prune_orphans();
                    if self.volume.refs.orphans() > 0 {
                        // The last attempt was deferred.
                        self.volume.refs.wake.notify_one();
                    }
                    self.handle_background_result(self.if_writable(truncate::finish_abandoned(&self.volume)).await);
                    self.handle_background_result(
                        self.if_writable(crate::peers::deferred::demote_all(&self.volume)).await,
                    );
                    let restored = self.if_writable(crate::peers::inode::restore_checksums(&self.volume)).await;
                    restored.and(self.publish_and_clean_up(&mut known).await)
                }
                Either::Right((Either::Right((Either::Left(_), _)), _)) => {
                    quantum = self.quota_quantum();
                    self.if_writable(quota::sync(&self.volume)).await
                }
                Either::Right((Either::Right((Either::Right(_), _)), _)) => {
                    let done = self.if_writable(async { self.volume.delete_orphans().await.map(drop) }).await;
                    freed_at = Some(self.volume.env.monotonic());
                    done
                }
            };
            if !self.handle_background_result(done) {
                return;
            }
        }
    }

    /// Returns when there are orphans to free. While they come in quick succession, as from `rm -r`, they accumulate
    /// first: waking a thread for each costs more than freeing it. `freed_at` is the end of the previous batch.
    async fn orphans_due(&self, freed_at: Option<Duration>) {
        self.volume.refs.wake.notified().await;
        let pause = freed_at.map(|at| self.volume.env.monotonic().saturating_sub(at));
        // A host without a monotonic clock measures no pause.
        if pause.is_some_and(|pause| !pause.is_zero() && pause < ORPHAN_BATCH) {
            // Restores the notification, in case this wait is cancelled.
            self.volume.refs.wake.notify_one();
            self.volume.env.sleep(ORPHAN_BATCH).await;
            self.volume.refs.wake.notified().await;
        }
    }

    /// Runs a pending orphan scan, publishes this node's statfs changes and directory quota usage, and cleans up after
    /// peers that have left or failed. `known` is the membership at the last cleanup.
    async fn publish_and_clean_up(&self, known: &mut Option<JournalWriters>) -> Result<(), FsError> {
        // The scan is still pending if it timed out on a peer's glock, or if a peer has left since.
        self.if_writable(mount::orphan_scan::run(&self.volume)).await?;
        self.handle_background_result(self.if_writable(maintenance::correct_format(&self.volume)).await);
        if !self.is_shared() {
            return Ok(());
        }
        self.if_writable(mount::counts::fold(&self.volume)).await?;
        self.handle_background_result(self.publish_directory_usage().await);
        let membership = self.volume.glocks.service.journal_writers();
        self.volume.peer_free_timeout.recover();
        if *known == membership {
            return Ok(());
        }
        // The membership has changed, so a peer may have failed. If `settling` is held, the cleanup waits for the next
        // interval. An unmount does it itself.
        let Ok(_settling) = self.volume.settling.try_lock() else { return Ok(()) };
        if self.volume.gate.is_open_for_good() {
            return Ok(());
        }
        let clean_up = async {
            mount::counts::clean_up_after_peers(&self.volume).await?;
            self.volume.quotas.directories.request_maintenance();
            *known = membership;
            Ok(())
        };
        self.if_writable(clean_up).await
    }

    /// Runs work that changes the volume and may conflict with a peer. If a lock wait times out, the work is abandoned
    /// without an error. Skips it while the volume is frozen or read-only.
    pub(super) async fn if_writable(&self, work: impl Future<Output = Result<(), FsError>>) -> Result<(), FsError> {
        match self.volume.gate.try_pass() {
            Some(_permit) if !self.volume.is_read_only() => {
                with_lock_timeout(&self.volume.env, LOCK_TIMEOUT, work).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Ready when the pending quota changes are due to be written to the quota file.
    fn quota_quantum(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        if self.volume.quotas.mode().accounts() {
            Box::pin(async {
                let quantum = self.volume.env.sleep(self.volume.options.quota_quantum);
                let due = self.volume.quotas.fold_requested.notified();
                select(quantum, pin!(due)).await;
            })
        } else {
            Box::pin(self.volume.quotas.fold_requested.notified())
        }
    }

    /// Handles the result of background work, and returns whether that work continues: only a withdrawal ends it. Other
    /// errors have no caller to return to, so they are logged.
    pub(super) fn handle_background_result(&self, done: Result<(), FsError>) -> bool {
        self.handle_error(&done);
        if self.volume.disk.health.cause().is_some() {
            return false;
        }
        if let Err(error) = unless_unreadable(done) {
            tracing::error!(error = %one_line(&error), "background work failed");
        }
        true
    }
}
