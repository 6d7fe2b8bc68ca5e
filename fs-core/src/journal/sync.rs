//! sync, fsync and fdatasync: the data and the commit that each needs.

use super::log::Journal;
use super::pending::{Scope, owner_of};
use crate::error::FsError;
use crate::types::InodeNo;

impl Journal {
    /// Makes durable everything that was applied before the call, file data included.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn sync(&self) -> Result<(), FsError> {
        self.write_data(None).await?;
        let number = self.state.lock().running.number;
        self.flush(number).await?;
        self.flush_data().await
    }

    /// Makes one inode durable: its data, and the transactions that changed it.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn sync_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        self.sync_from(ino, Scope::Times).await
    }

    /// The same without a commit for timestamps, so that an overwrite takes one flush.
    pub(crate) async fn sync_inode_data(&self, ino: InodeNo) -> Result<(), FsError> {
        self.state.lock().running.pending.waive_times(owner_of(ino));
        self.sync_from(ino, Scope::Size).await
    }

    /// Commits only for changes of at least `scope`.
    async fn sync_from(&self, ino: InodeNo, scope: Scope) -> Result<(), FsError> {
        self.write_data(Some(ino)).await?;
        let number = self.state.lock().uncommitted(owner_of(ino), |entry| entry.scope >= scope);
        self.flush(if mistake!(FsyncBeforeCommit) { 0 } else { number }).await?;
        self.flush_data().await
    }
}
