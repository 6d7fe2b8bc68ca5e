//! The protocol of the control socket, through which commands talk to the daemon of a mounted volume.
//!
//! It is a Unix stream socket beside the daemon's record in /run/lunfs. A client sends one JSON object on a line of its
//! own and reads one back, any number of times:
//!
//! ```text
//! → {"version":1,"command":"freeze"}
//! ← {"version":1,"result":null}
//! → {"version":1,"command":"freeze"}
//! ← {"version":1,"error":{"errno":16,"message":"the volume is frozen: thaw it first"}}
//! ```
//!
//! Invariants
//! * Any user may connect, and the kernel reports the client's credentials. Commands that change state need root.
//! * A client can make the daemon neither wait for it nor allocate without bound: the length of a line and the number
//!   of unprivileged connections are limited.
//! * A client that disconnects, or closes only its sending side, has abandoned its request. The daemon interrupts the
//!   request if it can.
//! * A daemon replies to an unknown command or version with an error. Every reply carries the daemon's own version.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::client::{Client, ControlError, NOT_UNDERSTOOD};
pub use self::status::{
    ErrorReply, Fencing, FileLock, LockCall, Locks, NodeState, NodeStatus, Nodes, Wait, WaitingRequest,
};

pub mod activity;
mod client;
#[cfg(test)]
mod command_test;
pub mod copy;
pub mod faults;
pub mod fence;
pub mod file_locks;
pub mod loss;
pub mod path;
pub mod quotas;
pub mod roster;
pub mod scrub;
pub mod settings;
mod status;
pub mod symptoms;
pub mod usage;

/// Version of the protocol. It rises when a field changes its meaning or goes away.
pub const VERSION: u32 = 1;
/// The layout of the ledger, which a daemon passes to its successor.
pub const LEDGER_VERSION: u64 = 1;
/// [`LEDGER_VERSION`] and the extensions which this release maintains, for [`Command::Restart`].
pub const LEDGER_VERSIONS: [u64; 3] = [LEDGER_VERSION, 2, 3];
/// Longest line, in bytes.
pub const LINE_MAX_BYTES: u64 = 64 << 10;

/// A request, which the client sends as one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// [`VERSION`].
    pub version: u32,
    /// The command to run.
    #[serde(flatten)]
    pub command: Command,
}

