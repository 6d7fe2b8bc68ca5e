//! Implements sync, fsync and fdatasync: writes the data and commits the transaction that each needs.

use std::sync::atomic::Ordering;

use super::log::Journal;
use super::pending::{Scope, owner_of};
use crate::error::FsError;
use crate::types::InodeNo;
use crate::types::fast::HashMap;

/// The most dirty blocks that an fsync writes as ordered data of its commit. More would delay the other users of the
/// log.
const ORDERED_BLOCKS_MAX: usize = 64;

/// The syncs of the whole node, which are numbered from 1.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    pub(super) begun: u64,
    /// The highest number of one that has succeeded.
    pub(super) done: u64,
    /// The inodes marked as shared memory, whose content may refer to changes that are not durable. Each has the number
    /// of the last sync that does not cover those changes.
    pub(super) shared_memory: HashMap<InodeNo, u64>,
}

impl Journal {
    /// Makes durable everything that was applied before the call, file data included.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn sync(&self) -> Result<(), FsError> {
        let sync = {
            let syncs = &mut self.state.lock().syncs;
            syncs.begun += 1;
            syncs.begun
        };
        self.write_data(None).await?;
        let number = self.state.lock().running.number;
        self.flush(number).await?;
        self.flush_data().await?;
        let syncs = &mut self.state.lock().syncs;
        syncs.done = syncs.done.max(sync);
        syncs.shared_memory.retain(|_, begun| *begun >= sync);
        Ok(())
    }

    /// See [`crate::fs::Fs::mark_shared_memory`].
    pub(crate) fn mark_shared_memory(&self, ino: InodeNo) {
        let syncs = &mut self.state.lock().syncs;
        syncs.shared_memory.insert(ino, syncs.begun);
    }

    /// Syncs the whole node if `ino` is marked as shared memory, because its content may refer to any earlier change.
    pub(crate) async fn sync_if_shared_memory(&self, ino: InodeNo) -> Result<(), FsError> {
        let is_marked = self.state.lock().syncs.shared_memory.contains_key(&ino);
        if is_marked { Box::pin(self.sync()).await } else { Ok(()) }
    }

    /// Makes one inode durable: its data, and the transactions that changed it.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn sync_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        self.sync_from(ino, Scope::Times).await
    }

    /// The same without a commit for timestamps, so that an overwrite takes one flush.
    pub(crate) async fn sync_inode_data(&self, ino: InodeNo) -> Result<(), FsError> {
        self.state.lock().running.pending.waive_times(owner_of(ino));
        self.sync_from(ino, Scope::Content).await
    }

    /// Makes the content of an inode recoverable for a peer that has read it. The commit waits for no group, because
    /// the reader does not sync in a loop.
    pub(crate) async fn sync_inode_for_reader(&self, ino: InodeNo) -> Result<(), FsError> {
        self.sync_if_shared_memory(ino).await?;
        if let Some(number) = self.order_data(ino, Scope::Content) {
            self.make_recoverable(number).await?;
            // As in `sync_from`.
            if self.is_recoverable(number) {
                return self.flush_data().await;
            }
        }
        self.make_recoverable(self.write_for_sync(ino, Scope::Content).await?).await?;
        self.flush_data().await
    }

    /// If the sync needs the running transaction and the inode has little dirty data, makes that data ordered, so that
    /// the commit writes it concurrently with its log blocks. Returns the transaction's number.
    fn order_data(&self, ino: InodeNo, scope: Scope) -> Option<u64> {
        let state = &mut *self.state.lock();
        state.running.pending.get(owner_of(ino)).filter(|entry| entry.scope >= scope)?;
        let dirty = state.dirty.get(&ino).filter(|dirty| dirty.len() <= ORDERED_BLOCKS_MAX)?;
        state.running.ordered.extend(dirty.iter().map(|addr| (*addr, ino)));
        Some(state.running.number)
    }

    /// Commits only for changes of at least `scope`.
    async fn sync_from(&self, ino: InodeNo, scope: Scope) -> Result<(), FsError> {
        self.sync_if_shared_memory(ino).await?;
        self.state.lock().pace.note_sync(ino, self.env.monotonic());
        if !mutant!(FsyncBeforeCommit)
            && let Some(number) = self.order_data(ino, scope)
        {
            self.join_group(number).await;
            self.flush(number).await?;
            // The sync is complete, unless a demotion has emptied the transaction. Continuing would also commit the
            // changes made meanwhile.
            if self.durable.load(Ordering::Acquire) >= number {
                return self.flush_data().await;
            }
        }
        let number = self.write_for_sync(ino, scope).await?;
        self.flush(if mutant!(FsyncBeforeCommit) { 0 } else { number }).await?;
        self.flush_data().await
    }

    /// Writes the inode's data, and returns the last uncommitted transaction with a change of at least `scope`.
    async fn write_for_sync(&self, ino: InodeNo, scope: Scope) -> Result<u64, FsError> {
        self.write_data(Some(ino)).await?;
        Ok(self.state.lock().uncommitted(owner_of(ino), |entry| entry.scope >= scope))
    }
}
