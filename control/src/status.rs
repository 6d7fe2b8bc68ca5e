//! The status reports of a node on itself and its peers, as the control protocol carries them. The *reporting node* is
//! the one whose daemon got the request.

use std::net::SocketAddr;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// The reply to a control request that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorReply {
    /// The error number.
    pub errno: i32,
    /// The message for the user.
    pub message: String,
}

impl ErrorReply {
    /// A refusal with this error number.
    pub fn new(errno: Errno, message: impl Into<String>) -> Self {
        Self { errno: errno.raw_os_error(), message: message.into() }
    }
}

/// The nodes of a volume, as the reporting node sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nodes {
    /// The members, and the evicted nodes that are not recovered yet.
    pub nodes: Vec<NodeStatus>,
    /// The number of the latest epoch.
    pub epoch: u64,
    /// The length of the lease: how long a node may use the disk after a disk heartbeat, in milliseconds.
    pub lease_ms: u32,
    /// The reporting node has a lease. Without one, all its filesystem I/O waits.
    pub has_lease: bool,
    /// The node that has frozen the volume, which blocks all changes.
    pub frozen_by: Option<String>,
    /// The volume is in single-node mode.
    #[serde(rename = "is_sole")]
    pub is_single_node: bool,
    /// The fencing methods of the reporting node.
    pub fencing: Vec<Fencing>,
}

/// A node of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// Its network addresses.
    pub addresses: Vec<SocketAddr>,
    /// Its membership state.
    pub state: NodeState,
    /// The number of its journal; `None` if the node has failed, or the number could not be determined promptly.
    #[serde(default)]
    pub journal: Option<u32>,
    /// The time since its disk heartbeat was last seen to change, in milliseconds.
    pub silent_ms: u64,
    /// It is reachable over the network.
    #[serde(rename = "is_heard")]
    pub is_reachable: bool,
    /// It is the reporting node.
    pub is_asked: bool,
}

/// The membership state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It is a member and uses the volume.
    Member,
    /// It is suspended: it has no lease, so its I/O waits. This is unrelated to `lunfs freeze`.
    #[serde(rename = "frozen")]
    Suspended,
    /// It is about to unmount.
    Leaving,
    /// It was evicted, and is being fenced.
    Evicted,
    /// It was evicted, and no method can fence it.
    #[serde(rename = "doubtful")]
    Unfenced,
    /// It is fenced, and its journal is being recovered.
    Recovering,
}

/// A fencing method and its availability.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fencing {
    /// Its name.
    pub method: String,
    /// Why it cannot be used; `None` if it is available.
    pub problem: Option<String>,
}

/// The locks that the reporting node knows of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks {
    /// The glock requests that wait for another node, longest wait first.
    pub waits: Vec<Wait>,
    /// The FUSE requests that have had no reply for a second or more, longest wait first.
    #[serde(default)]
    pub requests: Vec<WaitingRequest>,
    /// The file locks of programs on this node, and those of peers for which this node is the master.
    pub files: Vec<FileLock>,
    /// The number of entries that were omitted from these lists.
    pub left_out: u64,
    /// The number of glocks that the node holds or requests, in any mode. It demotes those that have long been unused.
    #[serde(default)]
    pub held: u64,
}

/// A FUSE request that has no reply yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingRequest {
    /// The name of the FUSE operation.
    pub call: String,
    /// The inode number, as in stat(2). For an operation on a directory entry, that of the directory.
    pub inode: u64,
    /// The ID of the waiting thread; 0 for the kernel itself.
    pub process: u32,
    /// How long it has waited, in milliseconds.
    pub waits_ms: u64,
}

/// A glock request that waits for another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The glock's type.
    pub kind: String,
    /// The glock's number: for an inode as in stat(2), for a resource group its block.
    pub number: u64,
    /// The mode is exclusive.
    pub exclusive: bool,
    /// How long it has waited, in milliseconds.
    pub waits_ms: u64,
    /// The names of the nodes that hold the glock. Empty if it was just demoted, or a failed node is being recovered.
    #[serde(default)]
    pub held_by: Vec<String>,
}

/// A file lock that a program holds or waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// The inode number, as in stat(2).
    pub inode: u64,
    /// The system call that requested it.
    pub call: LockCall,
    /// The mode is exclusive.
    pub exclusive: bool,
    /// First byte.
    pub first: u64,
    /// Last byte; `None` if the range has no end.
    pub last: Option<u64>,
    /// The owner's process ID; 0 for a process on a peer, or for a lock that belongs to no single process.
    pub process: u32,
    /// The lock is not granted yet, because it conflicts with another one.
    pub waits: bool,
}

/// A system call that locks files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockCall {
    /// flock(2)
    Flock,
    /// fcntl(2)
    Fcntl,
}
