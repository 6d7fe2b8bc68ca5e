//! The online check of a volume, which runs in the daemon.

use serde::{Deserialize, Serialize};

/// The findings in one reply. With the longest paths, they still fit into a line.
pub const PAGE: usize = 20;

/// Each request gets the [`Report`] of the daemon's latest scrub, or null if it has run none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Starts a scrub. A rate of zero is no limit.
    Start { data: bool, rate_bytes_per_s: u64 },
    /// Asks for the findings from number `first` on.
    Status { first: usize },
    /// Ends the running scrub.
    Cancel,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    #[default]
    Running,
    Finished,
    Cancelled,
    #[serde(other)]
    Failed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub state: State,
    /// Why it was cancelled or has failed.
    pub cause: Option<String>,
    /// In milliseconds since 1970. It also identifies the scrub.
    pub started_ms: u64,
    pub elapsed_ms: u64,
    /// For how long it has been waiting for a glock or the disk.
    pub stalled_ms: u64,
    pub data: bool,
    pub rate_bytes_per_s: u64,
    /// An estimate, which is 100 only when the scrub has finished.
    pub percent: u64,
    pub inodes: u64,
    pub read_bytes: u64,
    pub corrupt_blocks: usize,
    pub unreadable_blocks: usize,
    /// There are more findings than these counts.
    pub is_truncated: bool,
    /// At most [`PAGE`].
    pub findings: Vec<Finding>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub block: u64,
    pub inode: Option<u64>,
    /// Only root gets it.
    pub path: Option<String>,
    /// The rule that the block breaks, or `None` if it is unreadable.
    pub corruption: Option<String>,
}
