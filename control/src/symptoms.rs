//! Conditions that make the programs of one node wait or fail although every node is a healthy member.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The state of one node. Every client may read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Symptoms {
    /// The size of the volume.
    pub size_bytes: u64,
    /// Its free space; `None` on a read-only mount.
    pub free_bytes: Option<u64>,
    /// A peer or the disk has not replied in time, so the free space is the last that the node knows.
    pub is_space_stale: bool,
    /// The free space in `/run`.
    pub run_free_bytes: Option<u64>,
    /// The age of the oldest request that is neither a wait for a file lock nor an administrative one.
    pub request_ms: u64,
    /// The age of the oldest glock request.
    pub glock_ms: u64,
    /// The peers that answer datagrams, and whose connection is down or keeps breaking.
    pub unstable_peers: Vec<String>,
    pub memory: Option<Memory>,
    pub shipped_calls: Option<ShippedCalls>,
    /// The mount is shared and has no guardian, so it would not outlive its daemon.
    pub lacks_guardian: bool,
    /// sync(2) does not reach the daemon, which therefore commits each change before its reply.
    pub commits_each_change: bool,
    /// `None` for a mount that has no events.
    pub event_program: Option<EventProgram>,
    /// The latest scrub that any node has completed.
    pub last_scrub: Option<LastScrub>,
    /// False for a mount that is not a cluster member.
    pub keeps_last_scrub: bool,
    /// The systemd services that need the mount, have stopped since its last daemon failed, and do not run again.
    pub stopped_units: Vec<String>,
    /// The number of further such services, for which the reply has no room.
    pub stopped_units_omitted: usize,
}

/// The calls that a node has shipped to the holder of a glock, and that have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShippedCalls {
    pub count: u64,
    pub duration: Duration,
}

/// The program that a node runs for each event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventProgram {
    /// It need not exist.
    #[serde(with = "crate::path")]
    pub path: PathBuf,
    /// When it last failed and why, without its output. `lunfs clear` removes this.
    pub failure: Option<(SystemTime, String)>,
}

/// A scrub that has checked the whole volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastScrub {
    /// The node that ran it.
    pub node: String,
    /// When it ended, in seconds since 1970.
    pub time_s: u64,
    /// The corrupt and unreadable blocks that it has found.
    pub bad_blocks: u64,
}

impl Symptoms {
    /// Whether less than 64 MiB and less than 1 % of the volume are free.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < (self.size_bytes / 100).min(64 << 20))
    }
}

/// The memory use of a daemon.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    /// Its resident set.
    pub resident_bytes: u64,
    /// The value of `cache=`.
    pub cache_bytes: u64,
    /// The inodes that the kernel holds.
    pub inodes: u64,
    /// Beyond this number, the daemon has the kernel evict unused inodes.
    pub inodes_max: u64,
}
