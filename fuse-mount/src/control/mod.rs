//! The control socket: how commands talk to the daemon of a mounted volume.
//!
//! A unix stream socket beside the daemon's record in /run/lunfs. A client sends one JSON object on a line of its own and
//! reads one back, as often as it likes:
//!
//! ```text
//! → {"version":1,"command":"freeze"}
//! ← {"version":1,"result":null}
//! → {"version":1,"command":"freeze"}
//! ← {"version":1,"error":{"errno":16,"message":"the volume is frozen: thaw it first"}}
//! ```
//!
//! Laws
//! * Everybody may connect; who the client is, the kernel tells. What changes something is root's.
//! * A client can neither make the daemon wait for it nor allocate without bound: lines, and the connections of users
//!   without privileges, are limited.
//! * Who hangs up, or closes only its sending side, has given up: what can be interrupted is.
//! * A daemon answers what it does not know with an error, and every version with its own.

use std::net::SocketAddr;
use std::path::PathBuf;

use fs_core::error::FsError;
use fs_core::fs::Fs;
use fs_core::mount::peers::Unreported;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::mount::settings::Settings;

pub mod client;
pub mod fence;
pub(crate) mod server;
pub mod sync;

/// Version of the protocol. It rises when a field changes its meaning or goes away.
pub const VERSION: u32 = 1;
/// Longest line, in bytes.
const LINE_MAX_BYTES: u64 = 64 << 10;
/// How every release begins its refusal of a request that it cannot parse. Clients detect older daemons by it.
const NOT_UNDERSTOOD: &str = "not understood";

/// One line of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// [`VERSION`].
    pub version: u32,
    /// What is to be done.
    #[serde(flatten)]
    pub command: Command,
}

/// A [`Request`] with an [`ExtendedCommand`].
#[derive(Debug, Serialize, Deserialize)]
struct ExtendedRequest {
    version: u32,
    #[serde(flatten)]
    command: ExtendedCommand,
}

/// What a daemon can be asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum Command {
    /// What is mounted, and how it is: a [`Volume`].
    Volume,
    /// Who has the volume mounted: [`Nodes`].
    Nodes,
    /// What the node waits for, and locks of files: [`Locks`].
    Locks,
    /// A node is dead, on somebody's word: its journal is recovered, and its locks go. No result.
    Bury {
        /// Its name, or slot and generation (`3.1`).
        node: String,
    },
    /// Everything on disk, and no change until a thaw. No result.
    Freeze,
    /// Lets changes go on. No result.
    Thaw,
    /// How many nodes can have the volume mounted: [`Journals`], after some have been added.
    Journals {
        /// How many.
        add: u32,
    },
    /// The volume takes what its device has become larger by: [`Grown`].
    Grow,
    /// The volume gets another label. No result.
    Label {
        /// The label.
        label: String,
    },
    /// The device is told what is free: [`Trimmed`]. Ends when the client hangs up.
    Trim {
        /// Where to begin, in bytes from the start of the device.
        start_bytes: u64,
        /// How far to go, in bytes.
        len_bytes: u64,
        /// Shorter ranges are left alone, in bytes.
        min_bytes: u64,
    },
    /// Changes are refused from now on, or not any more. No result.
    ReadOnly {
        /// Whether they are refused.
        read_only: bool,
    },
}

/// Commands that release 0.1.0 does not have. On the socket, they have the same form as a [`Command`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExtendedCommand {
    /// Makes all changes of this node durable, including page writeback that the kernel has already sent. No result.
    Sync,
    /// As [`Command::Grow`]. Only daemons that check the device size of their peers know this command.
    GrowChecked {
        /// Peers that do not report their device size do not prevent the grow.
        assume_rescanned: bool,
    },
    /// Why the mount fails every access although its daemon runs: a string, or null if it does not.
    Failure,
    /// The fencing state of the node: a [`fence::FenceReport`].
    Fencing,
    /// Stores the volume's fencing policy: a [`fence::FenceReport`].
    SetFencing {
        /// The methods, as `lunfs fence set` takes them, without values.
        methods: Vec<String>,
    },
    /// Fences a member: a [`fence::FenceTest`].
    TestFencing {
        /// Its name, or slot and generation.
        node: String,
    },
    /// Lists, changes or drains services.
    Service {
        /// The subcommand.
        request: ServiceRequest,
    },
    /// The FUSE requests since the mount: an object with a count for each opcode name that has occurred. Messages
    /// without a reply (FORGET) are not counted, nor is anything with `transport=fuser`.
    RequestCounts,
}

