//! Provides fsync(2), sync(2) and statfs(2).

use std::sync::atomic::Ordering;

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::mount;
use crate::types::fast::boxed;
use crate::types::{InodeNo, Statfs};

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
            Ok(self.known_statfs())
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
    pub fn commit(&self) -> OpFuture<'_, ()> {
        boxed(move || self.volume.journal.sync())
    }

    /// Records the times of this node's writes in deferred mode, just before it leaves without having reached its peers.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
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

    /// From now on each change is durable when its operation returns, as on a `sync` mount. This is for a host that
    /// sync(2) does not reach. Earlier changes need a [`Fs::commit`].
    pub fn make_synchronous(&self) {
        self.volume.is_made_synchronous.store(true, Ordering::SeqCst);
    }

    /// Whether [`Fs::make_synchronous`] has been called.
    #[must_use]
    pub fn is_made_synchronous(&self) -> bool {
        self.volume.is_made_synchronous.load(Ordering::SeqCst)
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
        !*self.stopped.borrow()
            && self.background_running.try_lock().is_err()
            && self.volume.glocks.service.is_lease_valid()
    }
}
