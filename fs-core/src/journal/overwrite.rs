//! Writes file data directly to the device, without making it dirty in the cache first.

use std::sync::atomic::Ordering;

use block::device::{Durability, IoBuf};

use super::log::Journal;
use crate::error::FsError;
use crate::types::{BlockAddr, InodeNo};

impl Journal {
    /// Whether one of `count` blocks of `ino` from `addr` on is dirty. A clean block has no writeback in flight.
    pub(crate) fn has_unwritten(&self, ino: InodeNo, addr: BlockAddr, count: u64) -> bool {
        let blocks = addr..BlockAddr(addr.0.saturating_add(count));
        self.state.lock().dirty.get(&ino).is_some_and(|dirty| dirty.range(blocks).next().is_some())
    }

    /// Replaces clean blocks of file data, which the caller has locked. The next fsync or demotion flushes them.
    pub(crate) async fn overwrite_data(&self, addr: BlockAddr, data: IoBuf) -> Result<(), FsError> {
        let count = data.len() / self.block_size().bytes();
        self.before_data_write(|covered, _| (addr.0..addr.0.saturating_add(count as u64)).contains(&covered.0)).await?;
        self.disk.write(addr, data, Durability::Cached).await?;
        // Invalidate after the write, because a prefetch may have read the old content meanwhile.
        for block in (addr.0..).take(count) {
            self.cache.forget(BlockAddr(block));
        }
        self.data_written.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }

    /// Zeroes `count` blocks that a transaction is about to allocate. The flush before its commit makes them durable.
    pub(crate) async fn zero_new_blocks(&self, addr: BlockAddr, count: u64) -> Result<(), FsError> {
        self.disk.write_zeroes(addr, count).await?;
        self.disk.note_staged_write();
        // The cache may have images from before a peer freed the blocks.
        for block in addr.0..addr.0.saturating_add(count) {
            self.cache.forget(BlockAddr(block));
        }
        Ok(())
    }
}
