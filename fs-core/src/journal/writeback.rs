//! Writes back dirty file data, which goes in place without passing through the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::device::{Durability, IoBuf};
use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::log::{DATA_BLOCKS_MAX, Journal, State};
use super::pace::{BACKLOG_BATCHES, BATCH_BLOCKS_MIN};
use crate::disk::WRITES_MAX;
use crate::disk::blocks::BlockImage;
use crate::error::FsError;
use crate::types::{BlockAddr, InodeNo};

/// The number of mutexes to which inodes are mapped.
const GROUPS: usize = 16;

/// The locks for writing file data, so that two writes of one block with different content are never in flight
/// together.
#[derive(Debug, Default)]
pub(super) struct DataWriteLocks {
    all: RwLock<()>,
    groups: [Mutex<()>; GROUPS],
}

impl DataWriteLocks {
    pub(super) async fn lock_all(&self) -> RwLockWriteGuard<'_, ()> {
        self.all.write().await
    }

    async fn lock_inode(&self, ino: InodeNo) -> (RwLockReadGuard<'_, ()>, MutexGuard<'_, ()>) {
        let group = usize::try_from(ino.get() % GROUPS as u64).unwrap_or(0);
        (self.all.read().await, self.groups[group].lock().await)
    }
}

/// File data that is written together, in order of address.
#[derive(Default)]
pub(super) struct DataBatch {
    blocks: Vec<(BlockAddr, BlockImage)>,
    /// The owner of each block; `None` for padding.
    owners: Vec<Option<InodeNo>>,
    requests: usize,
}

impl DataBatch {
    pub(super) fn data(&self) -> impl Iterator<Item = (BlockAddr, &BlockImage, InodeNo)> {
        self.blocks.iter().zip(&self.owners).filter_map(|((addr, image), ino)| Some((*addr, image, (*ino)?)))
    }

    /// Whether the batch writes block `addr` with another start than `bytes`.
    fn changes(&self, addr: BlockAddr, bytes: &[u8]) -> bool {
        let found = self.blocks.binary_search_by_key(&addr, |(addr, _)| *addr).ok().and_then(|at| self.blocks.get(at));
        found.is_some_and(|(_, image)| !image.starts_with(bytes))
    }
}

impl State {
    /// The files that alone fill the largest writeback batch. Their data is dropped from the cache once it is written,
    /// so that it does not evict the metadata, and the next writes reuse its memory.
    fn streams(&self) -> Vec<InodeNo> {
        if self.dirty_runs.blocks() < DATA_BLOCKS_MAX {
            return Vec::new();
        }
        self.dirty.iter().filter(|(_, addrs)| addrs.len() >= DATA_BLOCKS_MAX).map(|(ino, _)| *ino).collect()
    }

    /// The dirty blocks of one inode, or of all, in order of address.
    fn dirty_blocks(&self, only: Option<InodeNo>) -> Vec<(BlockAddr, InodeNo)> {
        let of =
            |ino: InodeNo, addrs: &BTreeSet<BlockAddr>| -> Vec<_> { addrs.iter().map(|addr| (*addr, ino)).collect() };
        let mut blocks: Vec<_> = match only {
            Some(ino) => self.dirty.get(&ino).map(|addrs| of(ino, addrs)).unwrap_or_default(),
            None => self.dirty.iter().flat_map(|(ino, addrs)| of(*ino, addrs)).collect(),
        };
        blocks.sort_unstable();
        blocks
    }
}

