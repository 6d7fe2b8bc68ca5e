//! Describes the file lock in a request from flock(2) or fcntl(2).

/// An advisory lock on a file, or on a byte range of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdvisoryLock {
    /// The kernel's lock owner ID. Locks of the same owner do not conflict.
    pub owner: u64,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// The lock's type.
    pub kind: LockKind,
    /// The requesting process.
    pub pid: u32,
    /// True for flock(2), false for fcntl(2). The two kinds do not conflict with each other.
    pub flock: bool,
}

/// The type of a file lock, as in `l_type`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// `F_RDLCK`: conflicts with exclusive locks.
    Shared,
    /// `F_WRLCK`: conflicts with all locks.
    Exclusive,
    /// `F_UNLCK`: releases a lock.
    Unlock,
}
