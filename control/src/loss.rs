//! The report of the changes and file locks that a mount has lost with an earlier daemon.

use serde::{Deserialize, Serialize};

/// The changes and locks that a node has lost since it was mounted, or since `lunfs clear`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// When the latest loss was found, in seconds since 1970.
    pub time_s: u64,
    /// The programs that have lost something get EIO for changes and for the lost files.
    pub is_refusing: bool,
    /// The node has lost only the locks of mapped files that a peer's failure has revoked. The report ends when their
    /// holders have closed them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_peer: bool,
    /// The first [`Loss::LISTED_MAX`] lost files.
    pub files: Vec<LostFile>,
    /// The number of all lost files.
    pub file_count: usize,
    /// The first [`Loss::LISTED_MAX`] processes of those programs that have to exit.
    pub processes: Vec<Process>,
    /// The number of all those processes.
    pub process_count: usize,
}

impl Loss {
    /// The limit of each list.
    pub const LISTED_MAX: usize = 50;
}

/// A file or directory entry that has lost a change or a lock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostFile {
    /// Its path from the root of the volume, with a leading slash, or `inode N` if that is unknown.
    pub path: String,
    /// Acknowledged changes may be missing.
    pub changes: bool,
    /// File locks were lost.
    pub locks: bool,
    /// The inode of a file that has lost changes and still exists. It identifies the file after a rename.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inode: Option<LostInode>,
}

/// The identity of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostInode {
    /// Its inode number.
    pub number: u64,
    /// It differs for a later file with that number.
    pub generation: u64,
}

/// A process of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// In the daemon's PID namespace.
    pub pid: u32,
    /// Its command name.
    pub name: String,
}

/// The extent of a loss.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affected {
    /// The refused processes.
    pub processes: Vec<u32>,
    /// The examined directories that may have lost the change of a program which has exited.
    pub directories: Vec<u64>,
}
