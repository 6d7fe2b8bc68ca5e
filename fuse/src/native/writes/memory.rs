//! Counts the memory of running WRITEs, and parks the direct writes to files whose writes have stalled.
//!
//! The running WRITEs may be waiting for a request that is still unread, so the daemon cannot stop reading until they
//! end. If none ends for a while, they have *stalled* and no longer count. Further direct writes to their files are
//! *parked* outside the daemon's memory until the stalled ones have ended.

use std::sync::Arc;

use fs_core::types::fast::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::super::spill::Spill;
use super::WritePart;
use crate::FuseNodeId;

#[derive(Debug, Default)]
pub(super) struct MemoryAccount {
    /// The memory of the writes that are neither stalled nor parked.
    pub(super) bytes: usize,
    /// The number of those writes for each file.
    pub(super) counted: HashMap<FuseNodeId, usize>,
    /// The number of stalls so far. A write that began before the last one has stalled.
    stalls: u64,
    pub(super) stalled: HashMap<FuseNodeId, StalledFile>,
}

#[derive(Debug)]
pub(super) struct StalledFile {
    /// The number of its stalled writes that have not ended.
    writes: usize,
    parking: Arc<Parking>,
}

/// Holds the parked writes of one file.
#[derive(Debug)]
pub(super) struct Parking {
    /// Has no permits, and is closed when the stalled writes have ended.
    pub(super) end: Semaphore,
    pub(super) spill: Spill,
}

/// How the memory of one write is accounted for.
#[derive(Debug)]
pub(super) enum WriteMemory {
    /// It was added to the account after this many stalls.
    Counted {
        stalls: u64,
    },
    Parked(Arc<Parking>),
    /// It was parked, and now counts against the limit for resumed writes.
    Resumed {
        _permit: Option<OwnedSemaphorePermit>,
    },
}

impl StalledFile {
    fn new() -> Self {
        Self { writes: 0, parking: Arc::new(Parking { end: Semaphore::new(0), spill: Spill::default() }) }
    }
}

impl MemoryAccount {
    pub(super) fn begin(&mut self, part: &WritePart) -> WriteMemory {
        let node = part.start.node;
        if part.is_direct
            && let Some(file) = self.stalled.get(&node)
        {
            return WriteMemory::Parked(Arc::clone(&file.parking));
        }
        self.bytes += part.memory_bytes;
        *self.counted.entry(node).or_default() += 1;
        WriteMemory::Counted { stalls: self.stalls }
    }

    /// Declares all counted writes stalled.
    pub(super) fn stall(&mut self) {
        self.stalls += 1;
        self.bytes = 0;
        #[allow(clippy::iter_over_hash_type)] // The order does not matter.
        for (node, count) in self.counted.drain() {
            self.stalled.entry(node).or_insert_with(StalledFile::new).writes += count;
        }
    }

    /// Ends a write that was counted after `stalls` stalls.
    pub(super) fn end(&mut self, part: &WritePart, stalls: u64) {
        let node = part.start.node;
        if stalls == self.stalls {
            self.bytes -= part.memory_bytes;
            if let Some(count) = self.counted.get_mut(&node) {
                *count -= 1;
                if *count == 0 {
                    self.counted.remove(&node);
                }
            }
        } else if let Some(file) = self.stalled.get_mut(&node) {
            file.writes -= 1;
            if file.writes == 0 {
                file.parking.end.close();
                self.stalled.remove(&node);
            }
        }
    }
}
