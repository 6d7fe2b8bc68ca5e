//! What a node reports of itself and its peers, in the form that the control protocol carries.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Why a request was not granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// As a system call would say it.
    pub errno: i32,
    /// For people.
    pub message: String,
}

/// The nodes of a volume, as the one that was asked sees them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nodes {
    /// Members, and those that are gone and not recovered yet.
    pub nodes: Vec<NodeStatus>,
    /// Number of what they agreed on last.
    pub epoch: u64,
    /// For how long a node may go on after it wrote to the disk, in milliseconds.
    pub lease_ms: u32,
    /// The node that was asked may use the volume now; else everything waits there.
    pub has_lease: bool,
    /// Who has frozen the volume: its changes wait.
    pub frozen_by: Option<String>,
    /// It has the volume for itself.
    pub is_sole: bool,
    /// What it can do about dead nodes.
    pub fencing: Vec<Fencing>,
}

/// A node of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// Where it can be reached.
    pub addresses: Vec<SocketAddr>,
    /// What it is.
    pub state: NodeState,
    /// Number of its journal. `None`: nobody could tell at once, or it is dead.
    #[serde(default)]
    pub journal: Option<u32>,
    /// Since it was last seen to write to the disk, in milliseconds.
    pub silent_ms: u64,
    /// It is heard over the network.
    pub is_heard: bool,
    /// It is the one that was asked.
    pub is_asked: bool,
}

/// What a node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It uses the volume.
    Member,
    /// It has no lease, and waits.
    Frozen,
    /// It is about to unmount.
    Leaving,
    /// It is gone, and is being fenced.
    Evicted,
    /// It is gone, and nothing can prove that it is dead.
    Doubtful,
    /// It is dead, and its journal is being recovered.
    Recovering,
}

/// A method of fencing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fencing {
    /// Its name.
    pub method: String,
    /// Why it cannot be used; `None`: it can.
    pub problem: Option<String>,
}

/// Locks, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locks {
    /// What operations of the node wait for because another node has it, longest first.
    pub waits: Vec<Wait>,
    /// Requests of programs without an answer for a second or more, longest first.
    #[serde(default)]
    pub requests: Vec<Waiting>,
    /// Locks that programs have on files: all of this node, and those of others that it looks after.
    pub files: Vec<FileLock>,
    /// How many there are that this leaves out.
    pub left_out: u64,
    /// Locks of the volume that the node has for itself or with others. It gives back what it has not used for long.
    #[serde(default)]
    pub held: u64,
}

/// A program waits for an answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// What it has asked for, as the protocol of FUSE calls it.
    pub call: String,
    /// The inode, as stat(2) has it, or the directory of a name.
    pub inode: u64,
    /// The thread that waits; 0: the kernel itself.
    pub process: u32,
    /// For how long, in milliseconds.
    pub waits_ms: u64,
}

/// An operation waits for another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// What it is a lock of.
    pub kind: String,
    /// Which one: inodes as stat(2) has them, others by their block.
    pub number: u64,
    /// Nobody else may have it.
    pub exclusive: bool,
    /// For how long, in milliseconds.
    pub waits_ms: u64,
    /// The nodes that have it, by their names. None: it was just given back, or a dead node is being recovered.
    #[serde(default)]
    pub held_by: Vec<String>,
}

/// A lock that a program has on a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLock {
    /// Its number, as stat(2) has it.
    pub inode: u64,
    /// By which call it was made.
    pub call: LockCall,
    /// Nobody else may have it.
    pub exclusive: bool,
    /// First byte.
    pub first: u64,
    /// Last byte; `None`: to the end, however long the file gets.
    pub last: Option<u64>,
    /// Whose it is; 0: a process of another node, or not that of one process.
    pub process: u32,
    /// Somebody else is in the way.
    pub waits: bool,
}

/// A call that locks files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockCall {
    /// flock(2)
    Flock,
    /// fcntl(2)
    Fcntl,
}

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
    /// The silence after which a node is evicted, in milliseconds. Only a daemon reports it.
    pub dead_after_ms: Option<u32>,
}

/// How one member can be fenced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// Its name.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// It is the node that was asked.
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
