//! Checkpoints: writes committed blocks in place, so that their log space can be reused.
//!
//! These writes need no device flush of their own: the tail moves, and a revoke takes effect, only with a header, and a
//! device flush precedes every header.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::log::{CHECKPOINT_BLOCKS_MAX, Journal, State, decrement_remaining};
use super::owner::Owner;
use crate::error::FsError;
use crate::types::BlockAddr;

/// Selects the blocks of the oldest transactions that await their checkpoint, about `CHECKPOINT_BLOCKS_MAX` of them.
fn oldest_blocks(state: &State) -> Vec<BlockAddr> {
    let mut upto = 0;
    let mut count = 0;
    for flushed in &state.flushed {
        upto = flushed.number;
        count += flushed.remaining;
        if count >= CHECKPOINT_BLOCKS_MAX {
            break;
        }
    }
    state.to_checkpoint.iter().filter(|(_, entry)| entry.transaction <= upto).map(|(addr, _)| *addr).collect()
}

impl Journal {
    /// Writes one batch of committed images in place, oldest transactions first. Returns whether more remain.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn checkpoint(&self) -> Result<bool, FsError> {
        let written = self.write_back(oldest_blocks).await?;
        if written > 0 {
            self.disk.flush().await?;
        }
        Ok(written >= CHECKPOINT_BLOCKS_MAX && !self.state.lock().to_checkpoint.is_empty())
    }

    /// Writes in place all blocks that are committed at the time of the call.
    pub(super) async fn checkpoint_all(&self) -> Result<(), FsError> {
        let Some(last) = self.state.lock().flushed.back().map(|flushed| flushed.number) else { return Ok(()) };
        let has_remaining = || self.state.lock().flushed.front().is_some_and(|flushed| flushed.number <= last);
        while has_remaining() && self.write_back(oldest_blocks).await? > 0 {}
        Ok(())
    }

    /// Writes the committed blocks of some glocks in place.
    pub(super) async fn write_back_glocks(&self, owners: &BTreeSet<Owner>) -> Result<(), FsError> {
        let select = |state: &State| {
            let mut addrs: Vec<_> =
                owners.iter().flat_map(|owner| state.replayable.of(*owner)).map(|(addr, _)| addr).collect();
            addrs.sort_unstable();
            addrs
        };
        self.write_back(select).await.map(drop)
    }

    /// Writes those of the selected blocks that await their checkpoint, and returns their number. `select` returns
    /// sorted addresses.
    async fn write_back(&self, select: impl FnOnce(&State) -> Vec<BlockAddr>) -> Result<usize, FsError> {
        let _guard = self.checkpointing.write().await;
        let (mut blocks, flushes): (Vec<_>, Vec<_>) = {
            let state = self.state.lock();
            let due = select(&state).into_iter().filter_map(|addr| Some((addr, state.to_checkpoint.get(&addr)?)));
            due.map(|(addr, due)| ((addr, Arc::clone(&due.image)), (addr, due.transaction))).unzip()
        };
        if blocks.is_empty() {
            return Ok(0);
        }
        if mutant!(CheckpointForgetsBlock) {
            blocks.pop();
        }
        self.disk.write_sorted(&blocks).await?;
        let mut state = self.state.lock();
        let state = &mut *state;
        for (addr, flush) in &flushes {
            if state.to_checkpoint.get(addr).is_some_and(|due| due.transaction == *flush) {
                state.to_checkpoint.remove(addr);
                self.cache.unpin(*addr);
                decrement_remaining(&mut state.flushed, *flush);
            }
        }
        if state.sealed.is_none() {
            // The header of a log flush in flight has its tail already, so the tail then moves only with the next one.
            let head = self.map.advance(state.next, self.map.blocks() - 1);
            self.move_tail(state, head);
        }
        Ok(flushes.len())
    }
}
