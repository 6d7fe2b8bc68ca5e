//! Provides the operations for a host whose open files outlive this mount, and are taken over by the next one.

use tokio::sync::MutexGuard;

use super::{Fs, OpFuture};
use crate::error::FsError;
use crate::glock::service::{Mode, Name};
use crate::journal::Unsynced;
use crate::ops::handle::{self, Orphan};
use crate::types::{Attr, InodeNo};

impl Fs {
    /// Takes a reference to the inode that an earlier mount knew by this number and generation.
    ///
    /// # Errors
    /// `Stale` if that inode is gone; read errors.
    pub fn reopen(&self, ino: InodeNo, generation: u64, orphan: Orphan) -> OpFuture<'_, Attr> {
        Box::pin(async move {
            self.checked_reference(handle::find(&self.volume, ino, Some(generation), orphan).await).await
        })
    }

    /// Records that an earlier mount has reached `ino` by `path` from `dir`, for [`Fs::path_of_lock`].
    pub fn inherit_path(&self, ino: InodeNo, dir: InodeNo, path: &[u8]) {
        self.volume.refs.inherit_path(ino, dir, path);
    }

    /// The changes of an inode that would be lost if this process ended now.
    #[must_use]
    pub fn unsynced(&self, ino: InodeNo) -> Unsynced {
        let is_written_deferred = self.volume.glocks.pending_timestamps.lock().contains_key(&ino);
        self.volume.journal.unsynced(ino, is_written_deferred)
    }

    /// Whether this node holds an inode's glock, so that no other node can have an unwritten change of it.
    #[must_use]
    pub fn holds_glock(&self, ino: InodeNo) -> bool {
        self.volume.glocks.has(Name::inode(ino), Mode::Shared)
    }

    /// The next write to `ino` may describe any earlier change of this node, as the index of a log does. Until the next
    /// sync of the node, a demotion or an fsync of the inode begins with such a sync.
    pub fn mark_shared_memory(&self, ino: InodeNo) {
        self.volume.journal.mark_shared_memory(ino);
    }

    /// Ready when changes have been written since the previous call. Only one task may wait at a time.
    pub async fn until_written(&self) {
        self.volume.journal.written.notified().await;
    }

    /// Does the slow work of an unmount while operations continue: writes all changes in place. Until
    /// [`Fs::end_drain`], writers are slowed down so that little is left for the unmount.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn drain(&self) -> Result<(), FsError> {
        self.volume.journal.set_draining(true);
        self.sync().await?;
        self.checked(self.volume.journal.empty().await).await
    }

    /// Returns to the usual limits, if no unmount follows [`Fs::drain`].
    pub fn end_drain(&self) {
        self.volume.journal.set_draining(false);
    }

    /// Prevents [`Fs::unmount`] from freeing the unlinked inodes that have references.
    pub fn keep_orphans(&self) {
        self.volume.refs.keep();
    }

    /// Whether an unlinked inode may be in use.
    #[must_use]
    pub fn has_orphans_in_use(&self) -> bool {
        self.volume.refs.has_unlinked()
    }

    /// The numbers of the unlinked inodes that this node keeps allocated.
    #[must_use]
    pub fn orphans_in_use(&self) -> Vec<u64> {
        self.volume.refs.held_unlinked().into_iter().map(|ino| ino.get()).collect()
    }

    /// Keeps this node from deallocating inodes until the returned guard is dropped.
    pub async fn suspend_deallocation(&self) -> MutexGuard<'_, ()> {
        self.volume.deleting.lock().await
    }
}
