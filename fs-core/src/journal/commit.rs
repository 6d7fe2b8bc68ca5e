//! Adds an operation's changes to the running transaction: it waits for log space, and then applies them in one step.

use std::collections::BTreeSet;

use super::change::{Change, LogClass};
use super::encode;
use super::flush::HeaderReason;
use super::log::{Journal, SLACK_BLOCKS, State};
use super::owner::{Owner, OwnerKind};
use super::pending::owner_of;
use crate::alloc::rgrps::{BitRun, Rgrps};
use crate::error::FsError;
use crate::format::log::{StatfsDelta, Writer};
use crate::format::rgrp::BlockState;
use crate::types::BlockAddr;

impl Journal {
    /// Applies `change` atomically, and returns the number of its transaction. It is visible on return, and durable
    /// after [`Journal::flush`] of that number.
    ///
    /// # Errors
    /// `Withdrawn`; device errors while freeing log space; `Corrupt` if the bitmaps contradict the change, which
    /// withdraws the node.
    pub(crate) async fn commit(&self, mut change: Change) -> Result<u64, FsError> {
        if change.receipt.is_some() {
            change.data.iter_mut().for_each(|block| block.ordered = true);
        }
        if self.is_cache_half_dirty() {
            Box::pin(self.write_back_all()).await?;
        }
        if let Some(ticket) = self.take_ticket(&change) {
            Box::pin(self.wait_for_ticket(ticket)).await?;
        }
        if let Some(number) = self.try_apply(&mut change, false)? {
            return Ok(number);
        }
        Box::pin(self.apply_when_space_is_free(change)).await
    }

    /// Commits the running transaction, and then frees the log batch by batch, until `change` fits. The queue keeps
    /// other operations from filling the log meanwhile.
    async fn apply_when_space_is_free(&self, mut change: Change) -> Result<u64, FsError> {
        let _waiter = SpaceWaiter::enqueue(self);
        let _guard = self.space_queue.lock().await;
        if let Some(number) = self.try_apply(&mut change, true)? {
            return Ok(number);
        }
        self.flush_running(false).await?;
        let mut is_empty = false;
        loop {
            if let Some(number) = self.try_apply(&mut change, true)? {
                return Ok(number);
            }
            if is_empty {
                return Err(FsError::Unsupported("a transaction larger than the journal"));
            }
            is_empty = !self.checkpoint().await?;
            self.write_log(HeaderReason::Tail, 0).await?;
        }
    }

    /// Applies `change` and leaves it empty, if the log has space and this overtakes no operation that waits for space.
    fn try_apply(&self, change: &mut Change, first_in_queue: bool) -> Result<Option<u64>, FsError> {
        self.disk.health.check()?;
        let mut state = self.state.lock();
        if (state.queued > 0 && !first_in_queue) || !self.has_space(&state, change) {
            return Ok(None);
        }
        let change = std::mem::take(change);
        let number = self.apply(&mut state, change).inspect_err(|error| self.disk.health.withdraw(error))?;
        if state.is_writeback_due() || self.is_commit_due(&state) {
            self.pressure.notify_one();
        }
        Ok(Some(number))
    }

    /// Whether more than half of the cache waits to be written.
    fn is_cache_half_dirty(&self) -> bool {
        let state = self.state.lock();
        state.dirty_runs.blocks() + state.to_checkpoint.len() + state.running.blocks.len()
            > self.cache.limit_blocks() / 2
    }

    /// Whether the running transaction with `change` fits into the free log space. Unless `change` is its first, it
    /// must also stay within two fifths of the journal.
    fn has_space(&self, state: &State, change: &Change) -> bool {
        let size = self.map.blocks() as usize;
        let free = self.free_blocks(state);
        let fits = |needed| needed + SLACK_BLOCKS <= free && (state.running.is_empty() || needed <= size / 5 * 2);
        fits(self.blocks_needed_at_most(state, change)) || fits(self.blocks_needed(state, change))
    }

