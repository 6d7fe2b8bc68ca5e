//! The options of a mount.

use std::time::Duration;

use super::quota;

/// How a volume is mounted.
#[derive(Debug, Clone)]
pub struct MountOptions {
    /// Nothing is written but the replay of journals, and not even that on a read-only device.
    pub read_only: bool,
    /// Whether dirty journals are replayed. A mount that does not replay them is read-only.
    pub replay: Replay,
    /// The initial atime policy; see [`Fs::set_access_times`](crate::fs::Fs::set_access_times).
    pub atime: AtimePolicy,
    /// Reading a directory does not update its atime.
    pub nodiratime: bool,
    /// Longest time that dirty state stays in memory.
    pub commit_interval: Duration,
    /// Memory for cached blocks, in bytes.
    pub cache_bytes: u64,
    /// Freed blocks are discarded once the transaction that frees them is durable.
    pub discard: bool,
    /// ACLs are enforced and can be set. Otherwise existing ACLs are ignored and left unchanged.
    pub acl: bool,
    /// The quota mode.
    pub quota: quota::QuotaMode,
    /// Longest time before quota changes are added to the quota file.
    pub quota_quantum: Duration,
    /// How the owner of a new inode is chosen.
    pub new_owner: NewOwner,
    /// The changes that are durable when an operation returns.
    pub synchronous: Synchronous,
    /// Whether file data is written before the transaction that adds its blocks to the file.
    pub data: DataOrder,
    /// The longest time for which a mount checks the volume to restore its checksums after a run of `fsck.gfs2`.
    pub checksum_restore_limit: Duration,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            read_only: false,
            replay: Replay::Always,
            atime: AtimePolicy::Relatime,
            nodiratime: false,
            commit_interval: Duration::from_secs(5),
            cache_bytes: 256 << 20,
            discard: false,
            acl: true,
            quota: quota::QuotaMode::Off,
            quota_quantum: Duration::from_secs(60),
            new_owner: NewOwner::Maker,
            synchronous: Synchronous::Asked,
            data: DataOrder::Ordered,
            // systemd ends a mount after 90 s, and joining the cluster may take 30 s of them.
            checksum_restore_limit: Duration::from_secs(30),
        }
    }
}

/// Whether a mount replays dirty journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replay {
    /// They are replayed.
    Always,
    /// They are not replayed, and nothing is written (`norecovery`, `spectator`). Blocks in place may then be stale and
    /// inconsistent, so corruption fails only the operation that meets it.
    Never,
}

/// The data that must be on disk before a transaction makes blocks part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataOrder {
    /// All data written to them (`data=ordered`), so that a crash never exposes their previous content.
    Ordered,
    /// Only data that the file had before (`data=writeback`): content that moves to a new block, and the zeroes of a
    /// partly filled hole.
    Writeback,
}

/// How the owner of a new inode is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewOwner {
    /// The user that creates it.
    Maker,
    /// In a setuid directory that root does not own, the directory's owner (`suiddir`, as in GFS2). Subdirectories
    /// inherit the setuid bit. Other inodes that another user creates lose their execute, setuid, setgid and sticky
    /// bits.
    SetuidDirectory,
}

/// The changes that are durable when an operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Synchronous {
    /// Only on request: fsync, `O_SYNC`, and inodes with the sync flag.
    Asked,
    /// Also changes of directory entries (`dirsync`).
    Names,
    /// All changes except atime updates (`sync`).
    Everything,
}

/// When a read updates the atime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AtimePolicy {
    /// If the atime is not newer than the last change, or is a day old.
    Relatime,
    /// Never.
    Noatime,
    /// At every read.
    Strictatime,
}