/// A command about services. Only `List` and `Review` have a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceRequest {
    /// A list of [`service::admin::Report`].
    List,
    /// A [`service::admin::Review`] of a service that is about to be added.
    Review(service::definition::Definition),
    /// Changes the definitions.
    Change(service::catalog::Change),
    /// Moves all services away from this node, before an unmount.
    Drain,
    /// Undoes `Drain` after a failed unmount.
    Resume,
}

impl Command {
    /// Whether only root may ask for it.
    const fn needs_root(&self) -> bool {
        match self {
            Self::Volume | Self::Nodes | Self::Locks | Self::Journals { add: 0 } => false,
            Self::Bury { .. } | Self::Freeze | Self::Thaw | Self::Journals { .. } | Self::ReadOnly { .. } => true,
            Self::Grow | Self::Label { .. } | Self::Trim { .. } => true,
        }
    }
}

impl ExtendedCommand {
    const fn needs_root(&self) -> bool {
        match self {
            Self::Sync | Self::Failure | Self::Fencing | Self::RequestCounts => false,
            Self::Service { request } => !matches!(request, ServiceRequest::List),
            Self::GrowChecked { .. } | Self::SetFencing { .. } | Self::TestFencing { .. } => true,
        }
    }
}

/// One line of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// [`VERSION`] of the daemon.
    pub version: u32,
    /// What came of it.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// What came of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It was done; the command says what this is.
    Result(Value),
    /// It was not done.
    Error(Refusal),
}

/// Why a request was not granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// As a system call would say it.
    pub errno: i32,
    /// For people.
    pub message: String,
}

/// A mounted volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Device or image.
    pub device: PathBuf,
    /// Where it was mounted.
    pub mounted_on: PathBuf,
    /// Process of the daemon.
    pub pid: u32,
    /// Label; may be empty.
    pub label: String,
    /// Block size, in bytes.
    pub block_size_bytes: u32,
    /// Blocks for data and metadata.
    pub blocks_total: u64,
    /// Those that are free.
    pub blocks_free: u64,
    /// Inodes in use.
    pub inodes_used: u64,
    /// Changes are refused.
    pub read_only: bool,
    /// Changes wait for a thaw.
    pub frozen: bool,
    /// The node that has frozen it, if that is another one.
    pub frozen_by: Option<String>,
    /// What a remount cannot change. Daemons before this field do not tell it.
    #[serde(default)]
    pub settings: Settings,
}

/// The journals of a volume: one for each node that has it mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journals {
    /// How many.
    pub journals: u32,
    /// Size of each new one, in bytes.
    pub journal_bytes: u64,
}

impl Journals {
    /// Those of a volume, after some have been added.
    ///
    /// # Errors
    /// As [`Fs::add_journal`].
    pub async fn of(fs: &Fs, add: u32) -> Result<Self, FsError> {
        if add > 1 {
            // Journals cannot be removed, so a request that does not fit must not fill the volume first.
            let (space, journals) = (fs.statfs().await?, fs.journals().await?);
            let free_bytes = space.blocks_free.saturating_mul(space.block_size_bytes.into());
            if journals.size_bytes.saturating_mul(add.into()) > free_bytes {
                return Err(FsError::NoSpace);
            }
        }
        for _ in 0..add {
            fs.add_journal().await?;
        }
        let fs_core::fs::journals::Journals { count, size_bytes, .. } = fs.journals().await?;
        Ok(Self { journals: count, journal_bytes: size_bytes })
    }
}

/// A volume that was to become as large as its device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grown {
    /// What it can hold more than before, in bytes.
    pub added_bytes: u64,
    /// What it can hold, in bytes.
    pub size_bytes: u64,
}

impl Grown {
    /// Makes it so.
    ///
    /// # Errors
    /// As [`Fs::grow`].
    pub async fn by(fs: &Fs) -> Result<Self, FsError> {
        Self::with(fs, Unreported::Refuse).await
    }

    async fn with(fs: &Fs, unreported: Unreported) -> Result<Self, FsError> {
        let added_bytes = fs.grow_with(unreported).await?;
        let space = fs.statfs().await?;
        Ok(Self { added_bytes, size_bytes: space.blocks_total.saturating_mul(space.block_size_bytes.into()) })
    }
}

/// What a device was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trimmed {
    /// How much is free, in bytes; what was said before, is not said again.
    pub trimmed_bytes: u64,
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
