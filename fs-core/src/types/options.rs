//! The options of a mount.

use std::time::Duration;

use super::quota;

/// How a volume is mounted.
#[derive(Debug, Clone)]
pub struct MountOptions {
    /// Nothing is written but the replay of journals, and not even that on a read-only device.
    pub read_only: bool,
    /// What becomes of journals that a crash has left. Who does not replay them, is read-only.
    pub replay: Replay,
    /// When reads change the time of last access, at first: see [`Fs::set_access_times`](crate::fs::Fs::set_access_times).
    pub atime: AtimePolicy,
    /// Reading directories does not change theirs.
    pub nodiratime: bool,
    /// Longest time that dirty state stays in memory.
    pub commit_interval: Duration,
    /// Memory for cached blocks, in bytes.
    pub cache_bytes: u64,
    /// Freed blocks are discarded once that they are free is durable.
    pub discard: bool,
    /// Access control lists count, and can be set. Without, those on the volume are left alone and mean nothing.
    pub acl: bool,
    /// What is done about quotas.
    pub quota: quota::Mode,
    /// Longest time that changes of quotas stay out of the quota file.
    pub quota_quantum: Duration,
    /// Whose new inodes are.
    pub new_owner: NewOwner,
    /// What is durable when an operation returns.
    pub synchronous: Synchronous,
    /// What has to be on disk before a file is longer.
    pub data: DataOrder,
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
            quota: quota::Mode::Off,
            quota_quantum: Duration::from_secs(60),
            new_owner: NewOwner::Maker,
            synchronous: Synchronous::Asked,
            data: DataOrder::Ordered,
        }
    }
}

/// What becomes of journals that a crash has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replay {
    /// They are replayed.
    Always,
    /// They stay as they are, and not a byte is written (`norecovery`, `spectator`). What is in place may then be older than
    /// what the log has, and not fit together: a broken rule fails the operation that meets it, and no other.
    Never,
}

/// What has to be on disk before a transaction makes blocks part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataOrder {
    /// What is written to them, so that a crash never shows what somebody else had there.
    Ordered,
    /// Nothing (`data=writeback`), but for what was in the file before: content that moves, and zeroes beside what is written.
    Writeback,
}

/// Whose new inodes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewOwner {
    /// Who makes them.
    Maker,
    /// In a setuid directory that is not root's, the directory's owner (`suiddir`, as GFS2 has it): directories get the bit
    /// as well, and what others than the owner make can neither be executed nor carries setuid, setgid or the sticky bit.
    SetuidDirectory,
}

/// What is durable when an operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Synchronous {
    /// What is asked for: fsync, `O_SYNC`, and inodes with that flag.
    Asked,
    /// Changes of names as well (`dirsync`).
    Names,
    /// Each change, whatever it is (`sync`). Times of last access are none.
    Everything,
}

/// When a read changes the time of last access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AtimePolicy {
    /// When it is not newer than the last change, or a day old.
    Relatime,
    /// Never.
    Noatime,
    /// At every read.
    Strictatime,
}
