//! The settings, progress and findings of one scrub.

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;

use crate::types::{BlockAddr, InodeNo};

/// The most corrupt blocks that a scrub lists, and the most unreadable ones.
pub(crate) const FINDINGS_MAX: usize = 1000;
/// A scrub that has fallen behind its rate makes up for at most this time.
const BURST: Duration = Duration::from_millis(100);

/// A corrupt or unreadable block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubFinding {
    /// Its address.
    pub block: BlockAddr,
    /// `None` for the superblock and resource groups.
    pub inode: Option<InodeNo>,
    /// One path of the inode, once the scrub has found it. That of a system file starts with `<master>`.
    pub path: Option<Vec<u8>>,
    /// The first rule that the block violates, or `None` if it is unreadable.
    pub corruption: Option<String>,
}

/// The work that a scrub has done.
#[derive(Debug, Clone, Default)]
pub struct ScrubProgress {
    /// Resource groups that are complete.
    pub groups: u64,
    /// Resource groups at the start.
    pub groups_total: u64,
    /// Inodes that are complete.
    pub inodes: u64,
    /// Read from the disk.
    pub read_bytes: u64,
    /// In the order of discovery, one for each block.
    pub findings: Vec<ScrubFinding>,
    /// There are findings beyond [`FINDINGS_MAX`].
    pub is_truncated: bool,
}

/// One run of `Fs::scrub`, which other tasks can watch.
#[derive(Debug)]
pub struct Scrub {
    reads_data: bool,
    bytes_per_s: Option<NonZeroU64>,
    progress: Mutex<ScrubProgress>,
    /// The time at which the rate allows the next read.
    due: Mutex<Option<Duration>>,
}

impl Scrub {
    /// A rate limit needs `Env::monotonic`.
    #[must_use]
    pub fn new(reads_data: bool, bytes_per_s: Option<NonZeroU64>) -> Self {
        Self { reads_data, bytes_per_s, progress: Mutex::default(), due: Mutex::default() }
    }

    /// A snapshot of the progress.
    pub fn progress(&self) -> ScrubProgress {
        self.progress.lock().clone()
    }

    /// The time since the last step ended, without the pauses of the rate limit. `now` is from `Env::monotonic`.
    pub fn stalled_for(&self, now: Duration) -> Duration {
        self.due.lock().map_or(Duration::ZERO, |due| now.saturating_sub(due))
    }

    pub(super) const fn reads_data(&self) -> bool {
        self.reads_data
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut ScrubProgress)) {
        change(&mut self.progress.lock());
    }

    pub(super) fn add(&self, finding: ScrubFinding) {
        let ScrubProgress { findings, is_truncated, .. } = &mut *self.progress.lock();
        if findings.iter().any(|known| known.block == finding.block) {
            return;
        }
        let alike = findings.iter().filter(|known| known.corruption.is_some() == finding.corruption.is_some());
        if alike.count() < FINDINGS_MAX {
            findings.push(finding);
        } else {
            *is_truncated = true;
        }
    }

    /// Counts a read, and returns the pause that has to follow it.
    pub(super) fn charge(&self, bytes: u64, now: Duration) -> Duration {
        self.progress.lock().read_bytes += bytes;
        let cost = self.bytes_per_s.map_or(0, |rate| bytes.saturating_mul(1_000_000_000) / rate);
        let mut due = self.due.lock();
        let next = due.unwrap_or(now).max(now.saturating_sub(BURST)).saturating_add(Duration::from_nanos(cost));
        due.insert(next).saturating_sub(now)
    }
}