    /// An upper bound of [`Journal::blocks_needed`] that looks nothing up.
    fn blocks_needed_at_most(&self, State { running, .. }: &State, change: &Change) -> usize {
        let bitmaps: usize = change.bits.iter().map(|run| self.rgrps.blocks_of_run(run).count()).sum();
        let new = change.blocks.len() + bitmaps + change.quota.len() + change.trimmed.len() + 2;
        let metadata = running.blocks.len() - running.jdata_count + new;
        let jdata = running.jdata_count + change.blocks.len();
        let revokes = running.revokes.len() + change.revokes.len();
        encode::blocks_needed(self.block_size(), metadata, jdata, revokes)
    }

    /// Whether the running transaction fits into the log after a record of `blocks`.
    pub(super) fn has_space_after(&self, state: &State, blocks: usize) -> bool {
        blocks + self.blocks_needed(state, &Change::default()) + SLACK_BLOCKS <= self.free_blocks(state)
    }

    pub(super) fn free_blocks(&self, state: &State) -> usize {
        let used = if mutant!(LogOverwritten) { 0 } else { self.map.distance(state.tail, state.next) };
        (self.map.blocks() - used) as usize
    }

    /// The number of log blocks that the running transaction takes with `change` in it.
    pub(super) fn blocks_needed(&self, state: &State, change: &Change) -> usize {
        let rgrp_blocks = self.rgrps.blocks_of(&change.bits);
        let fresh = |addr: &&BlockAddr| !state.running.blocks.contains_key(addr);
        let jdata_new = change
            .blocks
            .iter()
            .filter(|(addr, block)| block.class == LogClass::Jdata && !state.running.blocks.contains_key(addr))
            .count();
        let slot_blocks: BTreeSet<BlockAddr> = change.quota.iter().map(|slot| slot.addr).collect();
        let blocks_new = change.blocks.keys().filter(fresh).count()
            + rgrp_blocks.iter().filter(fresh).count()
            + slot_blocks.iter().filter(fresh).count()
            + change.trimmed.len()
            + usize::from(change.receipt.is_some());
        let jdata = state.running.jdata_count + jdata_new;
        // One more for the node's statfs_change file.
        let metadata = state.running.blocks.len() + blocks_new + 1 - jdata;
        let revokes = state.running.revokes.len() + change.revokes.len();
        encode::blocks_needed(self.block_size(), metadata, jdata, revokes)
    }

