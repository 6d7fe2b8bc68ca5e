//! Limits the *backlog*: the blocks that the journal has yet to write in place. A replay, an unmount and some demotions
//! must write them all, so the backlog is measured in the time that this takes.
//!
//! | Share of the limit | Consequence |
//! | --- | --- |
//! | A quarter, in the running transaction | It is committed in the background |
//! | Half, committed | The oldest blocks are checkpointed in the background |
//! | All | A change that adds blocks waits until the checkpoint has written twice as many |
//!
//! The wait is proportional to the change, so a bulk job is held to the speed of the disk, while a small change waits
//! for about one batch. A change of blocks that are in the backlog already, such as an append to a log, does not wait.

use std::time::Duration;

use super::change::Change;
use super::log::{DATA_BLOCKS_MAX, Journal, State};
use super::runs::BlockRuns;
use crate::error::FsError;
use crate::types::BlockAddr;

const LIMIT: Duration = Duration::from_secs(1);
/// The limit before a planned unmount. Below this, the batches would be too small to keep the disk busy.
const DRAINING_LIMIT: Duration = Duration::from_millis(125);
/// The rate at which adjacent blocks are assumed to be replayed. Reading and writing them takes twice as much.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// The number of blocks at which a transaction is committed in the background, so that an fsync does not have to write
/// them all.
const RUNNING_BLOCKS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The blocks of the sealed transaction, and those that await their checkpoint. The running transaction has a set
    /// of its own.
    pub(super) sealed: BlockRuns,
    pub(super) committed: BlockRuns,
    /// The sum of the runs of each transaction in the log. Adjacent blocks of different transactions merge in a replay
    /// only until the tail passes the older one.
    pub(super) logged_runs: usize,
    /// The write time of all blocks that have been checkpointed.
    pub(super) checkpointed: Duration,
    /// The value of `checkpointed` that the last waiting change needs.
    last_ticket: Duration,
    /// The last transaction at the previous commit interval, and at the one before. The latter is due for a checkpoint.
    aging: u64,
    aged: u64,
    pub(super) is_draining: bool,
}

impl Backlog {
    pub(super) const fn limit(&self) -> Duration {
        if self.is_draining { DRAINING_LIMIT } else { LIMIT }
    }
}

impl State {
    /// Whether a change of the block adds no request to a replay. From the middle of a run it would, once the tail has
    /// passed the rest of that run.
    fn is_free_to_change(&self, addr: BlockAddr) -> bool {
        self.running.runs.contains(addr) || self.backlog.sealed.ends_run(addr) || self.backlog.committed.ends_run(addr)
    }

    /// The time that writing the dirty file data takes, if it is scattered.
    pub(super) const fn data_time(&self) -> Duration {
        self.pace.rate.time_of(self.dirty_runs.runs())
    }

    pub(super) fn is_writeback_due(&self) -> bool {
        self.dirty_runs.blocks() > DATA_BLOCKS_MAX || self.data_time() > self.backlog.limit() / 2
    }
}

impl Journal {
    /// The time that writing `set` in place takes.
    pub(super) fn write_time(&self, state: &State, set: &BlockRuns) -> Duration {
        state.pace.rate.time_of(set.runs()).max(self.transfer_time(set.blocks() as u64))
    }

    /// The time that the writes of a replay take at most. Revokes can split the runs of a transaction.
    fn replay_time(&self, state: &State) -> Duration {
        self.write_time(state, &state.backlog.committed).max(state.pace.rate.time_of(state.backlog.logged_runs))
    }

    fn transfer_time(&self, blocks: u64) -> Duration {
        Duration::from_micros(blocks * self.block_size().bytes_u64() * 1_000_000 / BYTES_PER_SECOND)
    }

    pub(super) fn is_commit_due(&self, state: &State) -> bool {
        state.running.blocks.len() > RUNNING_BLOCKS_MAX
            || self.write_time(state, &state.running.runs) > state.backlog.limit() / 4
    }

    /// The length of the log counts too, because a replay reads all of it.
    pub(super) fn is_checkpoint_due(&self, state: &State) -> bool {
        let Some(oldest) = state.flushed.front() else { return false };
        let length = self.map.distance(oldest.start, state.next);
        oldest.number <= state.backlog.aged
            || length > self.map.blocks() / 2
            || self.transfer_time(length.into()) > LIMIT / 2
            || self.replay_time(state) > state.backlog.limit() / 2
    }

    fn is_backlog_full(&self, state: &State) -> bool {
        let uncommitted = self.write_time(state, &state.running.runs) + self.write_time(state, &state.backlog.sealed);
        uncommitted + self.replay_time(state) > state.backlog.limit()
    }

    /// If `change` has to wait, returns the value of `Backlog::checkpointed` at which it may proceed.
    pub(super) fn take_ticket(&self, change: &Change) -> Option<Duration> {
        let state = &mut *self.state.lock();
        if !self.is_backlog_full(state) {
            state.backlog.last_ticket = Duration::ZERO;
            return None;
        }
        let addrs = change.blocks.keys().copied().chain(self.rgrps.blocks_of(&change.bits));
        let mut added = BlockRuns::default();
        for addr in addrs.filter(|addr| !state.is_free_to_change(*addr)) {
            added.insert(addr);
        }
        if added.blocks() == 0 {
            return None;
        }
        let price = 2 * self.write_time(state, &added);
        let backlog = &mut state.backlog;
        backlog.last_ticket = backlog.last_ticket.max(backlog.checkpointed) + price;
        Some(backlog.last_ticket)
    }

    /// Checkpoints until `ticket` is reached or the backlog is within its limit.
    pub(super) async fn wait_for_ticket(&self, ticket: Duration) -> Result<(), FsError> {
        let must_wait = |state: &State| state.backlog.checkpointed < ticket && self.is_backlog_full(state);
        while must_wait(&self.state.lock()) {
            if !self.checkpoint_if(must_wait).await? && must_wait(&self.state.lock()) {
                // The whole backlog is uncommitted.
                self.flush_running(false).await?;
            }
        }
        Ok(())
    }

    /// Called at each commit interval. A transaction that is older than a whole interval becomes due for its
    /// checkpoint, so the log of an idle node becomes empty.
    pub(crate) fn age_transactions(&self) {
        let state = &mut *self.state.lock();
        state.backlog.aged = state.backlog.aging;
        state.backlog.aging = state.flushed.back().map_or(0, |newest| newest.number);
        self.checkpoint_due.notify_one();
    }

    /// See [`crate::fs::Fs::drain`].
    pub(crate) fn set_draining(&self, is_draining: bool) {
        self.state.lock().backlog.is_draining = is_draining;
    }
}
