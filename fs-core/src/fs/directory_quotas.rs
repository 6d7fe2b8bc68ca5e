//! Provides the operations on directory quotas. The host checks the caller's permissions.

use std::pin::pin;
use std::sync::atomic::Ordering;

use futures_util::future::{Either, select};

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::interrupt::interruptible;
use crate::glock::service::{Mode, Name};
use crate::ops::directory_quota::query::{self, DirectoryQuota};
use crate::ops::directory_quota::{self, maintenance};
use crate::quota::{self, Quota, SetQuota};
use crate::types::InodeNo;

impl Fs {
    /// Creates or changes the quota of `dir`; a limit of zero removes it. Returns when the tree is counted, durably.
    ///
    /// # Errors
    /// `Invalid` for the root directory or nested quotas.
    pub fn set_directory_quota<'a>(&'a self, dir: InodeNo, change: &'a SetQuota) -> OpFuture<'a, ()> {
        Box::pin(async move {
            let set = || Box::pin(directory_quota::set(&self.volume, dir, change));
            let mut result = set().await;
            if matches!(result, Err(FsError::NoSpace)) {
                self.handle_background_result(self.if_writable(async { self.volume.reclaim().await.map(drop) }).await);
                result = set().await;
            }
            self.checked(result.inspect_err(|_| self.volume.quotas.directories.request_maintenance())).await
        })
    }

    /// The directory quota that covers `ino`.
    pub fn directory_quota(&self, ino: InodeNo) -> OpFuture<'_, Option<DirectoryQuota>> {
        Box::pin(async move {
            self.handle_background_result(self.free_queued_orphans().await);
            self.checked(query::get(&self.volume, ino).await).await
        })
    }

    /// The limits and usage of the directory quota that covers `ino`. This normally needs no I/O.
    pub fn directory_account(&self, ino: InodeNo) -> OpFuture<'_, Option<Quota>> {
        Box::pin(async move { self.checked(query::account_of(&self.volume, ino).await).await })
    }

    /// The first directory quota from ID `from` on, and its path in the volume.
    pub fn next_directory_quota(&self, from: u32) -> OpFuture<'_, Option<(DirectoryQuota, Vec<u8>)>> {
        Box::pin(async move { self.checked(query::next(&self.volume, from).await).await })
    }

    /// Completes interrupted counts and recounts, as [`Fs::background`] does.
    pub fn count_directory_quotas(&self) -> OpFuture<'_, ()> {
        Box::pin(async move { self.checked(maintenance::finish_walks(&self.volume).await).await })
    }

    pub(super) async fn maintain_directory_quotas(&self) {
        let directories = &self.volume.quotas.directories;
        while let Either::Right(_) = select(self.until_unmounting(), pin!(directories.maintenance.notified())).await {
            self.handle_background_result(self.if_writable(maintenance::correct_format(&self.volume)).await);
            let walks = Box::pin(maintenance::finish_walks(&self.volume));
            let done = interruptible(Box::new(self.stopped.subscribe()), walks).await;
            if !matches!(done, Err(FsError::Interrupted | FsError::ReadOnly)) && !self.handle_background_result(done) {
                return;
            }
        }
    }

    /// Publishes this node's usage of directory quotas to its peers.
    pub(super) async fn publish_directory_usage(&self) -> Result<(), FsError> {
        if self.volume.quotas.directories.known_serial().is_none() {
            return Ok(());
        }
        if self.volume.quotas.is_blocked.load(Ordering::Relaxed) {
            return self.volume.quotas.lock_with_timeout(&self.volume.env, &self.volume.glocks).await.map(drop);
        }
        self.if_writable(quota::sync(&self.volume)).await?;
        // A peer's first allocation in a quota needs this glock, and would wait if this node failed while holding it.
        if self.is_shared() && self.volume.glocks.has(Name::QUOTAS, Mode::Exclusive) {
            self.volume.glocks.demote_queue().add(Name::QUOTAS, Mode::Shared);
        }
        Ok(())
    }
}
