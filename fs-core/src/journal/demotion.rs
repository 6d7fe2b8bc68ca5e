//! The journal's part of a demotion. Afterwards the glock's blocks are durable in place, and no replay of this journal
//! would write an older image over them.
//!
//! The general path commits the running transaction, writes the glock's blocks in place and revokes them: four device
//! flushes. Committed blocks of other glocks stay in the log. The transaction is committed as a whole, because a node's
//! directory changes become durable in order.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use super::in_place::{CONCURRENT_BLOCKS_MAX, Checksum};
use super::log::{Journal, State};
use super::owner::Owner;
use super::pending::owner_of;
use crate::error::FsError;
use crate::format::meta::{self, BlockKind};
use crate::types::{BlockAddr, InodeNo};

/// Writing this many blocks takes about as long as the flushes of one demotion.
const DEMOTION_COST_BLOCKS: usize = 512;
/// A glock that is among this many last demoted ones counts as contended.
const RECENT_MAX: usize = 64;
/// The most contended glocks whose blocks a demotion also revokes, and the most blocks that each may have.
const COMPANIONS_MAX: usize = 3;
const COMPANION_BLOCKS_MAX: usize = 16;

/// The state of the demotions that need I/O.
#[derive(Debug, Default)]
pub(super) struct Demotions {
    /// The glocks that wait for their revokes. One log record serves all of them.
    waiting: BTreeSet<Owner>,
    recent: VecDeque<Owner>,
    /// The accumulated cost of demoting different glocks one by one.
    spent_blocks: usize,
}

impl Demotions {
    /// Whether to empty the whole log instead of revoking one glock's blocks. A peer that reads many files written here
    /// requests one glock after the other; the log is emptied once those demotions have cost as much as that does. A
    /// contended glock never empties it.
    fn should_empty(&mut self, owner: Owner, backlog_blocks: usize) -> bool {
        if self.recent.contains(&owner) {
            return false;
        }
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front(owner);
        let is_cheaper = self.spent_blocks > backlog_blocks;
        self.spent_blocks = if is_cheaper { 0 } else { self.spent_blocks + DEMOTION_COST_BLOCKS };
        is_cheaper
    }
}

impl State {
    fn has_changes(&self, owner: Owner) -> bool {
        self.uncommitted(owner, |_| true) != 0 || self.replayable.of(owner).next().is_some()
    }

    /// The glocks whose blocks are revoked together with those of `owner`: those whose demotion waits for that, and
    /// contended ones with few blocks. A peer that renames needs two directories, one after the other.
    fn revoked_with(&self, owner: Owner) -> BTreeSet<Owner> {
        let is_small = |it: &&Owner| {
            (1..=COMPANION_BLOCKS_MAX).contains(&self.replayable.of(**it).take(COMPANION_BLOCKS_MAX + 1).count())
        };
        let companions = self.demotions.recent.iter().filter(is_small).take(COMPANIONS_MAX);
        self.demotions.waiting.iter().chain(companions).copied().chain([owner]).collect()
    }

    /// The cost of emptying the log, in blocks. A request costs as much as `request_blocks`.
    fn backlog_blocks(&self, request_blocks: usize) -> usize {
        let blocks = 2 * self.running.blocks.len() + self.to_checkpoint.len() + self.dirty_runs.blocks();
        blocks.max((self.running.runs.runs() + self.backlog.committed.runs()) * request_blocks)
    }
}

