//! Open file description (OFD) locks; see fcntl(2). Unlike a POSIX record lock, an OFD lock survives when the process
//! closes another descriptor of the same file. Unlike with flock(2), an exclusive lock needs write access, so a process
//! that may only read a file cannot lock out other readers.

// No library wraps these commands.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// A byte range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The offset of the first byte.
    pub start: i64,
    /// The length; 0 means up to EOF.
    pub len: i64,
}

impl Range {
    /// The whole file.
    pub(crate) const WHOLE: Self = Self { start: 0, len: 0 };
}

/// The type of an OFD lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockType {
    /// A read lock (`F_RDLCK`). The file must be open for reading.
    Shared,
    /// A write lock (`F_WRLCK`). The file must be open for writing.
    Exclusive,
}

/// Locks a range of a file without waiting.
///
/// # Errors
/// `WouldBlock` if another open file description holds a conflicting lock; other errors of fcntl(2).
pub fn try_lock(file: impl AsFd, lock: LockType, part: Range) -> io::Result<()> {
    fcntl_lock(&file, libc::F_OFD_SETLK, lock, part).map(drop)
}

/// Locks a whole file, and blocks until the lock is granted.
///
/// # Errors
/// Errors of fcntl(2).
pub fn wait_for(file: impl AsFd, lock: LockType) -> io::Result<()> {
    wait_for_part(file, lock, Range::WHOLE)
}

/// As [`wait_for`], for a range of the file.
///
/// # Errors
/// Errors of fcntl(2).
pub fn wait_for_part(file: impl AsFd, lock: LockType, part: Range) -> io::Result<()> {
    loop {
        match fcntl_lock(&file, libc::F_OFD_SETLKW, lock, part) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.map(drop),
        }
    }
}

/// Whether another open file description holds an exclusive lock on any part of the file.
///
/// # Errors
/// Errors of fcntl(2).
pub fn is_locked(file: impl AsFd) -> io::Result<bool> {
    is_part_locked(file, Range::WHOLE)
}

/// As [`is_locked`], for a range of the file.
///
/// # Errors
/// Errors of fcntl(2).
pub fn is_part_locked(file: impl AsFd, part: Range) -> io::Result<bool> {
    let conflict = fcntl_lock(&file, libc::F_OFD_GETLK, LockType::Shared, part)?;
    Ok(i32::from(conflict.l_type) != libc::F_UNLCK)
}

/// Whether the first lock that another open file description holds on the file is shared.
pub(crate) fn has_shared_lock(file: impl AsFd) -> io::Result<bool> {
    // `rustix::process::fcntl_getlk` panics on the process ID -1 that the kernel reports for an OFD lock.
    let conflict = fcntl_lock(&file, libc::F_OFD_GETLK, LockType::Exclusive, Range::WHOLE)?;
    Ok(i32::from(conflict.l_type) == libc::F_RDLCK)
}

fn fcntl_lock(file: &impl AsFd, command: libc::c_int, lock: LockType, part: Range) -> io::Result<libc::flock> {
    let kind = match lock {
        LockType::Shared => libc::F_RDLCK,
        LockType::Exclusive => libc::F_WRLCK,
    };
    // SAFETY: all fields are integers, for which zero is valid.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    range.l_type = libc::c_short::try_from(kind).unwrap_or(0);
    range.l_whence = libc::c_short::try_from(libc::SEEK_SET).unwrap_or(0);
    range.l_start = part.start;
    range.l_len = part.len;
    // SAFETY: the command reads and writes one `flock`, which outlives the call.
    let result = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut range) };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(range) }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn read_only_descriptor_cannot_lock_out_readers() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let owner = File::create(&path).unwrap();
        let (first, second) = (File::open(&path).unwrap(), File::open(&path).unwrap());
        assert!(!is_locked(&first).unwrap());
        assert!(try_lock(&first, LockType::Exclusive, Range::WHOLE).is_err());
        try_lock(&owner, LockType::Exclusive, Range::WHOLE).unwrap();
        assert!(is_locked(&first).unwrap());
        let error = try_lock(&first, LockType::Shared, Range::WHOLE).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        drop(owner);
        wait_for(&first, LockType::Shared).unwrap();
        wait_for(&second, LockType::Shared).unwrap();
        assert!(!is_locked(&second).unwrap());
    }
}
