//! Reclaims space and retries before an operation fails with ENOSPC or EDQUOT. It also handles retries after lock
//! contention.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::alloc::trim::TrimExclusionGuard;
use crate::error::FsError;
use crate::glock::interrupt::{unless_interrupted, with_lock_timeout};
use crate::glock::served;
use crate::ops::free_status::{FreeWatch, POLL_INTERVAL};
use crate::volume::Volume;

/// The retry state of one operation or of one of its steps: the remedies that have been tried.
pub(crate) struct SpaceRetry<'v> {
    volume: &'v Volume,
    /// Keeps trims from making free blocks unavailable, from the first ENOSPC on.
    no_trim: Option<TrimExclusionGuard<'v>>,
    has_reclaimed_for_quota: bool,
    watch: FreeWatch,
    /// When the operation began to wait for frees that no node reports.
    short_since_ms: Option<i64>,
    /// No further space is to be expected.
    is_full: bool,
    /// How often the operation has met a glock that a peer holds.
    contended: u32,
}

/// How long reclaiming waits for each glock.
const RECLAIM_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many conflicts with peers, the operation halves its request, so that one resource group may satisfy it.
const CONTENDED_MAX: u32 = 4;
/// How long an operation at a directory quota waits for frees, which may all belong to other directories.
const QUOTA_WAIT_MAX: Duration = Duration::from_secs(2);

impl<'v> SpaceRetry<'v> {
    /// The state before the first failure.
    pub(crate) fn new(volume: &'v Volume) -> Self {
        Self {
            volume,
            no_trim: None,
            has_reclaimed_for_quota: false,
            watch: FreeWatch::default(),
            short_since_ms: None,
            is_full: false,
            contended: 0,
        }
    }

    /// Prepares another attempt after `error`. For lack of space it first reclaims space, then waits while nodes free
    /// some, and then halves `blocks`, the size of the request. For `Contended` it waits for the glock.
    ///
    /// `Ok` means that the caller should try again, even if nothing was reclaimed: the background task may have freed
    /// space meanwhile.
    ///
    /// # Errors
    /// `error` if it is of another kind, or if all remedies have been tried; read and journal errors.
    pub(crate) async fn prepare(&mut self, error: FsError, blocks: &mut u64) -> Result<(), FsError> {
        match error {
            // A peer's change must stay one transaction. If space is short, the peer runs it itself.
            error if served::is_serving() => return self.volume.wait_for_lock(error).await,
            FsError::NoSpace if self.no_trim.is_none() => {
                self.volume.refs.requeue_used_elsewhere();
                self.with_lock_timeout(self.volume.reclaim()).await?;
                self.no_trim = Some(self.volume.trimming.begin_retry().await);
            }
            FsError::QuotaExceeded { .. } if !self.has_reclaimed_for_quota => {
                self.volume.refs.requeue_used_elsewhere();
                self.with_lock_timeout(self.volume.delete_orphans()).await?;
                self.has_reclaimed_for_quota = true;
            }
            _ if self.may_wait_for_space(&error) => Box::pin(self.wait_for_space()).await?,
            FsError::NoSpace | FsError::QuotaExceeded { .. } if *blocks > 1 => *blocks /= 2,
            error => {
                self.contended += 1;
                if self.contended.is_multiple_of(CONTENDED_MAX) {
                    *blocks = (*blocks / 2).max(1);
                }
                return self.volume.wait_for_lock(error).await;
            }
        }
        Ok(())
    }

    /// In single-node mode the operation has freed all orphans itself, and no background task need exist.
    fn may_wait_for_space(&self, error: &FsError) -> bool {
        match error {
            _ if self.is_full || !self.volume.glocks.is_shared() => false,
            FsError::NoSpace => true,
            FsError::QuotaExceeded { id } => id.is_directory() && self.watch.waited < QUOTA_WAIT_MAX,
            _ => false,
        }
    }

    /// Runs `work` with a timeout on each lock wait. Freeing orphans takes their glocks while the operation may hold
    /// one, so two nodes could deadlock.
    async fn with_lock_timeout(&self, work: impl Future<Output = Result<bool, FsError>>) -> Result<(), FsError> {
        with_lock_timeout(&self.volume.env, RECLAIM_LOCK_TIMEOUT, work).await.map(drop)
    }

    /// The blocks that peers have freed, and that the statfs counters may lack.
    pub(super) const fn unpublished_blocks(&self) -> u64 {
        self.watch.unpublished_blocks
    }

    /// Pauses if a node may be freeing space. Otherwise one attempt remains, for the space freed since the last one.
    async fn wait_for_space(&mut self) -> Result<(), FsError> {
        let volume = self.volume;
        // The background task may be waiting for an inode that this operation holds.
        if volume.refs.orphans() > 0 && volume.deleting.try_lock().is_ok() {
            self.with_lock_timeout(volume.delete_orphans()).await?;
        }
        if self.watch.poll(volume).await? {
            unless_interrupted(volume.env.sleep(POLL_INTERVAL)).await?;
        } else if self.should_wait_for_peers() {
            let timeout = Duration::from_millis(volume.peer_free_timeout.0.load(Ordering::Relaxed));
            volume.env.sleep(POLL_INTERVAL.min(timeout)).await;
        } else {
            self.is_full = true;
        }
        volume.commit_frees().await.map(drop)
    }

    /// Whether to keep waiting although no node reports that it is freeing. A kernel sends the FORGET for a removed file
    /// only after unlink(2) has returned.
    fn should_wait_for_peers(&mut self) -> bool {
        let now = self.volume.env.now().as_ms();
        let waited_ms = now.abs_diff(*self.short_since_ms.get_or_insert(now));
        let is_over = waited_ms >= self.volume.peer_free_timeout.0.load(Ordering::Relaxed);
        if is_over {
            self.volume.peer_free_timeout.halve();
        }
        !is_over
    }
}
