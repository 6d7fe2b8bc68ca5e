//! What makes the programs of one node wait or fail although every node is a healthy member.

use serde::{Deserialize, Serialize};

/// The state of one node. Every client may read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Symptoms {
    /// The size of the volume.
    pub size_bytes: u64,
    /// Its free space; `None` on a read-only mount.
    pub free_bytes: Option<u64>,
    /// The free space in `/run`.
    pub run_free_bytes: Option<u64>,
    /// The age of the oldest request that is neither a wait for a file lock nor an administrative one.
    pub request_ms: u64,
    /// The age of the oldest glock request.
    pub glock_ms: u64,
    /// The peers that answer datagrams, and whose connection is down or keeps breaking.
    pub unstable_peers: Vec<String>,
}
