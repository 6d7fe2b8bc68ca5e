//! Provides the operations that administer user and group quotas. The host checks the caller's permissions.

use super::{Fs, OpFuture};
use crate::quota::{self, Quota, QuotaId, SetQuota};

impl Fs {
    /// The quota mode of the mount.
    #[must_use]
    pub const fn quota_mode(&self) -> quota::QuotaMode {
        self.volume.quotas.mode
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
