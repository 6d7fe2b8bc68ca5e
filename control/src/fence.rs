//! Replies to the fencing commands.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::Fencing;

/// The fencing policy of a volume and its effect on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReport {
    /// The methods of the policy, as `lunfs fence set` takes them.
    pub policy: Vec<String>,
    /// The host's fencing file for this volume. It may not exist.
    pub host_file: PathBuf,
    /// The methods of this node.
    pub methods: Vec<Fencing>,
    /// The members.
    pub nodes: Vec<Coverage>,
    /// Reasons why a takeover would fail, each with its remedy.
    pub problems: Vec<String>,
    /// Risks of the chosen methods.
    pub warnings: Vec<String>,
    /// How long a node may miss its heartbeats before it is evicted, in milliseconds. Only a daemon reports it.
    pub dead_after_ms: Option<u32>,
}

/// How one member can be fenced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// Its name.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// It is the reporting node.
    pub is_local: bool,
    /// For a peer, the methods that this node can use; for this node, those that other machines can use.
    pub methods: Vec<String>,
}

/// A successful fencing test. Times count from the victim's last heartbeat, in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceTest {
    /// The victim's name.
    pub node: String,
    /// The method that fenced it.
    pub method: String,
    /// Time until its eviction.
    pub evicted_ms: u64,
    /// Time until it was fenced.
    pub fenced_ms: u64,
    /// Time until its journal was recovered.
    pub recovered_ms: u64,
    /// Errors of methods that were tried first.
    pub failures: Vec<String>,
}
