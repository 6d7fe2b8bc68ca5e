//! What a mounted volume does by itself: commits, quotas, inodes that nobody uses any more.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, join, join4, select};

use super::Fs;
use crate::error::{FsError, one_line, unless_unreadable};
use crate::glock::service::Neighbours;
use crate::inode::truncate;
use crate::interrupt::patiently;
use crate::mount;
use crate::ops::directory_quota::maintenance;
use crate::quota;

/// How long what can be done later waits for each lock. The next interval tries again.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long orphans are collected. statfs(2), sync(2) and a lack of space free them at once.
const ORPHAN_BATCH: Duration = Duration::from_millis(4);

impl Fs {
    /// Runs the periodic work (commits, deletion of orphans, checkpoints) until the volume is unmounted. The host spawns
    /// it once.
    pub fn background(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let _works = self.works.lock().await;
            // What is committed in time must not wait for what needs other nodes.
            let changes = async {
                if !self.volume.options.read_only {
                    join4(
                        self.commit_in_time(),
                        self.commit_when_idle(),
                        self.tidy_up(),
                        self.maintain_directory_quotas(),
                    )
                    .await;
                }
            };
            let stop = async { drop(select(self.until_stopped(), pin!(self.until_withdrawn())).await) };
            let work = join(changes, crate::prefetch::serve(&self.volume, stop));
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                // Nobody commits any more, so nothing may look as if it had been.
                self.volume.disk.health.withdraw(&FsError::Bug("the background task panicked"));
            }
        })
    }

    /// Makes everything durable at each interval, and before the log is full.
    async fn commit_in_time(&self) {
        let (journal, interval) = (&self.volume.journal, self.volume.options.commit_interval);
        // Kept across the other events, which may come faster than it ends.
        let mut sleep = self.volume.env.sleep(interval);
        loop {
            let pressure = pin!(journal.pressure.notified());
            let done = match select(self.until_stopped(), select(&mut sleep, pressure)).await {
                Either::Left(_) => return,
                Either::Right((Either::Left(_), _)) => {
                    sleep = self.volume.env.sleep(interval);
                    journal.sync().await
                }
                Either::Right((Either::Right(_), _)) => journal.work_ahead().await,
            };
            if !self.goes_on(done) {
                return;
            }
        }
    }

    /// Frees what nobody uses any more, and adds what this node has counted to the files of all.
    async fn tidy_up(&self) {
        let interval = self.volume.options.commit_interval;
        let (mut sleep, mut quantum) = (self.volume.env.sleep(interval), self.quota_quantum());
        let (mut known, mut freed_at) = (None, None);
        if !self.goes_on(self.if_open(mount::survey::survey(&self.volume)).await) {
            return;
        }
        loop {
            let orphan = pin!(self.orphans_due(freed_at));
            let done = match select(self.until_stopped(), select(&mut sleep, select(&mut quantum, orphan))).await {
                Either::Left(_) => return,
                Either::Right((Either::Left(_), _)) => {
                    sleep = self.volume.env.sleep(interval);
                    self.volume.refs.look_elsewhere();
                    self.volume.prune_orphans();
                    if self.volume.refs.orphans() > 0 {
                        // The last attempt was put off.
                        self.volume.refs.wake.notify_one();
                    }
                    self.goes_on(self.if_open(truncate::finish_abandoned(&self.volume)).await);
                    self.goes_on(self.if_open(crate::peers::deferred::release_all(&self.volume)).await);
                    let restored = self.if_open(crate::peers::inode::restore_checksums(&self.volume)).await;
                    restored.and(self.look_at_others(&mut known).await)
                }
                Either::Right((Either::Right((Either::Left(_), _)), _)) => {
                    quantum = self.quota_quantum();
                    self.if_open(quota::sync(&self.volume)).await
                }
                Either::Right((Either::Right((Either::Right(_), _)), _)) => {
                    let done = self.if_open(async { self.volume.delete_orphans().await.map(drop) }).await;
                    freed_at = Some(self.volume.env.monotonic());
                    done
                }
            };
            if !self.goes_on(done) {
                return;
            }
        }
    }

    /// Returns when there are orphans to free. While they come in quick succession, as from `rm -r`, they are collected
    /// first: waking a thread for each costs more than freeing it. `freed_at` is the end of the previous batch.
    async fn orphans_due(&self, freed_at: Option<Duration>) {
        self.volume.refs.wake.notified().await;
        let pause = freed_at.map(|at| self.volume.env.monotonic().saturating_sub(at));
        // A host without a monotonic clock measures no pause.
        if pause.is_some_and(|pause| !pause.is_zero() && pause < ORPHAN_BATCH) {
            // Restored, in case this wait is cancelled.
            self.volume.refs.wake.notify_one();
            self.volume.env.sleep(ORPHAN_BATCH).await;
            self.volume.refs.wake.notified().await;
        }
    }

    /// Lets the others know how much of the volume is free, and does what those have left that are gone. `known`: the others at the last
    /// time.
    async fn look_at_others(&self, known: &mut Option<Neighbours>) -> Result<(), FsError> {
        // If another node was in the way at first, or one has gone.
        self.if_open(mount::survey::survey(&self.volume)).await?;
        self.goes_on(self.if_open(maintenance::correct_format(&self.volume)).await);
        if !self.is_shared() {
            return Ok(());
        }
        self.if_open(mount::counts::fold(&self.volume)).await?;
        self.goes_on(self.publish_directory_usage().await);
        let neighbours = self.volume.glocks.neighbours();
        self.volume.patience.recover();
        if *known == neighbours {
            return Ok(());
        }
        // Some may have died. Who unmounts does it himself.
        let Ok(_turn) = self.volume.settling.try_lock() else { return Ok(()) };
        if self.volume.gate.is_open_for_good() {
            return Ok(());
        }
        let take_over = async {
            mount::counts::take_over(&self.volume).await?;
            self.volume.quotas.directories.request_maintenance();
            *known = neighbours;
            Ok(())
        };
        self.if_open(take_over).await
    }

    pub(super) fn until_stopped(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let mut stopped = self.stopped.subscribe();
        Box::pin(async move { _ = stopped.wait_for(|stopped| *stopped).await })
    }

    /// Work that another node may be in the way of: then it is put off.
    async fn patiently(&self, work: impl Future<Output = Result<(), FsError>>) -> Result<(), FsError> {
        patiently(&self.volume.env, PATIENCE, work).await.map(|_| ())
    }

    /// The same for what changes the volume: not while changes are held back or refused.
    pub(super) async fn if_open(&self, work: impl Future<Output = Result<(), FsError>>) -> Result<(), FsError> {
        match self.volume.gate.try_pass() {
            Some(_passage) if !self.volume.is_read_only() => self.patiently(work).await,
            _ => Ok(()),
        }
    }

    /// Ready when changes of quotas are due to go into the quota file.
    fn quota_quantum(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        if self.volume.options.quota.accounts() {
            Box::pin(async {
                let (quantum, due) =
                    (self.volume.env.sleep(self.volume.options.quota_quantum), self.volume.quotas.due.notified());
                select(quantum, pin!(due)).await;
            })
        } else {
            Box::pin(self.volume.quotas.due.notified())
        }
    }

    /// Only a withdrawal ends the background work; another error is nobody's answer, so it goes to the log.
    pub(super) fn goes_on(&self, done: Result<(), FsError>) -> bool {
        self.note(&done);
        if self.volume.disk.health.cause().is_some() {
            return false;
        }
        if let Err(error) = unless_unreadable(done) {
            tracing::error!(error = %one_line(&error), "background work failed");
        }
        true
    }
}