/// A command to a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
pub enum Command {
    /// The state and space usage of the volume: a [`Volume`].
    Volume,
    /// The nodes that have the volume mounted: [`Nodes`].
    Nodes,
    /// The blocked requests, glock waits and file locks of this node: [`Locks`].
    Locks,
    /// Evicts a node on the operator's confirmation that it is dead (`lunfs evict`). Its journal is replayed and its
    /// locks are released. No result.
    #[serde(rename = "bury")]
    Evict {
        /// Its name, or slot and generation (`3.1`).
        node: String,
    },
    /// Flushes all changes to the disk, and blocks further changes until `Thaw`. No result.
    Freeze,
    /// Resumes changes after `Freeze`. No result.
    Thaw,
    /// Adds journals, and reports their number, which limits how many nodes can mount the volume: [`Journals`].
    Journals {
        /// The number of journals to add; may be 0.
        add: u32,
    },
    /// Changes the label of the volume. No result.
    Label {
        /// The label.
        label: String,
    },
    /// Discards free blocks: [`Trimmed`]. Stops when the client disconnects.
    Trim {
        /// The start of the range, in bytes from the start of the device.
        start_bytes: u64,
        /// The length of the range, in bytes.
        len_bytes: u64,
        /// Free extents shorter than this number of bytes are skipped.
        min_bytes: u64,
    },
    /// Makes the mount read-only or writable. No result.
    ReadOnly {
        /// Whether the daemon refuses changes.
        read_only: bool,
    },
    /// Makes all changes of this node durable, including page writeback that the kernel has already sent. No result.
    Sync,
    /// Makes the changes durable that have reached the daemon. Unlike [`Self::Sync`], it keeps the page cache where it
    /// can. No result.
    Commit {
        /// This completes a sync(2) or syncfs(2): it waits for their writeback of mappings, and reports lost changes.
        is_sync: bool,
    },
    /// Extends the volume to the size of its device: [`Grown`].
    #[serde(rename = "grow_checked")]
    Grow {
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
    /// Changes the cluster key on all members. No result.
    RotateKey {
        /// Returns to the key that the volume was made with.
        reset: bool,
    },
    /// Fences a member: a [`fence::FenceTest`].
    TestFencing {
        /// Its name, or slot and generation.
        node: String,
    },
    /// Drains this node, or ends that. No result.
    Service {
        /// The subcommand.
        request: ServiceRequest,
    },
    /// The services with all their settings: a `service::admin::Overview`.
    Services,
    /// Changes the services: a `Result` of a `service::admin::Plan` or a `service::catalog::Rejection`.
    EditServices {
        /// A `service::edit::Edit`. That crate runs services, so this one does not import it.
        edit: Value,
        /// Only reviews it.
        dry_run: bool,
    },
    /// The FUSE requests since the mount: an object with a count for each opcode name that has occurred. Messages
    /// without a reply (FORGET) are not counted, nor is anything with `transport=fuser`.
    RequestCounts,
    /// The counters of the daemon: an [`activity::Activity`].
    Activity,
    /// The most contended glocks of the cluster: an [`activity::Contention`].
    Contention {
        /// Only the glock of this inode, contended or not.
        inode: Option<u64>,
    },
    /// Makes the daemon exit, and its guardian start `program` as the new daemon. The reply comes when the daemon has
    /// stopped serving, unless it exits first. No result.
    Restart {
        /// The executable.
        #[serde(with = "path")]
        program: PathBuf,
        /// The versions of the ledger that `program` can take over.
        ledger_versions: Vec<u64>,
    },
    /// How the daemon has taken over the mount: a `mounts::restart::Takeover`, or null if it is the first one.
    Takeover,
    /// The faults of all nodes: [`faults::Faults`]. Only root gets paths and processes.
    Faults,
    /// Clears the report of this node and those of the other nodes that do not refuse changes, and ends this node's
    /// refusal of changes: a [`faults::Cleared`].
    Clear,
    /// As [`Command::Volume`]: a [`Space`].
    Space,
    /// The versions of the nodes, and the offline nodes: a [`roster::Roster`].
    Roster,
    /// A [`symptoms::Symptoms`].
    Symptoms,
    /// Drops an offline node from the list. No result.
    Forget {
        /// Its name.
        node: String,
    },
    /// An object that tells for each service whether it is running and ready on this node. It never waits.
    Readiness,
    /// Starts, shows or cancels the online check.
    Scrub {
        /// The subcommand.
        request: scrub::Request,
    },
    /// Locks a directory for this node, until each holder has unlocked it. Fails with EBUSY on a conflict. No result.
    LockDirectory {
        /// The client keeps it open or mounted.
        inode: u64,
        /// A number of the client's choice.
        holder: u64,
        /// Other holders on this node conflict too.
        #[serde(rename = "is_sole")]
        is_single_node: bool,
    },
    /// Ends the directory locks of a holder, if it has any. No result.
    UnlockDirectory {
        /// As in [`Command::LockDirectory`].
        holder: u64,
    },
    /// The extent of the latest loss: a [`loss::Affected`], or null if this daemon does not know it.
    Affected {
        /// The inodes of the directories to examine.
        directories: Vec<u64>,
    },
    /// Works for about a second on the copy of a directory tree: a [`copy::Report`]. An error ends the copy.
    CopyTree {
        /// The inode of the directory, which the client keeps open.
        source: u64,
        /// That of a new directory, which identifies the copy. It is made there under a fixed name.
        scratch: u64,
        /// The copy must show one moment.
        is_point_in_time: bool,
    },
    /// The file locks of all nodes: a [`file_locks::FileLocks`]. Only root gets paths and program names.
    FileLocks {
        /// Only the locks of this inode.
        inode: Option<u64>,
    },
    /// The fullest quotas: a list of [`quotas::QuotaUsage`].
    Quotas,
    /// Logs the event that an operator has run a command. No result.
    RecordCommand {
        /// The operator's login name.
        user: String,
        /// The command line, without secrets.
        line: String,
    },
    /// The busiest programs and the disk requests of all nodes: a [`usage::Usage`]. Only root gets names and paths.
    /// Nodes count only while a client keeps asking, so the first reply is empty.
    Usage,
    /// The settings that are in force: a [`settings::Settings`].
    Settings,
    /// Changes settings of the volume: a [`settings::Settings`].
    Set {
        /// Each is `NAME=VALUE`.
        assignments: Vec<String>,
        /// They are options of a remount, which cannot lower the quota mode.
        are_options: bool,
    },
    /// Counts the usage of users and groups again. No result.
    RecountQuotas,
    /// The programs of all nodes that keep deleted files open: a list of [`file_locks::DeletedFile`].
    DeletedFiles,
}

/// A command about the services of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceRequest {
    /// Moves all services away from this node, before an unmount.
    Drain,
    /// Undoes `Drain` after a failed unmount.
    Resume,
}

