//! The blocks that this node has failed to read, for status and the log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::device::DeviceError;
use parking_lot::Mutex;

use crate::error::one_line;
use crate::types::{BlockAddr, InodeNo};

/// The size of the record. Further blocks are only counted.
pub(crate) const UNREADABLE_BLOCKS_MAX: usize = 1024;
/// At most [`LOG_BURST`] messages are logged in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const LOG_BURST: u32 = 10;

/// A block whose last read failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableBlock {
    /// Its address, in filesystem blocks.
    pub block: BlockAddr,
    /// The inode that it belongs to. `None` for a resource group header or a bitmap, and if it is unknown.
    pub inode: Option<InodeNo>,
    /// The path by which this node had reached that inode when a read failed. Only shared mounts record paths.
    pub path: Option<Vec<u8>>,
    /// The number of failed reads.
    pub count: u64,
}

type PathLookup = Box<dyn Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct UnreadableBlocks {
    path_of: OnceLock<PathLookup>,
    /// Spares every successful request the lock.
    has_blocks: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    blocks: BTreeMap<BlockAddr, UnreadableBlock>,
    total: u64,
    interval_start: Duration,
    logged: u32,
    suppressed: u64,
}

impl UnreadableBlocks {
    /// Sets the function that finds an inode's path. It is called at the time of a failure, because an inode has a path
    /// only while it is referenced, which may end with the failed request.
    pub(crate) fn attach(&self, path_of: impl Fn(InodeNo) -> Option<Vec<u8>> + Send + Sync + 'static) {
        self.path_of.get_or_init(|| Box::new(path_of));
    }

    pub(crate) fn record(&self, block: BlockAddr, inode: Option<InodeNo>, error: &DeviceError, now: Duration) {
        let path = inode.zip(self.path_of.get()).and_then(|(inode, path_of)| path_of(inode));
        let mut state = self.state.lock();
        state.total += 1;
        let mut count = 1;
        if state.blocks.len() < UNREADABLE_BLOCKS_MAX || state.blocks.contains_key(&block) {
            let entry = state.blocks.entry(block).or_insert(UnreadableBlock { block, inode, path: None, count: 0 });
            entry.inode = inode.or(entry.inode);
            entry.path = path.or(entry.path.take());
            entry.count += 1;
            count = entry.count;
            self.has_blocks.store(true, Ordering::Relaxed);
        }
        if now.saturating_sub(state.interval_start) >= LOG_INTERVAL {
            state.interval_start = now;
            state.logged = 0;
        }
        if state.logged >= LOG_BURST || !count.is_power_of_two() {
            state.suppressed += 1;
            return;
        }
        state.logged += 1;
        let suppressed = std::mem::take(&mut state.suppressed);
        drop(state);
        tracing::error!(
            block = block.0, inode = inode.map(InodeNo::get), count, suppressed, error = %one_line(error),
            "unreadable block; requests that need it fail with EIO. Check the device, and restore the file from a backup"
        );
    }

    /// Removes `count` blocks from `addr` on, which have been read, overwritten or freed.
    pub(crate) fn remove(&self, addr: BlockAddr, count: u64) {
        if !self.has_blocks.load(Ordering::Relaxed) {
            return;
        }
        let mut state = self.state.lock();
        while let Some((&block, _)) = state.blocks.range(range(addr, count)).next() {
            state.blocks.remove(&block);
        }
        self.has_blocks.store(!state.blocks.is_empty(), Ordering::Relaxed);
    }

    /// Whether one of `count` blocks from `addr` on is recorded.
    pub(crate) fn contains(&self, addr: BlockAddr, count: u64) -> bool {
        self.has_blocks.load(Ordering::Relaxed) && self.state.lock().blocks.range(range(addr, count)).next().is_some()
    }

    pub(crate) fn list(&self) -> Vec<UnreadableBlock> {
        self.state.lock().blocks.values().cloned().collect()
    }

    pub(crate) fn total(&self) -> u64 {
        self.state.lock().total
    }

    pub(crate) fn clear(&self) {
        self.remove(BlockAddr(0), u64::MAX);
    }
}

const fn range(addr: BlockAddr, count: u64) -> Range<BlockAddr> {
    addr..BlockAddr(addr.0.saturating_add(count))
}