    fn apply(&self, state: &mut State, change: Change) -> Result<u64, FsError> {
        let mut add = |addr| {
            if state.running.insert(addr, rgrp_owner(&self.rgrps, addr), LogClass::Metadata) {
                self.cache.pin(addr);
            }
        };
        // Pin the bitmap blocks before changing them, because the resource group may be unloaded afterwards.
        for addr in change.bits.iter().flat_map(|run| self.rgrps.blocks_of_run(run)) {
            add(addr);
        }
        self.rgrps.apply(&change.bits)?;
        let trimmed: Vec<BlockAddr> =
            change.trimmed.iter().filter_map(|number| self.rgrps.mark_trimmed(*number)).collect();
        for addr in &trimmed {
            add(*addr);
        }
        let groups = change.bits.iter().filter_map(|run| Some(self.rgrps.location(run.group)?.addr)).chain(trimmed);
        state.running.pending.record(&change, groups.map(|header| Owner::new(OwnerKind::RGRP, header)), &self.cache);
        let is_allocation =
            |run: &&BitRun| run.to == BlockState::Used || run.to == BlockState::Dinode && change.delta.dinodes > 0;
        for run in change.bits.iter().filter(is_allocation) {
            let Some(first) = self.rgrps.location(run.group).map(|location| location.block_at(run.index)) else {
                continue;
            };
            let logged = change.blocks.range(first..BlockAddr(first.0 + u64::from(run.len)));
            state.running.allocated.extend(logged.map(|(addr, _)| *addr));
        }
        for (addr, block) in change.blocks {
            let fresh = state.running.insert(addr, block.owner, block.class);
            self.cache.replace(addr, block.image, fresh);
        }
        for slot in change.quota {
            let owner = Owner::new(OwnerKind::INODE, slot.file.addr());
            if state.running.insert(slot.addr, owner, LogClass::Metadata) {
                self.cache.pin(slot.addr);
            }
            self.cache.change(slot.addr, false, |block| slot.apply_to(block));
        }
        if let Some(receipt) = change.receipt {
            let file = self.receipt_file(receipt.id).ok_or(FsError::Bug("a receipt has no slot"))?;
            let fresh = state.running.insert(file.addr(), owner_of(file), LogClass::Metadata);
            self.cache.change(file.addr(), fresh, |block| receipt.write_to(block));
        }
        for addr in change.revokes {
            if state.running.remove(addr) {
                self.cache.unpin(addr);
            }
            self.cache.forget(addr);
            state.running.allocated.remove(&addr);
            state.running.revokes.insert(addr);
        }
        for (ino, addr) in change.freed_data {
            if state.mark_clean(ino, addr) {
                self.cache.unpin(addr);
            }
            self.cache.forget(addr);
        }
        for block in change.data {
            let fresh = state.dirty.entry(block.ino).or_default().insert(block.addr);
            state.dirty_runs.insert(block.addr);
            if block.ordered && block.used_bytes < block.image.len() {
                state.running.last_blocks.insert(block.addr, block.used_bytes);
            } else {
                state.running.last_blocks.remove(&block.addr);
            }
            self.cache.replace(block.addr, block.image, fresh);
            if block.ordered {
                state.running.ordered.insert(block.addr, block.ino);
            }
        }
        state.running.freed.extend(change.bits.iter().filter(|run| run.to == BlockState::Free));
        if mutant!(FreedBlockReused) {
            self.rgrps.release(&std::mem::take(&mut state.running.freed));
        }
        if change.delta != StatfsDelta::default() {
            state.local_statfs.total = state.local_statfs.total.wrapping_add(change.delta.total);
            state.local_statfs.free = state.local_statfs.free.wrapping_add(change.delta.free);
            state.local_statfs.dinodes = state.local_statfs.dinodes.wrapping_add(change.delta.dinodes);
            state.running.has_statfs_change = true;
        }
        Ok(state.running.number)
    }

    /// Makes the running transaction durable. With `also_checkpoint`, this also empties the log and moves its tail.
    pub(super) async fn flush_running(&self, also_checkpoint: bool) -> Result<(), FsError> {
        let number = self.state.lock().running.number;
        self.flush(number).await?;
        if also_checkpoint {
            self.checkpoint_all().await?;
            self.write_log(HeaderReason::Tail, 0).await?;
        }
        Ok(())
    }

    /// Headers name this writer from now on.
    pub(crate) fn set_writer(&self, writer: Writer) {
        *self.writer.lock() = writer;
    }

    /// On return, a recovery finds the journal by its current writer, or the journal is clean.
    pub(crate) async fn record_writer(&self) -> Result<(), FsError> {
        // An empty log that no operation fills has space for the header.
        let _waiter = SpaceWaiter::enqueue(self);
        let _guard = self.space_queue.lock().await;
        self.flush_running(true).await?;
        self.write_log(HeaderReason::Writer, 0).await
    }

    /// Commits and checkpoints everything, so that a replay would write nothing that was applied before the call.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn empty(&self) -> Result<(), FsError> {
        self.flush_running(true).await
    }

    /// Writes back all dirty data, and commits and checkpoints all metadata.
    async fn write_back_all(&self) -> Result<(), FsError> {
        self.write_data(None).await?;
        self.flush_running(false).await?;
        self.checkpoint_all().await
    }
}

/// Counts an operation in the queue for log space.
struct SpaceWaiter<'a>(&'a Journal);

impl<'a> SpaceWaiter<'a> {
    fn enqueue(journal: &'a Journal) -> Self {
        journal.state.lock().queued += 1;
        Self(journal)
    }
}

impl Drop for SpaceWaiter<'_> {
    fn drop(&mut self) {
        let queued = &mut self.0.state.lock().queued;
        *queued = queued.saturating_sub(1);
    }
}

fn rgrp_owner(rgrps: &Rgrps, addr: BlockAddr) -> Owner {
    let header = rgrps.location(rgrps.near(addr)).map_or(addr, |location| location.addr);
    Owner::new(OwnerKind::RGRP, header)
}
