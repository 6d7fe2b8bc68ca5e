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

/// Bounds the wait of peers for a replay or a demotion, whatever the size of the journal.
const LIMIT: Duration = Duration::from_secs(1);
/// The limit before a planned unmount. Below this, the batches would be too small to keep the disk busy.
const DRAINING_LIMIT: Duration = Duration::from_millis(125);
/// The rate at which adjacent blocks are assumed to be replayed. Reading and writing them takes twice as much.
const BYTES_PER_SECOND: u64 = 32 << 20;
/// The number of blocks at which a transaction is committed in the background, so that an fsync does not have to write
/// them all.
const RUNNING_BLOCKS_MAX: usize = 1024;
/// A waiting change lets the checkpoint write this many times what the change adds, so that the backlog shrinks.
const WAIT_FACTOR: u32 = 2;

/// A waiting change's position in the queue. The checkpoint's progress is measured in write time, like the backlog.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    /// The value of [`Backlog::checkpointed`] at which the change may proceed.
    due_at: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The blocks that await their checkpoint. Each uncommitted transaction has a set of its own.
    pub(super) committed: BlockRuns,
    /// The sum of the runs of each transaction in the log. `committed` can have far fewer runs, because it merges the
    /// adjacent blocks of different transactions. That count is too low for a later replay: when the tail of the log
    /// passes the older transaction, the blocks of the newer one are scattered again.
    pub(super) logged_runs: usize,
    /// The write time of all blocks that have been checkpointed.
    pub(super) checkpointed: Duration,
    /// When the newest [`Ticket`] is due. The next change queues behind it.
    last_ticket_due_at: Duration,
    /// The number of the newest flushed transaction at the last commit interval.
    aging: u64,
    /// The same at the interval before that. The transactions up to this one are due for a checkpoint.
    aged: u64,
    /// An unmount is planned, so [`DRAINING_LIMIT`] applies.
    pub(super) is_draining: bool,
}

impl Backlog {
    pub(super) const fn limit(&self) -> Duration {
        if self.is_draining { DRAINING_LIMIT } else { LIMIT }
    }
}

impl State {
    /// Whether the block is in the backlog already, so that a change of it need not wait.
    ///
    /// In the runs of older transactions, only the first and the last block count. A changed block stays in the log
    /// after the tail has passed the rest of its run, and then takes a request of its own. Changes of every second
    /// block would thus turn one request into many.
    fn is_free_to_change(&self, addr: BlockAddr) -> bool {
        self.running.runs.contains(addr)
            || self.sealed.iter().any(|sealed| sealed.runs.ends_run(addr))
            || self.backlog.committed.ends_run(addr)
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

    pub(super) fn is_checkpoint_due(&self, state: &State) -> bool {
        let Some(oldest) = state.flushed.front() else { return false };
        let log_blocks = self.map.distance(oldest.start, state.next);
        let has_aged = oldest.number <= state.backlog.aged;
        // Changes wait once the journal is full.
        let is_half_full = log_blocks > self.map.blocks() / 2;
        // A replay reads the whole log, however few blocks it then writes.
        let is_slow_to_read = self.transfer_time(log_blocks.into()) > LIMIT / 2;
        has_aged || is_half_full || is_slow_to_read || self.replay_time(state) > state.backlog.limit() / 2
    }

    fn is_backlog_full(&self, state: &State) -> bool {
        let sets = state.sealed.iter().map(|sealed| &sealed.runs).chain([&state.running.runs]);
        let uncommitted: Duration = sets.map(|runs| self.write_time(state, runs)).sum();
        uncommitted + self.replay_time(state) > state.backlog.limit()
    }

    /// If `change` has to wait, queues it behind the changes that wait already.
    pub(super) fn take_ticket(&self, change: &Change) -> Option<Ticket> {
        let state = &mut *self.state.lock();
        if !self.is_backlog_full(state) {
            // The waiting changes may all proceed, so the queue is empty.
            state.backlog.last_ticket_due_at = Duration::ZERO;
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
        let wait = WAIT_FACTOR * self.write_time(state, &added);
        let backlog = &mut state.backlog;
        let end_of_queue = backlog.last_ticket_due_at.max(backlog.checkpointed);
        backlog.last_ticket_due_at = end_of_queue + wait;
        Some(Ticket { due_at: backlog.last_ticket_due_at })
    }

    /// Checkpoints until `ticket` is due or the backlog is within its limit.
    pub(super) async fn wait_for_ticket(&self, ticket: Ticket) -> Result<(), FsError> {
        let must_wait = |state: &State| state.backlog.checkpointed < ticket.due_at && self.is_backlog_full(state);
        while must_wait(&self.state.lock()) {
            let has_checkpointed = self.checkpoint_if(must_wait).await?;
            if !has_checkpointed && must_wait(&self.state.lock()) {
                // The whole backlog is uncommitted, and only committed blocks can be checkpointed.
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
