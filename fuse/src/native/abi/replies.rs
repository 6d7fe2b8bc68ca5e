//! The structures of replies and notifications, which the daemon writes to `/dev/fuse`.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::requests::FileLock;
use super::{sizes, structures};

structures! {
    pub(crate),
    /// The header of every reply and notification.
    OutHeader {
        /// The length of the whole message, in bytes.
        len: u32,
        /// 0, a negative error number, or the kind of a notification.
        error: i32,
        /// The ID of the request; 0 for a notification.
        unique: u64,
    }
    InitOut {
        major: u32,
        minor: u32,
        max_readahead: u32,
        flags: u32,
        max_background: u16,
        congestion_threshold: u16,
        max_write: u32,
        time_gran: u32,
        max_pages: u16,
        map_alignment: u16,
        flags2: u32,
        max_stack_depth: u32,
        request_timeout: u16,
        unused: [u16; 11],
    }
    AttrOut {
        attr_valid: u64,
        attr_valid_nsec: u32,
        dummy: u32,
        attr: Attr,
    }
    Attr {
        ino: u64,
        size: u64,
        blocks: u64,
        /// The seconds are signed. fuse.h declares them as unsigned, but the kernel treats them as signed.
        atime: i64,
        mtime: i64,
        ctime: i64,
        atimensec: u32,
        mtimensec: u32,
        ctimensec: u32,
        mode: u32,
        nlink: u32,
        uid: u32,
        gid: u32,
        rdev: u32,
        blksize: u32,
        flags: u32,
    }
    EntryOut {
        /// 0 for a negative entry.
        nodeid: u64,
        generation: u64,
        entry_valid: u64,
        attr_valid: u64,
        entry_valid_nsec: u32,
        attr_valid_nsec: u32,
        attr: Attr,
    }
    OpenOut {
        fh: u64,
        open_flags: u32,
        backing_id: i32,
    }
    WriteOut {
        size: u32,
        padding: u32,
    }
    CopyFileRangeOut {
        bytes_copied: u64,
    }
    StatfsOut {
        blocks: u64,
        bfree: u64,
        bavail: u64,
        files: u64,
        ffree: u64,
        bsize: u32,
        namelen: u32,
        frsize: u32,
        padding: u32,
        spare: [u32; 6],
    }
    GetxattrOut {
        size: u32,
        padding: u32,
    }
    LkOut {
        lk: FileLock,
    }
    BmapOut {
        block: u64,
    }
    IoctlOut {
        result: i32,
        flags: u32,
        in_iovs: u32,
        out_iovs: u32,
    }
    LseekOut {
        offset: i64,
    }
    /// Precedes each name in a READDIR reply. The record is padded to a multiple of 8 bytes.
    Dirent {
        ino: u64,
        /// The cookie with which READDIR continues after this entry.
        off: u64,
        namelen: u32,
        kind: u32,
    }
    /// Precedes each name in a READDIRPLUS reply.
    Direntplus {
        entry: EntryOut,
        dirent: Dirent,
    }
    NotifyInvalInodeOut {
        ino: u64,
        /// If negative, only the attributes are invalidated.
        off: i64,
        /// If not positive, the range extends to EOF.
        len: i64,
    }
    /// The name and a zero byte follow.
    NotifyInvalEntryOut {
        parent: u64,
        namelen: u32,
        flags: u32,
    }
    /// `size` bytes follow.
    NotifyStoreOut {
        nodeid: u64,
        offset: u64,
        size: u32,
        padding: u32,
    }
    NotifyRetrieveOut {
        notify_unique: u64,
        nodeid: u64,
        offset: u64,
        size: u32,
        padding: u32,
    }
    /// `count` node IDs of 64 bits follow.
    NotifyPruneOut {
        count: u32,
        padding: u32,
        spare: u64,
    }
}

sizes! {
    OutHeader = 16, InitOut = 64, Attr = 88, AttrOut = 104, EntryOut = 128,
    OpenOut = 16, WriteOut = 8, CopyFileRangeOut = 8, StatfsOut = 80, GetxattrOut = 8, LkOut = 24, BmapOut = 8,
    IoctlOut = 16, LseekOut = 8, Dirent = 24, Direntplus = 152,
    NotifyInvalInodeOut = 24, NotifyInvalEntryOut = 16, NotifyStoreOut = 24, NotifyRetrieveOut = 32, NotifyPruneOut = 16,
}
