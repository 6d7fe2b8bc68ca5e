//! Writing file data, which goes to its place without passing through the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::log::{DATA_BLOCKS_MAX, Journal, State};
use crate::blocks::BlockImage;
use crate::cache::AddrMap;
use crate::error::FsError;
use crate::types::{BlockAddr, InodeNo};

/// Turns are taken by groups of inodes.
const GROUPS: usize = 16;

/// Who writes file data has its turn, so that no two writers have different contents of one block under way.
#[derive(Debug, Default)]
pub(super) struct DataTurns {
    all: RwLock<()>,
    groups: [Mutex<()>; GROUPS],
}

impl DataTurns {
    pub(super) async fn of_all(&self) -> RwLockWriteGuard<'_, ()> {
        self.all.write().await
    }

    async fn of(&self, ino: InodeNo) -> (RwLockReadGuard<'_, ()>, MutexGuard<'_, ()>) {
        let group = usize::try_from(ino.get() % GROUPS as u64).unwrap_or(0);
        (self.all.read().await, self.groups[group].lock().await)
    }
}

impl State {
    /// The files that fill a whole turn of writeback by themselves. Their data is dropped once it is written, so that
    /// it does not evict the metadata, and the next writes reuse its memory.
    fn streams(&self) -> Vec<InodeNo> {
        if self.dirty_count < DATA_BLOCKS_MAX {
            return Vec::new();
        }
        self.dirty.iter().filter(|(_, addrs)| addrs.len() >= DATA_BLOCKS_MAX).map(|(ino, _)| *ino).collect()
    }
}

impl Journal {
    /// The device has the data of an inode on return, and may lose it with its power.
    ///
    /// # Errors
    /// Device errors, `Withdrawn`.
    pub async fn write_inode(&self, ino: InodeNo) -> Result<(), FsError> {
        self.write_data(Some(ino)).await
    }

    /// Writes the data of one inode, or of all, that is dirty now to its place. It is durable after
    /// [`Journal::flush_data`].
    pub(super) async fn write_data(&self, only: Option<InodeNo>) -> Result<(), FsError> {
        let streams: Vec<InodeNo>;
        let mut todo: Vec<(BlockAddr, InodeNo)> = {
            let state = self.state.lock();
            streams = state.streams();
            let of = |ino: InodeNo, addrs: &BTreeSet<BlockAddr>| -> Vec<_> {
                addrs.iter().map(|addr| (*addr, ino)).collect()
            };
            match only {
                Some(ino) => state.dirty.get(&ino).map(|addrs| of(ino, addrs)).unwrap_or_default(),
                None => state.dirty.iter().flat_map(|(ino, addrs)| of(*ino, addrs)).collect(),
            }
        };
        todo.sort_unstable();
        for piece in todo.chunks(DATA_BLOCKS_MAX) {
            let _turn = match only {
                Some(ino) => (Some(self.writing_data.of(ino).await), None),
                None => (None, Some(self.writing_data.of_all().await)),
            };
            let blocks: Vec<(BlockAddr, BlockImage)> = {
                let state = self.state.lock();
                piece
                    .iter()
                    .filter(|(addr, ino)| state.dirty.get(ino).is_some_and(|dirty| dirty.contains(addr)))
                    .filter_map(|(addr, _)| Some((*addr, self.cache.get(*addr)?)))
                    .collect()
            };
            self.disk.write_sorted(&blocks).await?;
            self.data_is_written(&piece.iter().copied().collect(), &blocks);
            piece.iter().filter(|(_, ino)| streams.contains(ino)).for_each(|(addr, _)| self.cache.forget(*addr));
        }
        Ok(())
    }

    /// Blocks that still hold what was written are clean now.
    pub(super) fn data_is_written(&self, inodes: &AddrMap<BlockAddr, InodeNo>, blocks: &[(BlockAddr, BlockImage)]) {
        if blocks.is_empty() {
            return;
        }
        // First of all: who finds a block clean has to know that a flush may be due for it.
        self.data_written.fetch_add(1, Ordering::AcqRel);
        let mut state = self.state.lock();
        for (addr, written) in blocks {
            let unchanged = self.cache.get(*addr).is_some_and(|image| Arc::ptr_eq(&image, written));
            if let Some(ino) = inodes.get(addr).filter(|_| unchanged)
                && let Some(dirty) = state.dirty.get_mut(ino)
                && dirty.remove(addr)
            {
                if dirty.is_empty() {
                    state.dirty.remove(ino);
                    self.written.notify_one();
                }
                state.dirty_count -= 1;
                self.cache.unpin(*addr);
            }
        }
    }

    /// Makes written file data durable, unless a flush of the device has done so meanwhile.
    pub(super) async fn flush_data(&self) -> Result<(), FsError> {
        let written = self.data_written.load(Ordering::Acquire);
        if self.data_flushed.load(Ordering::Acquire) < written && !mutant!(DataNotFlushed) {
            self.disk.flush().await?;
            self.data_flushed.fetch_max(written, Ordering::AcqRel);
        }
        Ok(())
    }
}
