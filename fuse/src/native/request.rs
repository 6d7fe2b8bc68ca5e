//! Defines the decoded form of each FUSE request.

use fs_core::types::attr::{Caller, SetAttr};

use super::super::lock::AdvisoryLock;
use super::super::{FuseNodeId, Process};
use super::abi::opcode::Opcode;
use super::abi::requests::InHeader;

/// The fields that every request has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestHeader {
    pub opcode: Opcode,
    /// The ID of the request, which its reply repeats.
    pub unique: u64,
    /// The inode, or the parent directory if the request names an entry.
    pub node: FuseNodeId,
    pub caller: Caller,
    /// The requesting thread; 0 for a request of the kernel itself.
    pub pid: u32,
}

impl RequestHeader {
    /// The caller of a request that creates an inode. Without ACLs the kernel has applied the umask already, and
    /// applying it twice is harmless.
    pub(crate) fn creator(&self, umask: u32) -> Caller {
        Caller { umask, ..self.caller }
    }

    pub(crate) const fn process(&self) -> Process {
        Process { caller: self.caller, pid: self.pid }
    }
}

impl From<InHeader> for RequestHeader {
    fn from(raw: InHeader) -> Self {
        Self {
            opcode: Opcode(raw.opcode),
            unique: raw.unique,
            node: FuseNodeId(raw.nodeid),
            caller: Caller { uid: raw.uid, gid: raw.gid, umask: 0 },
            pid: raw.pid,
        }
    }
}

/// The arguments of a request. The variants are in the order of their opcodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FuseRequest {
    Lookup {
        name: Vec<u8>,
    },
    /// FORGET and BATCH_FORGET: inodes, each with the number of references that the kernel drops.
    Forget(Vec<(FuseNodeId, u64)>),
    Getattr {
        handle: Option<u64>,
    },
    Setattr(Setattr),
    Readlink,
    Symlink {
        name: Vec<u8>,
        target: Vec<u8>,
    },
    Mknod {
        name: Vec<u8>,
        mode: u32,
        rdev: u32,
        umask: u32,
    },
    Mkdir {
        name: Vec<u8>,
        mode: u32,
        umask: u32,
    },
    Unlink {
        name: Vec<u8>,
    },
    Rmdir {
        name: Vec<u8>,
    },
    /// RENAME and RENAME2.
    Rename {
        name: Vec<u8>,
        new_parent: FuseNodeId,
        new_name: Vec<u8>,
        flags: u32,
    },
    Link {
        source: FuseNodeId,
        name: Vec<u8>,
    },
    Open {
        flags: u32,
    },
    Read {
        handle: u64,
        offset_bytes: u64,
        len_bytes: u32,
        owner: Option<u64>,
        flags: u32,
    },
    /// The data stays in the request's buffer.
    Write(WriteRequest),
    Statfs,
    /// RELEASE and RELEASEDIR.
    Release {
        handle: u64,
    },
    /// FSYNC and FSYNCDIR.
    Fsync {
        handle: u64,
        data_only: bool,
    },
    /// Only the extended layout has `kill_sgid`.
    Setxattr {
        name: Vec<u8>,
        value: Vec<u8>,
        flags: u32,
        kill_sgid: Option<bool>,
    },
    Getxattr {
        name: Vec<u8>,
        size_bytes: u32,
    },
    Listxattr {
        size_bytes: u32,
    },
    Removexattr {
        name: Vec<u8>,
    },
    Flush {
        handle: u64,
        owner: u64,
    },
    Opendir {
        flags: u32,
    },
    Readdir(Readdir),
    Readdirplus(Readdir),
    Getlk {
        handle: u64,
        lock: AdvisoryLock,
    },
    /// SETLK, and SETLKW if it waits.
    Setlk {
        handle: u64,
        lock: AdvisoryLock,
        wait: bool,
    },
    Access,
    Create {
        name: Vec<u8>,
        mode: u32,
        umask: u32,
        flags: u32,
    },
    Interrupt {
        of: u64,
    },
    Bmap {
        block: u64,
        block_size_bytes: u32,
    },
    Destroy,
    Ioctl {
        handle: u64,
        command: u32,
        data: Vec<u8>,
        out_size_bytes: u32,
    },
    Poll,
    NotifyReply {
        offset_bytes: u64,
        data: Vec<u8>,
    },
    Fallocate {
        handle: u64,
        offset_bytes: u64,
        len_bytes: u64,
        mode: u32,
    },
    Lseek {
        handle: u64,
        offset_bytes: i64,
        whence: u32,
    },
    /// COPY_FILE_RANGE and COPY_FILE_RANGE_64, which differ only in their replies.
    CopyFileRange(CopyFileRange),
    Syncfs,
    Tmpfile {
        mode: u32,
        umask: u32,
        flags: u32,
    },
    Statx,
}

/// SETATTR.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setattr {
    pub change: SetAttr,
    pub handle: Option<u64>,
    pub lock_owner: Option<u64>,
}

/// WRITE, without its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteRequest {
    pub handle: u64,
    pub offset_bytes: u64,
    pub len_bytes: u32,
    /// Bits of `abi::flags::write`.
    pub write_flags: u32,
    /// The flags of the open file description.
    pub flags: u32,
}

/// READDIR and READDIRPLUS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readdir {
    pub handle: u64,
    /// The cookie of the entry after which to continue.
    pub after: u64,
    /// The maximum length of the reply, in bytes.
    pub len_bytes: u32,
    /// The flags of the open directory.
    pub flags: u32,
}

/// COPY_FILE_RANGE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyFileRange {
    pub source_handle: u64,
    pub source_offset_bytes: u64,
    pub target: FuseNodeId,
    pub target_handle: u64,
    pub target_offset_bytes: u64,
    pub len_bytes: u64,
    pub flags: u64,
}