impl Command {
    /// Whether only root may send it. A command needs root unless it is listed here.
    pub const fn needs_root(&self) -> bool {
        !matches!(
            self,
            Self::Volume
                | Self::Space
                | Self::Nodes
                | Self::Roster
                | Self::Locks
                | Self::FileLocks { .. }
                | Self::Journals { add: 0 }
                | Self::Sync
                | Self::Failure
                | Self::Faults
                | Self::Symptoms
                | Self::Fencing
                | Self::Services
                | Self::Readiness
                | Self::RequestCounts
                | Self::Activity
                | Self::Contention { .. }
                | Self::Usage
                | Self::Settings
                | Self::Takeover
                | Self::Scrub { request: scrub::Request::Status { .. } }
        )
    }
}

/// A reply, which the daemon sends as one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// [`VERSION`] of the daemon.
    pub version: u32,
    /// The result or the error.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// The outcome of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The command has succeeded. The type of the value depends on the command.
    Result(Value),
    /// The command has failed or was refused.
    Error(ErrorReply),
}

/// A mounted volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Device or image.
    #[serde(with = "path")]
    pub device: PathBuf,
    /// The path on which the volume was mounted.
    #[serde(with = "path")]
    pub mounted_on: PathBuf,
    /// The PID of the daemon.
    pub pid: u32,
    /// Label; may be empty.
    pub label: String,
    /// Block size, in bytes.
    pub block_size_bytes: u32,
    /// Blocks for data and metadata.
    pub blocks_total: u64,
    /// Free blocks.
    pub blocks_free: u64,
    /// Inodes in use.
    pub inodes_used: u64,
    /// Changes are refused.
    pub read_only: bool,
    /// Changes wait for a thaw.
    pub frozen: bool,
    /// The node that has frozen the volume, if that is a peer.
    pub frozen_by: Option<String>,
    /// The mount options other than the kernel's flags. The default lets `lunfs umount` read the reply of any release.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

/// A mounted volume, and whether its figures are up to date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Space {
    /// The volume.
    pub volume: Volume,
    /// The figures are the last known ones, because a failed node is not recovered or the disk does not respond.
    pub is_stale: bool,
}

/// The journals of a volume: one for each node that has it mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journals {
    /// The number of journals.
    pub journals: u32,
    /// Size of each new one, in bytes.
    pub journal_bytes: u64,
}

/// The result of extending a volume to the size of its device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grown {
    /// The added capacity, in bytes.
    pub added_bytes: u64,
    /// The total capacity, in bytes.
    pub size_bytes: u64,
}

/// The result of discarding free blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trimmed {
    /// The discarded space, in bytes. A resource group is skipped if no block in it has been freed since its last trim.
    pub trimmed_bytes: u64,
}
