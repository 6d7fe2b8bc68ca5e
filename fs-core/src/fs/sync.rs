//! Provides fsync(2), sync(2) and statfs(2), and the idle commit for hosts that never see sync(2).

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::mount;
use crate::types::fast::boxed;
use crate::types::{InodeNo, Statfs};

/// A node is idle after one such period without a change, so its commit starts at most two periods after the last one.
const IDLE_PERIOD: Duration = Duration::from_millis(40);

impl Fs {
    /// Returns when all changes that any node made to the file or directory before the call are durable.
    ///
    /// # Errors
    /// Device errors, `Interrupted`, `Withdrawn`.
    pub fn fsync(&self, ino: InodeNo) -> OpFuture<'_, ()> {
        boxed(move || async move {
            self.sync_peers(ino).await?;
            self.checked(self.volume.journal.sync_inode(ino).await).await
        })
    }

    /// Makes all changes of this node durable. Afterwards [`Fs::statfs`] on any node counts the space that they have
    /// freed.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub fn sync(&self) -> OpFuture<'_, ()> {
        boxed(move || async move {
            // A failure to update the free space must not prevent the commit.
            self.handle_background_result(self.publish_free_space().await);
            self.handle_background_result(self.if_writable(crate::peers::deferred::demote_all(&self.volume)).await);
            self.checked(self.volume.journal.sync().await).await
        })
    }

    /// # Errors
    /// `Withdrawn`.
    pub fn statfs(&self) -> OpFuture<'_, Statfs> {
        boxed(move || async move {
            self.volume.disk.health.check()?;
            self.handle_background_result(self.free_queued_orphans().await);
            self.checked(mount::counts::refresh_with_timeout(&self.volume).await).await?;
            let counts = self.volume.counts();
            let number = |count: i64| u64::try_from(count).unwrap_or(0);
            Ok(Statfs {
                block_size_bytes: self.volume.block_size().bytes_u32(),
                blocks_total: number(counts.total),
                blocks_free: number(counts.free),
                inodes_used: number(counts.dinodes),
                name_max_bytes: 255,
            })
        })
    }

    /// As [`Fs::fsync`], except for timestamps.
    ///
    /// # Errors
    /// Device errors, `Interrupted`, `Withdrawn`.
    pub fn fdatasync(&self, ino: InodeNo) -> OpFuture<'_, ()> {
        boxed(move || async move {
            // In deferred mode, the completed writes of all nodes have reached the disk. A node that has written keeps
            // that mode. Any other makes the peers flush their own writes.
            if self.volume.glocks.has(Name::deferred(ino), Mode::Shared) && self.volume.journal.has_unflushed_data() {
                return self.checked(self.volume.journal.flush_for_peers().await).await;
            }
            self.sync_peers(ino).await?;
            self.checked(self.volume.journal.sync_inode_data(ino).await).await
        })
    }

    /// Makes this node's changes durable. Unlike [`Fs::sync`], it needs no peer.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    #[doc(hidden)]
    pub fn commit(&self) -> OpFuture<'_, ()> {
        boxed(move || self.volume.journal.sync())
    }

    /// Records the times of this node's writes in deferred mode, just before it leaves without having reached its peers.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    #[doc(hidden)]
    pub fn write_times_without_peers(&self) -> OpFuture<'_, ()> {
        boxed(move || crate::peers::deferred::write_times_without_peers(&self.volume))
    }

    /// Makes the peers' changes of `ino` durable with a call, or by taking its glock: a peer writes back before it
    /// demotes.
    pub(super) async fn sync_peers(&self, ino: InodeNo) -> Result<(), FsError> {
        if let Some(shipped) = self.try_shipping(ino, || self.ship_sync(ino)).await {
            return shipped;
        }
        let lock = Name::inode(ino);
        if self.is_shared() && !self.volume.glocks.has(lock, Mode::Shared) && !mutant!(FsyncWithoutGlock) {
            drop(self.volume.glocks.lock(lock, Mode::Shared).await?);
        }
        Ok(())
    }

    /// From now on [`Fs::background`] starts a commit within 100 ms of the node going idle.
    pub fn enable_idle_commit(&self) {
        self.volume.journal.activity.watch();
    }

    /// Commits whenever changes pause, until the volume is unmounted.
    pub(super) async fn commit_when_idle(&self) {
        let journal = &self.volume.journal;
        loop {
            let idle = pin!(journal.activity.until_idle(&*self.volume.env, IDLE_PERIOD));
            if matches!(select(self.until_stopped(), idle).await, Either::Left(_)) {
                return;
            }
            if !self.handle_background_result(journal.sync().await) {
                return;
            }
        }
    }

    /// Frees the orphans that are queued for the background work, so that the free space includes them.
    pub(super) async fn free_queued_orphans(&self) -> Result<(), FsError> {
        let is_pending = self.volume.refs.orphans() > 0 || self.volume.deleting.try_lock().is_err();
        if !is_pending || !self.has_background_work() {
            return Ok(());
        }
        self.if_writable(async { self.volume.delete_orphans().await.map(drop) }).await
    }

    /// Brings the free space up to date for this node and its peers. Each lock wait has a timeout.
    pub(super) async fn publish_free_space(&self) -> Result<(), FsError> {
        self.free_queued_orphans().await?;
        if self.is_shared() && self.has_background_work() {
            self.if_writable(mount::counts::fold(&self.volume)).await?;
            self.publish_directory_usage().await?;
        }
        Ok(())
    }

    /// Whether [`Fs::background`] is running and can make progress. Callers only do its work earlier than it would.
    fn has_background_work(&self) -> bool {
        !*self.stopped.borrow() && self.background_running.try_lock().is_err() && self.volume.glocks.is_lease_valid()
    }
}
