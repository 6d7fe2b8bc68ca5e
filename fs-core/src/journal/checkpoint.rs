//! Checkpoints: writes committed blocks in place, so that their log space can be reused.
//!
//! These writes need no device flush of their own: the tail moves, and a revoke takes effect, only with a header, and a
//! device flush precedes every header.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::flush::HeaderReason;
use super::log::{Journal, State};
use super::owner::Owner;
use super::runs::BlockRuns;
use crate::disk::WRITES_MAX;
use crate::error::FsError;
use crate::mutants::step_blocks;
use crate::types::BlockAddr;

/// How long a batch takes. A commit that frees blocks, a demotion and a change beyond the backlog limit wait for it.
const BATCH_TIME: Duration = Duration::from_millis(64);
/// A smaller batch would not keep the disk busy.
const BATCH_REQUESTS_MIN: usize = 16;
const BATCH_BYTES_MAX: usize = 2 << 20;

impl Journal {
    /// Writes one batch of committed images in place, oldest transactions first. Returns whether more remain.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn checkpoint(&self) -> Result<bool, FsError> {
        self.checkpoint_if(|_| true).await?;
        Ok(!self.state.lock().to_checkpoint.is_empty())
    }

    /// Writes one batch if a checkpoint is due, and returns whether it has.
    pub(crate) async fn checkpoint_if_due(&self) -> Result<bool, FsError> {
        if self.checkpoint_if(|state| self.is_checkpoint_due(state)).await? {
            return Ok(true);
        }
        let is_idle = {
            let state = self.state.lock();
            state.flushed.is_empty() && state.running.is_empty() && state.tail != state.tail_next
        };
        if is_idle {
            // No commit follows that would move the tail.
            self.write_log(HeaderReason::Tail, 0).await?;
        }
        Ok(false)
    }

    /// Writes in place all blocks that are committed at the time of the call.
    pub(super) async fn checkpoint_all(&self) -> Result<(), FsError> {
        let Some(last) = self.state.lock().flushed.back().map(|flushed| flushed.number) else { return Ok(()) };
        let has_remaining = |state: &State| state.flushed.front().is_some_and(|flushed| flushed.number <= last);
        while self.checkpoint_if(has_remaining).await? {}
        Ok(())
    }

    /// Writes one batch, if `is_needed` holds after the batches before it. Returns whether it has written a block.
    pub(super) async fn checkpoint_if(&self, is_needed: impl Fn(&State) -> bool) -> Result<bool, FsError> {
        let _turn = self.batching.lock().await;
        if !is_needed(&self.state.lock()) {
            return Ok(false);
        }
        let mut began = Duration::ZERO;
        let mut batch = BlockRuns::default();
        let select = |state: &State| {
            began = self.env.monotonic();
            batch = self.oldest_blocks(state);
            batch.sorted()
        };
        let depth = self.state.lock().pace.background_depth();
        self.write_back(select, depth).await?;
        if self.shows_request_rate(batch.runs(), batch.blocks()) {
            // A disk with a write cache does the work only now.
            self.disk.flush().await?;
            self.state.lock().pace.rate.note(batch.runs(), self.env.monotonic().saturating_sub(began));
        }
        let state = &mut *self.state.lock();
        let written = self.write_time(state, &batch);
        state.backlog.checkpointed += written;
        Ok(batch.blocks() > 0)
    }

    /// Selects a batch from the oldest transactions. Adjacent blocks of newer ones join it, because they take no
    /// further request.
    fn oldest_blocks(&self, state: &State) -> BlockRuns {
        let requests_max = state.pace.rate.requests_in(BATCH_TIME).max(BATCH_REQUESTS_MIN);
        let blocks_max = step_blocks(BATCH_BYTES_MAX / self.block_size().bytes());
        let mut batch = BlockRuns::default();
        for flushed in state.flushed.iter().filter(|flushed| flushed.remaining > 0) {
            for addr in &flushed.blocks {
                if batch.runs() >= requests_max || batch.blocks() >= blocks_max {
                    return batch;
                }
                let is_due = state.to_checkpoint.get(addr).is_some_and(|entry| entry.transaction == flushed.number);
                if !is_due || batch.contains(*addr) {
                    continue;
                }
                let is_committed = |addr: &BlockAddr| state.backlog.committed.contains(*addr);
                let from = (addr.0..).map(BlockAddr).take_while(is_committed);
                let before = (0..addr.0).rev().map(BlockAddr).take_while(is_committed);
                for adjacent in from.chain(before).take(blocks_max - batch.blocks()) {
                    batch.insert(adjacent);
                }
            }
        }
        batch
    }

    /// Writes the committed blocks of some glocks in place.
    pub(super) async fn write_back_glocks(&self, owners: &BTreeSet<Owner>) -> Result<(), FsError> {
        let select = |state: &State| {
            let mut addrs: Vec<_> =
                owners.iter().flat_map(|owner| state.replayable.of(*owner)).map(|(addr, _)| addr).collect();
            addrs.sort_unstable();
            addrs
        };
        self.write_back(select, WRITES_MAX).await
    }

    /// Writes those of the selected blocks that await their checkpoint. `select` returns sorted addresses.
    async fn write_back(&self, select: impl FnOnce(&State) -> Vec<BlockAddr>, depth: usize) -> Result<(), FsError> {
        let _guard = self.checkpointing.write().await;
        let (mut blocks, flushes): (Vec<_>, Vec<_>) = {
            let state = self.state.lock();
            let due = select(&state).into_iter().filter_map(|addr| Some((addr, state.to_checkpoint.get(&addr)?)));
            due.map(|(addr, due)| ((addr, Arc::clone(&due.image)), (addr, due.transaction))).unzip()
        };
        if blocks.is_empty() {
            return Ok(());
        }
        if mutant!(CheckpointForgetsBlock) {
            blocks.pop();
        }
        self.disk.write_sorted(&blocks, depth).await?;
        let mut state = self.state.lock();
        let state = &mut *state;
        for (addr, flush) in &flushes {
            if state.to_checkpoint.get(addr).is_some_and(|due| due.transaction == *flush) {
                state.dequeue_checkpoint(*addr);
                self.cache.unpin(*addr);
            }
        }
        if state.sealed.is_empty() {
            // The header of a log flush in flight has its tail already, so the tail then moves only with the next one.
            let head = self.map.advance(state.next, self.map.blocks() - 1);
            self.move_tail(state, head);
        }
        Ok(())
    }
}
