//! Sizes the writeback of file data by the speed of the disk.
//!
//! A commit, on any node, queues behind the writeback that is in flight. A batch therefore takes about [`BATCH_TIME`].
//! A commit on this node also writes all newly allocated data, so that backlog is limited as well.

use std::time::Duration;

use super::log::DATA_BLOCKS_MAX;
use crate::types::InodeNo;

const BATCH_TIME: Duration = Duration::from_millis(16);
/// A batch takes at least as long as this many single writes, so that a distant disk stays busy.
const BATCH_LATENCIES: u32 = 8;
pub(super) const BATCH_BLOCKS_MIN: usize = 256;
/// The backlog limit in batches. If another file was synced within [`SYNCING_FOR`], the limit is one batch.
const BACKLOG_BATCHES: usize = 32;
const SYNCING_FOR: Duration = Duration::from_secs(1);

pub(super) struct Pace {
    pub(super) batch_blocks: usize,
    /// The shortest time that a write of a log header has taken.
    pub(super) latency: Option<Duration>,
    last_sync: Option<(InodeNo, Duration)>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { batch_blocks: BATCH_BLOCKS_MIN, latency: None, last_sync: None }
    }
}

impl Pace {
    pub(super) fn note_latency(&mut self, took: Duration) {
        self.latency = Some(self.latency.map_or(took, |least| least.min(took)));
    }

    pub(super) fn note_batch(&mut self, blocks: usize, took: Duration) {
        if blocks >= self.batch_blocks {
            let target = BATCH_TIME.max(self.latency.unwrap_or_default().saturating_mul(BATCH_LATENCIES));
            let fitting = usize::try_from(blocks as u128 * target.as_micros() / took.as_micros().max(1));
            self.batch_blocks = fitting.unwrap_or(usize::MAX).min(2 * blocks).clamp(BATCH_BLOCKS_MIN, DATA_BLOCKS_MAX);
        }
    }

    pub(super) const fn note_sync(&mut self, ino: InodeNo, now: Duration) {
        self.last_sync = Some((ino, now));
    }

    /// The backlog at which a writer of `ino` has to write a batch.
    pub(super) fn backlog_limit(&self, ino: InodeNo, now: Duration) -> usize {
        let is_syncing =
            self.last_sync.is_some_and(|(synced, at)| synced != ino && now.saturating_sub(at) < SYNCING_FOR);
        self.batch_blocks * if is_syncing { 1 } else { BACKLOG_BATCHES }
    }
}
