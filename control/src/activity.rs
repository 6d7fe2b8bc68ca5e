//! Replies to the monitoring commands.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use support::latency::{LATENCY_BOUNDS_US, Latency};

/// The FUSE request that waits for another program's file lock. Its latency says nothing about the filesystem.
pub const BLOCKING_LOCK_REQUEST: &str = "SETLKW";

/// The counters of one daemon since its start.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Activity {
    /// The daemon's process.
    pub pid: u32,
    /// Time since it began to serve.
    pub uptime_seconds: f64,
    /// File data read through the daemon.
    pub file_read_bytes: u64,
    /// File data written.
    pub file_written_bytes: u64,
    /// Device requests: `read`, `write` and `flush`.
    pub disk: BTreeMap<String, DiskIo>,
    /// Blocking glock requests to the lock manager that have ended.
    pub lock_requests: u64,
    /// Their total duration, plus that of the calls that this node has shipped to the holder of a glock.
    pub lock_wait_seconds: f64,
    /// Glock requests and shipped calls in flight.
    pub locks_pending: u64,
    /// The age of the oldest of them.
    pub longest_lock_wait_seconds: f64,
    /// Demote requests from peers.
    pub demote_requests: u64,
    /// Answered FUSE requests, by opcode name.
    pub requests: BTreeMap<String, Latency>,
    /// FUSE requests in flight, except [`BLOCKING_LOCK_REQUEST`].
    pub requests_pending: u64,
    /// The age of the oldest of them.
    pub longest_request_seconds: f64,
}

/// Completed device requests of one kind.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct DiskIo {
    /// Their number.
    pub requests: u64,
    /// Their total size.
    pub bytes: u64,
    /// Their total latency.
    pub seconds: f64,
}

/// Lock contention in the cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Contention {
    /// The most contended glocks first.
    pub locks: Vec<ContendedLock>,
    /// The nodes that have replied, including the one that was asked.
    pub nodes: Vec<NodeCounters>,
}

/// A glock that nodes contend for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ContendedLock {
    /// For example `inode`, `resource group` or `rename lock`.
    pub kind: String,
    /// The inode number, or the block or journal.
    pub number: u64,
    /// The path by which the asked node, or else a peer, last reached the inode. Only root gets it.
    /// Invalid UTF-8 is replaced.
    pub path: Option<String>,
    /// Recent demote requests to the asked node, per second.
    pub demote_rate: f64,
    /// The nodes that hold it.
    pub holders: Vec<Holder>,
    /// The nodes that have recently waited for it, longest first.
    pub waiters: Vec<Waiter>,
}

/// A node that holds a glock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Its name.
    pub node: String,
    /// `SH` or `EX`; known only for the asked node.
    pub mode: Option<String>,
}

/// A node that waits for a glock.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Waiter {
    /// Its name.
    pub node: String,
    /// The recent share of time in which it waited, from 0 to 1.
    pub share: f64,
    /// The age of its request in flight.
    pub waiting_ms: Option<u64>,
}

/// The counters that each node shares with its peers. See [`Activity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCounters {
    /// Slot and generation.
    pub id: String,
    /// File data read.
    pub file_read_bytes: u64,
    /// File data written.
    pub file_written_bytes: u64,
    /// Device cache flushes.
    pub flushes: u64,
    /// The total duration of glock requests and shipped calls.
    pub lock_wait_us: u64,
    /// Demote requests from peers.
    pub demote_requests: u64,
}
