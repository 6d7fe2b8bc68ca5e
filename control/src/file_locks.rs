//! The flock(2) and fcntl(2) locks of all nodes. Nodes also send each other their own locks in this form.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::FileLock;

/// The locks that programs hold or wait for, with the contended files first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileLocks {
    pub locks: Vec<ProgramLock>,
    /// By inode, the paths of these files and of those that requests wait for. Invalid UTF-8 is replaced.
    pub paths: BTreeMap<u64, String>,
    /// The number of locks that did not fit into the reply.
    pub left_out: u64,
    /// The nodes whose locks are missing: they did not reply, or have failed.
    pub unanswered: Vec<String>,
}

/// A lock and its owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramLock {
    /// The node on which the process runs.
    pub node: String,
    /// The name of the process, if it still exists.
    pub program: Option<String>,
    pub lock: FileLock,
}

/// A deleted file whose space stays in use, and a process that has it open or mapped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeletedFile {
    pub node: String,
    pub process: u32,
    pub program: String,
    pub inode: u64,
    /// The path by which its node last reached it, or the end of that. Empty if it is unknown.
    pub path: String,
}