impl Journal {
    /// Writes the dirty data of an inode to the device, without a flush. A power cut may still lose it.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub(crate) async fn write_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        self.write_data(Some(ino)).await
    }

    /// Writes the currently dirty data of one inode, or of all. It is durable after [`Journal::flush_data`].
    pub(super) async fn write_data(&self, only: Option<InodeNo>) -> Result<(), FsError> {
        let streams = self.state.lock().streams();
        let blocks = self.state.lock().dirty_blocks(only);
        let mut todo = blocks.as_slice();
        while !todo.is_empty() {
            let _data_lock = match only {
                Some(ino) => (Some(self.writing_data.lock_inode(ino).await), None),
                None => (None, Some(self.writing_data.lock_all().await)),
            };
            todo = self.write_next_batch(todo, &streams, WRITES_MAX).await?;
        }
        Ok(())
    }

    /// Called after a buffered write to `ino`. If the backlog would delay other programs, the writer reduces it by one
    /// batch.
    pub(crate) async fn throttle(&self, ino: InodeNo) -> Result<(), FsError> {
        if self.excess(ino).is_some() { Box::pin(self.write_excess(ino)).await } else { Ok(()) }
    }

    /// Selects the batch under the lock. Concurrent writers would otherwise select nearly the same one, and each but
    /// the first would find only a block or two of it still dirty.
    async fn write_excess(&self, ino: InodeNo) -> Result<(), FsError> {
        let _data_lock = self.writing_data.lock_all().await;
        if let Some(todo) = self.excess(ino) {
            let depth = self.state.lock().pace.background_depth();
            self.write_next_batch(&todo, &[ino], depth).await?;
        }
        Ok(())
    }

    fn excess(&self, ino: InodeNo) -> Option<Vec<(BlockAddr, InodeNo)>> {
        let state = self.state.lock();
        let ordered = &state.running.ordered;
        let count = state.pace.batch_blocks;
        let is_many = ordered.len() >= count && ordered.len() >= state.pace.backlog_limit(ino, self.env.monotonic());
        if is_many || self.is_ordered_data_scattered(&state) {
            return Some(ordered.iter().map(|(addr, ino)| (*addr, *ino)).take(count).collect());
        }
        // An unmount and a demotion must write the dirty data, so it has the time limit of the journal's backlog. At
        // half of the cache, every operation would wait for all of it.
        let limit = state.backlog.limit();
        let batches = if state.backlog.is_draining { BACKLOG_BATCHES / 4 } else { 2 * BACKLOG_BATCHES };
        let is_large = state.dirty_runs.blocks() > (self.cache.limit_blocks() * 3 / 8).min(count * batches);
        let is_scattered = state.data_time() > limit * 3 / 4;
        if !is_large && !is_scattered {
            return None;
        }
        match state.dirty.get(&ino).filter(|dirty| dirty.len() >= BATCH_BLOCKS_MIN) {
            Some(dirty) => Some(dirty.iter().map(|addr| (*addr, ino)).take(count).collect()),
            None => is_scattered.then(|| state.dirty_blocks(None)),
        }
    }

    /// Writes one batch of those blocks of `todo` that are still dirty, and returns the rest. The caller holds the
    /// data write lock for them.
    async fn write_next_batch<'a>(
        &self,
        mut todo: &'a [(BlockAddr, InodeNo)],
        streams: &[InodeNo],
        depth: usize,
    ) -> Result<&'a [(BlockAddr, InodeNo)], FsError> {
        let mut batch = DataBatch::default();
        let cost = |batch: &DataBatch| batch.blocks.len().max(batch.requests * self.disk.request_cost_blocks());
        {
            let state = self.state.lock();
            while cost(&batch) < state.pace.batch_blocks
                && let Some((addr, ino)) = todo.split_off_first()
            {
                if state.dirty.get(ino).is_some_and(|dirty| dirty.contains(addr)) {
                    self.add_to_batch(&mut batch, &state.running.allocated, *addr, *ino);
                }
            }
        }
        let began = self.env.monotonic();
        self.write_batch(&batch, depth).await?;
        let took = self.env.monotonic().saturating_sub(began);
        {
            let pace = &mut self.state.lock().pace;
            pace.note_batch(cost(&batch), took);
            if self.shows_request_rate(batch.requests, batch.blocks.len()) {
                pace.rate.note(batch.requests, took);
            }
        }
        for (addr, ..) in batch.data().filter(|(.., ino)| streams.contains(ino)) {
            self.cache.forget(addr);
        }
        Ok(todo)
    }

    /// Adds a dirty block. New metadata can separate file data, so a gap of blocks that an uncommitted transaction has
    /// `allocated` is padded with zeroes. The caller holds the data write lock, which keeps that transaction from
    /// committing.
    pub(super) fn add_to_batch(
        &self,
        batch: &mut DataBatch,
        allocated: &BTreeSet<BlockAddr>,
        addr: BlockAddr,
        ino: InodeNo,
    ) {
        let Some(image) = self.cache.get(addr) else { return };
        let gap = batch.blocks.last().map(|(last, _)| (last.0 + 1..addr.0).map(BlockAddr));
        let is_unused = |(index, addr)| index < self.disk.request_cost_blocks() && allocated.contains(&addr);
        match gap.filter(|gap| gap.clone().enumerate().all(is_unused)) {
            Some(gap) => batch.blocks.extend(gap.map(|addr| (addr, Arc::clone(&self.zeroes)))),
            None => batch.requests += 1,
        }
        batch.owners.resize(batch.blocks.len(), None);
        batch.blocks.push((addr, image));
        batch.owners.push(Some(ino));
    }

    /// Writes `batch` with at most `depth` writes in flight, and marks those of its blocks clean that have not changed
    /// meanwhile.
    pub(super) async fn write_batch(&self, batch: &DataBatch, depth: usize) -> Result<(), FsError> {
        if batch.blocks.is_empty() {
            return Ok(());
        }
        self.before_data_write(|addr, bytes| batch.changes(addr, bytes)).await?;
        self.disk.write_sorted(&batch.blocks, depth).await?;
        // Count the write first: a sync that finds a block clean must see that it may still need a device flush.
        self.data_written.fetch_add(1, Ordering::AcqRel);
        let mut state = self.state.lock();
        for (addr, written, ino) in batch.data() {
            if self.cache.get(addr).is_some_and(|image| Arc::ptr_eq(&image, written)) && state.mark_clean(ino, addr) {
                self.cache.unpin(addr);
                if !state.dirty.contains_key(&ino) {
                    self.written.notify_one();
                }
            }
        }
        Ok(())
    }

    /// Makes written file data durable, unless a flush of the device has done so meanwhile.
    pub(crate) async fn flush_data(&self) -> Result<(), FsError> {
        if self.has_unflushed_data() && !mutant!(DataNotFlushed) { self.flush_device().await } else { Ok(()) }
    }

    /// Flushes the disk's cache, including the completed writes of peers. A hypervisor skips a flush unless its guest
    /// has written since the last one, so this first writes to the unused block after the head of the log.
    pub(crate) async fn flush_for_peers(&self) -> Result<(), FsError> {
        {
            let _guard = self.writing_blocks.lock().await;
            let next = self.state.lock().next;
            let addr = self.map.addr(next).ok_or(FsError::Invalid("log position outside the journal"))?;
            self.disk.write(addr, IoBuf::zeroed(self.block_size().bytes()), Durability::Cached).await?;
        }
        self.flush_device().await
    }

    async fn flush_device(&self) -> Result<(), FsError> {
        let written = self.data_written.load(Ordering::Acquire);
        self.disk.flush().await?;
        self.data_flushed.fetch_max(written, Ordering::AcqRel);
        Ok(())
    }

    pub(crate) fn has_unflushed_data(&self) -> bool {
        self.data_flushed.load(Ordering::Acquire) < self.data_written.load(Ordering::Acquire)
    }
}
