//! What has to happen before another node gets a lock: what it covers is in its place, and no recovery of this node's journal would
//! put an older image over it.

use std::sync::atomic::Ordering;

use super::change::Change;
use super::log::{Journal, State};
use super::owner::{Owner, OwnerKind};
use crate::error::FsError;
use crate::types::{BlockAddr, InodeNo};

/// Locks that are remembered before those are forgotten whose changes have left the log.
const TOUCHED_MAX: usize = 4096;

impl Journal {
    /// Remembers which locks cover what `change` adds to the running transaction; `trimmed`: headers of groups that it has marked. Each of them
    /// has a block there: who waits until the transaction has left the log waits for ever if it is empty.
    pub(super) fn note_touched(&self, state: &mut State, change: &Change, trimmed: &[BlockAddr]) {
        if !self.is_shared {
            return;
        }
        let number = state.running.number;
        let groups = change.bits.iter().filter_map(|run| Some(self.rgrps.place(run.group)?.addr));
        let groups = groups.chain(trimmed.iter().copied()).map(|header| Owner::new(OwnerKind::RGRP, header));
        let owners = change.blocks.values().map(|block| block.owner).chain(groups);
        state.touched.extend(owners.map(|owner| (owner, number)));
        if state.touched.len() > TOUCHED_MAX {
            let retired = self.retired.load(Ordering::Acquire);
            state.touched.retain(|_, last| *last > retired);
        }
    }

    /// Everything that the lock of `ino` covers is in its place, durably. Nobody uses it.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn hand_over_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        if !mistake!(DemoteKeepsData) {
            self.write_data(Some(ino)).await?;
        }
        if !mistake!(DemoteKeepsLog) {
            self.hand_over(Owner::new(OwnerKind::INODE, ino.addr())).await?;
        }
        self.flush_data().await
    }

    /// Nothing that `owner` covers would be copied if this node's journal were recovered. Those who ask at the same time share the
    /// work: the log is emptied for all of them at once.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn hand_over(&self, owner: Owner) -> Result<(), FsError> {
        self.disk.health.check()?;
        let last = self.state.lock().touched.get(&owner).copied().unwrap_or(0);
        if mistake!(DemoteKeepsTail) {
            self.make_room(false).await?;
            self.checkpoint_all().await?;
            return self.disk.flush().await;
        }
        while self.retired.load(Ordering::Acquire) < last {
            let _turn = self.handing_over.lock().await;
            if self.retired.load(Ordering::Acquire) < last {
                self.empty().await?;
            }
        }
        // What was freed can be had again only now, and by others.
        self.discard_freed().await
    }
}
