//! Sizes the writeback of file data, and the queue of background writes, by the speed of the disk.
//!
//! A commit, on any node, queues behind the writeback that is in flight. A batch therefore takes about [`BATCH_TIME`].
//! A commit on this node also writes all newly allocated data, so that backlog is limited as well.

use std::time::Duration;

use super::log::{DATA_BLOCKS_MAX, Journal, State};
use super::rate::RequestRate;
use crate::types::InodeNo;

const BATCH_TIME: Duration = Duration::from_millis(16);
/// A batch takes at least as long as this many single writes, so that a distant disk stays busy.
const BATCH_LATENCIES: u32 = 8;
pub(super) const BATCH_BLOCKS_MIN: usize = 256;
/// The backlog limit in batches. If another file was synced within [`SYNCING_FOR`], the limit is one batch.
pub(super) const BACKLOG_BATCHES: usize = 32;
const SYNCING_FOR: Duration = Duration::from_secs(1);
/// The backlog limit for scattered data. One call of a peer can wait for several commits of this node.
const SCATTERED_BACKLOG_TIME: Duration = Duration::from_millis(125);
/// The fewest background writes in flight, so that they get a share of a busy disk.
const BACKGROUND_DEPTH_MIN: usize = 4;
/// A batch of fewer requests shows the latency of the disk rather than its rate.
const MEASURED_REQUESTS_MIN: usize = 16;

pub(super) struct Pace {
    pub(super) batch_blocks: usize,
    /// The shortest time that a write of a log header has taken.
    pub(super) latency: Option<Duration>,
    pub(super) rate: RequestRate,
    last_sync: Option<(InodeNo, Duration)>,
}

impl Default for Pace {
    fn default() -> Self {
        Self { batch_blocks: BATCH_BLOCKS_MIN, latency: None, rate: RequestRate::default(), last_sync: None }
    }
}

impl Pace {
    pub(super) fn note_latency(&mut self, took: Duration) {
        self.latency = Some(self.latency.map_or(took, |least| least.min(took)));
    }

    fn batch_time(&self) -> Duration {
        BATCH_TIME.max(self.latency.unwrap_or_default().saturating_mul(BATCH_LATENCIES))
    }

    /// How many writes a checkpoint or a throttled writer keeps in flight. Every other request to the disk, from any
    /// node, queues behind them.
    pub(super) fn background_depth(&self) -> usize {
        self.rate.requests_in(self.batch_time() / 2).max(BACKGROUND_DEPTH_MIN)
    }

    pub(super) fn note_batch(&mut self, blocks: usize, took: Duration) {
        if blocks >= self.batch_blocks {
            let fitting = usize::try_from(blocks as u128 * self.batch_time().as_micros() / took.as_micros().max(1));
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

impl Journal {
    /// Whether the time of a batch depends on the number of its requests, rather than on their size or the latency.
    pub(super) fn shows_request_rate(&self, requests: usize, blocks: usize) -> bool {
        requests >= MEASURED_REQUESTS_MIN && blocks <= requests * self.disk.request_cost_blocks()
    }

    /// Whether the data that the next commit must write is scattered, and exceeds [`SCATTERED_BACKLOG_TIME`]. Its runs
    /// are estimated from those of all dirty data.
    pub(super) fn is_ordered_data_scattered(&self, state: &State) -> bool {
        let blocks = state.running.ordered.len();
        let requests = blocks.min(state.dirty_runs.runs());
        self.shows_request_rate(requests, blocks) && state.pace.rate.time_of(requests) > SCATTERED_BACKLOG_TIME
    }
}
