//! Converts between the types of the filesystem and those of fuser.

use fs_core::types::attr::{Attr, Caller, FileKind, NewTime};
use fuser::{FileAttr, FileType, INodeNo, Mode, Request, TimeOrNow};

use super::super::{Errno, FuseNodeId, Process, linux};
use super::time;

impl From<INodeNo> for FuseNodeId {
    fn from(ino: INodeNo) -> Self {
        Self(ino.0)
    }
}

impl From<Errno> for fuser::Errno {
    fn from(errno: Errno) -> Self {
        Self::from_i32(errno.0)
    }
}

/// The kernel's value for a request without a user or group. No process has this ID, so it grants nothing.
const NO_ID: u32 = u32::MAX;

pub(super) fn caller(request: &Request) -> Caller {
    Caller { uid: request.uid().unwrap_or(NO_ID), gid: request.gid().unwrap_or(NO_ID), umask: 0 }
}

pub(super) fn process(request: &Request) -> Process {
    Process { caller: caller(request), pid: request.pid() }
}

/// The caller of a request that creates an inode. Without ACLs the kernel has applied the umask already, and applying
/// it twice is harmless.
pub(super) fn creator(request: &Request, umask: Mode) -> Caller {
    Caller { umask: umask.bits().into(), ..caller(request) }
}

/// `ino` is the inode number that stat(2) shows. In an entry, fuser uses the same field as the FUSE node ID.
pub(super) fn file_attr(attr: &Attr, ino: u64) -> FileAttr {
    FileAttr {
        ino: INodeNo(ino),
        size: attr.size_bytes,
        blocks: attr.sectors,
        atime: time::to_send(attr.atime),
        mtime: time::to_send(attr.mtime),
        ctime: time::to_send(attr.ctime),
        crtime: std::time::SystemTime::UNIX_EPOCH,
        kind: file_type(attr.kind),
        perm: u16::try_from(attr.permissions & 0o7777).unwrap_or(0),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: linux::device_number(attr.rdev),
        blksize: attr.block_size_bytes,
        flags: 0,
    }
}

/// Placeholder attributes for a negative entry.
pub(super) fn no_attr() -> FileAttr {
    let epoch = std::time::SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: epoch,
        mtime: epoch,
        ctime: epoch,
        crtime: epoch,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

pub(super) fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::Directory => FileType::Directory,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::Regular => FileType::RegularFile,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Socket => FileType::Socket,
    }
}

/// The `st_mode` of a new inode.
pub(super) fn mode(kind: FileType, permissions: Mode) -> u32 {
    let kind = match kind {
        FileType::NamedPipe => FileKind::Fifo,
        FileType::CharDevice => FileKind::CharDevice,
        FileType::Directory => FileKind::Directory,
        FileType::BlockDevice => FileKind::BlockDevice,
        FileType::RegularFile => FileKind::Regular,
        FileType::Symlink => FileKind::Symlink,
        FileType::Socket => FileKind::Socket,
    };
    kind.mode_bits() | u32::from(permissions.bits())
}

pub(super) fn new_time(time: TimeOrNow) -> NewTime {
    match time {
        TimeOrNow::Now => NewTime::Now,
        TimeOrNow::SpecificTime(time) => NewTime::At(time::received(time)),
    }
}