impl Journal {
    /// As [`Journal::prepare_demotion`] for the glock of `ino`, including its file data. No local operation may be
    /// using the inode.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn prepare_inode_demotion(&self, ino: InodeNo, checksum: Checksum) -> Result<(), FsError> {
        if tracing::enabled!(tracing::Level::DEBUG)
            && let Some(blocks) = self.state.lock().dirty.get(&ino).map(BTreeSet::len)
        {
            tracing::debug!(inode = %ino, blocks, "writing back file data");
        }
        if mutant!(DemoteKeepsLog) {
            self.write_demoted_data(ino).await?;
        } else {
            self.write_back_and_revoke(owner_of(ino), self.write_inode_in_place(ino, checksum)).await?;
        }
        if cfg!(debug_assertions) && self.is_shared {
            self.state.lock().check_inode_demotable(ino);
        }
        self.flush_data().await
    }

    pub(super) async fn write_demoted_data(&self, ino: InodeNo) -> Result<(), FsError> {
        if mutant!(DemoteKeepsData) { Ok(()) } else { self.write_data(Some(ino)).await }
    }

    /// Whether the running transaction or the log has the dinode of `ino`, under its own glock.
    pub(crate) fn has_dinode(&self, ino: InodeNo) -> bool {
        let state = self.state.lock();
        let owner = owner_of(ino);
        state.running.blocks.get(&ino.addr()).is_some_and(|(found, _)| *found == owner)
            || state.replayable.of(owner).any(|(addr, _)| addr == ino.addr())
    }

    /// The leaves of directory `ino` that this node has changed, if they are cheap to find.
    pub(crate) fn changed_leaves(&self, ino: InodeNo) -> BTreeSet<BlockAddr> {
        let state = self.state.lock();
        let owner = owner_of(ino);
        let running = state.running.blocks.iter().take(DEMOTION_COST_BLOCKS).filter(|(_, (it, _))| *it == owner);
        let logged = state.replayable.of(owner).take(DEMOTION_COST_BLOCKS).map(|(addr, _)| addr);
        let is_leaf =
            |addr: &BlockAddr| self.cache.get(*addr).is_some_and(|it| meta::check(*addr, &it, BlockKind::LEAF).is_ok());
        running.map(|(addr, _)| *addr).chain(logged).filter(is_leaf).collect()
    }

    /// The dirty data blocks of `ino`, or `None` if there are more than `count_max`.
    pub(crate) fn dirty_blocks(&self, ino: InodeNo, count_max: usize) -> Option<Vec<BlockAddr>> {
        let state = self.state.lock();
        let blocks: Vec<_> = state.dirty.get(&ino).into_iter().flatten().copied().take(count_max + 1).collect();
        (blocks.len() <= count_max).then_some(blocks)
    }

    /// Makes the blocks of the glock `owner` durable in place, and ensures that a replay of this journal would write
    /// none of them.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn prepare_demotion(&self, owner: Owner) -> Result<(), FsError> {
        self.write_back_and_revoke(owner, std::future::ready(Ok(()))).await?;
        if cfg!(debug_assertions) && self.is_shared {
            self.state.lock().check_demotable(owner);
        }
        self.disk.flush_staged_writes().await
    }

    /// Commits, writes back and revokes the blocks of `owner`. `write_unlogged` first writes those that need no commit.
    async fn write_back_and_revoke(
        &self,
        owner: Owner,
        write_unlogged: impl Future<Output = Result<(), FsError>>,
    ) -> Result<(), FsError> {
        self.disk.health.check()?;
        let has_changes = self.is_shared && self.state.lock().has_changes(owner);
        write_unlogged.await?;
        if has_changes {
            let should_empty = {
                let mut state = self.state.lock();
                let backlog_blocks = state.backlog_blocks(self.disk.request_cost_blocks());
                state.demotions.should_empty(owner, backlog_blocks)
            };
            if should_empty {
                tracing::debug!(block = %owner.number(), reason = "cheaper than more revokes", "emptying the log");
                self.empty().await?;
            }
            let number = self.state.lock().uncommitted(owner, |_| true);
            if number != 0 {
                tracing::debug!(block = %owner.number(), transaction = number, "committing the glock's changes");
            }
            self.flush(number).await?;
            self.remove_from_log(owner).await?;
        }
        // A peer may allocate the freed blocks after the demotion, so their discard must be complete.
        self.discard_freed().await
    }

    /// Writes the committed blocks of `owner` in place and revokes them.
    async fn remove_from_log(&self, owner: Owner) -> Result<(), FsError> {
        let committed = self.durable.load(Ordering::Acquire);
        let is_in_log = || self.state.lock().replayable.of(owner).any(|(_, number)| number <= committed);
        if !is_in_log() {
            return Ok(());
        }
        self.state.lock().demotions.waiting.insert(owner);
        let _guard = self.revoking.lock().await;
        while is_in_log() {
            let owners = self.state.lock().revoked_with(owner);
            // `write_revokes` would do this too, but would block commits meanwhile.
            let count: usize = owners.iter().map(|owner| self.state.lock().replayable.of(*owner).count()).sum();
            tracing::debug!(block = %owner.number(), glocks = owners.len(), blocks = count, "writing back, revoking");
            if count > CONCURRENT_BLOCKS_MAX || self.checkpointing.try_write().is_err() || mutant!(DemoteKeepsTail) {
                self.write_back_glocks(&owners).await?;
            }
            if mutant!(DemoteKeepsTail) {
                return self.disk.flush().await;
            }
            if !self.write_revokes(&owners).await? {
                tracing::debug!(block = %owner.number(), reason = "no space for the revokes", "emptying the log");
                self.empty().await?;
            }
        }
        self.state.lock().demotions.waiting.remove(&owner);
        Ok(())
    }
}
