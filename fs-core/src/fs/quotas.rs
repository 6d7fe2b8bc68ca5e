//! Provides the operations that administer user and group quotas. The host checks the caller's permissions.

use std::pin::pin;

use futures_util::future::{Either, select};

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::interrupt::interruptible;
use crate::mount::quota_count;
use crate::quota::{self, Quota, QuotaId, QuotaMode, QuotaSetting, SetQuota};

impl Fs {
    /// The quota mode in force: that of the volume, or else that of the mount options.
    #[must_use]
    pub fn quota_mode(&self) -> QuotaMode {
        self.volume.quotas.mode()
    }

    /// The quota mode that is stored on the volume, if any.
    #[must_use]
    pub fn quota_setting(&self) -> Option<QuotaSetting> {
        self.volume.quotas.setting()
    }

    /// Whether a count of the usage is incomplete. Each of its steps freezes the volume briefly.
    #[must_use]
    pub fn is_counting_quotas(&self) -> bool {
        self.quota_setting().is_some_and(|setting| !setting.is_counted())
    }

    /// Sets the quota mode of all nodes, durably. Counts the usage if the volume has not accounted it so far, or if
    /// `recounts`. An unmount interrupts that, and any node then starts it again.
    ///
    /// # Errors
    /// As [`Fs::freeze`]; `ReadOnly`, `Interrupted`.
    pub fn set_quota_mode(&self, mode: QuotaMode, recounts: bool) -> OpFuture<'_, ()> {
        Box::pin(async move {
            let set = Box::pin(quota_count::set_mode(&self.volume, mode, recounts));
            self.checked(interruptible(Box::new(self.stopped.subscribe()), set).await).await
        })
    }

    /// Repeats each count of the usage that no node is completing.
    pub(super) async fn finish_quota_counts(&self) {
        while let Either::Right(_) =
            select(self.until_unmounting(), pin!(self.volume.quotas.count_due.notified())).await
        {
            let count = Box::pin(quota_count::finish_abandoned(&self.volume));
            let done = interruptible(Box::new(self.stopped.subscribe()), count).await;
            let is_postponed = matches!(
                done,
                Err(FsError::Interrupted
                    | FsError::ReadOnly
                    | FsError::Frozen
                    | FsError::Unmounting
                    | FsError::Unanswered)
            );
            if !is_postponed && !self.handle_background_result(done) {
                return;
            }
        }
    }

    /// The limits and usage of a user or group.
    ///
    /// # Errors
    /// As [`quota::account`].
    pub fn quota(&self, id: QuotaId) -> OpFuture<'_, Quota> {
        Box::pin(async move { self.checked(quota::account(&self.volume, id, true).await).await })
    }

    /// The first quota of the same kind from `from` on that has usage or a limit.
    ///
    /// # Errors
    /// As [`quota::next`].
    pub fn quota_next(&self, from: QuotaId) -> OpFuture<'_, Option<Quota>> {
        Box::pin(async move { self.checked(quota::next(&self.volume, from).await).await })
    }

    /// The quotas of users, groups and directories that have a limit, among the first `records_max` records of the
    /// quota file. Usage is as of each peer's last update of that file, and no directory is locked.
    pub fn recorded_quota_limits(&self, records_max: usize) -> OpFuture<'_, Vec<Quota>> {
        Box::pin(async move { self.checked(quota::recorded_limits(&self.volume, records_max).await).await })
    }

    /// Changes the limits, or sets the usage.
    ///
    /// # Errors
    /// As [`quota::set`].
    pub fn set_quota<'a>(&'a self, id: QuotaId, change: &'a SetQuota) -> OpFuture<'a, Quota> {
        Box::pin(async move {
            let result = self.with_space_retry(|| quota::set(&self.volume, id, change)).await;
            self.checked(result).await
        })
    }

    /// Brings the quota file up to date, and makes that durable.
    ///
    /// # Errors
    /// As [`quota::sync`].
    pub fn sync_quotas(&self) -> OpFuture<'_, ()> {
        Box::pin(async move {
            self.run_change(|| quota::sync(&self.volume)).await?;
            self.checked(self.volume.journal.sync().await).await
        })
    }
}
