//! The structures of requests, which the daemon reads from `/dev/fuse`.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::{sizes, structures};

structures! {
    pub,
    /// The header of every request.
    InHeader {
        /// The length of the whole request, in bytes.
        len: u32,
        opcode: u32,
        /// The ID of the request, which its reply repeats.
        unique: u64,
        nodeid: u64,
        uid: u32,
        gid: u32,
        pid: u32,
        /// The length of the extensions at the end of the request, in units of 8 bytes.
        extensions_len: u16,
        padding: u16,
    }
    InitIn {
        major: u32,
        minor: u32,
        max_readahead: u32,
        flags: u32,
    }
    /// Follows [`InitIn`] if its flags have `EXT`.
    InitExtIn {
        flags2: u32,
        unused: [u32; 11],
    }
    ForgetIn {
        nlookup: u64,
    }
    ForgetOne {
        nodeid: u64,
        nlookup: u64,
    }
    BatchForgetIn {
        count: u32,
        dummy: u32,
    }
    GetattrIn {
        getattr_flags: u32,
        dummy: u32,
        fh: u64,
    }
    SetattrIn {
        valid: u32,
        padding: u32,
        fh: u64,
        size: u64,
        lock_owner: u64,
        /// The seconds are signed. fuse.h declares them as unsigned, but the kernel treats them as signed.
        atime: i64,
        mtime: i64,
        ctime: i64,
        atimensec: u32,
        mtimensec: u32,
        ctimensec: u32,
        mode: u32,
        unused4: u32,
        uid: u32,
        gid: u32,
        unused5: u32,
    }
    MknodIn {
        mode: u32,
        rdev: u32,
        umask: u32,
        padding: u32,
    }
    MkdirIn {
        mode: u32,
        umask: u32,
    }
    RenameIn {
        newdir: u64,
    }
    Rename2In {
        newdir: u64,
        flags: u32,
        padding: u32,
    }
    LinkIn {
        oldnodeid: u64,
    }
    OpenIn {
        flags: u32,
        open_flags: u32,
    }
    CreateIn {
        flags: u32,
        mode: u32,
        umask: u32,
        open_flags: u32,
    }
    ReleaseIn {
        fh: u64,
        flags: u32,
        release_flags: u32,
        lock_owner: u64,
    }
    FlushIn {
        fh: u64,
        unused: u32,
        padding: u32,
        lock_owner: u64,
    }
    ReadIn {
        fh: u64,
        offset: u64,
        size: u32,
        read_flags: u32,
        lock_owner: u64,
        flags: u32,
        padding: u32,
    }
    WriteIn {
        fh: u64,
        offset: u64,
        size: u32,
        write_flags: u32,
        lock_owner: u64,
        flags: u32,
        padding: u32,
    }
    FsyncIn {
        fh: u64,
        fsync_flags: u32,
        padding: u32,
    }
    SetxattrIn {
        size: u32,
        flags: u32,
    }
    /// The layout of SETXATTR if `SETXATTR_EXT` was negotiated.
    SetxattrExtIn {
        size: u32,
        flags: u32,
        setxattr_flags: u32,
        padding: u32,
    }
    GetxattrIn {
        size: u32,
        padding: u32,
    }
    FileLock {
        start: u64,
        end: u64,
        kind: u32,
        pid: u32,
    }
    LkIn {
        fh: u64,
        owner: u64,
        lk: FileLock,
        lk_flags: u32,
        padding: u32,
    }
    InterruptIn {
        unique: u64,
    }
    BmapIn {
        block: u64,
        blocksize: u32,
        padding: u32,
    }
    IoctlIn {
        fh: u64,
        flags: u32,
        cmd: u32,
        arg: u64,
        in_size: u32,
        out_size: u32,
    }
    FallocateIn {
        fh: u64,
        offset: u64,
        length: u64,
        mode: u32,
        padding: u32,
    }
    LseekIn {
        fh: u64,
        /// Signed, as in lseek(2), although fuse.h declares it as unsigned.
        offset: i64,
        whence: u32,
        padding: u32,
    }
    CopyFileRangeIn {
        fh_in: u64,
        off_in: u64,
        nodeid_out: u64,
        fh_out: u64,
        off_out: u64,
        len: u64,
        flags: u64,
    }
    /// The kernel's reply to the notification RETRIEVE. Data follows.
    NotifyRetrieveIn {
        dummy1: u64,
        offset: u64,
        size: u32,
        dummy2: u32,
        dummy3: u64,
        dummy4: u64,
    }
}

sizes! {
    InHeader = 40, InitIn = 16, InitExtIn = 48, ForgetIn = 8, ForgetOne = 16, BatchForgetIn = 8, GetattrIn = 16,
    SetattrIn = 88, MknodIn = 16, MkdirIn = 8, RenameIn = 8, Rename2In = 16, LinkIn = 8, OpenIn = 8,
    CreateIn = 16, ReleaseIn = 24, FlushIn = 24, ReadIn = 40, WriteIn = 40, FsyncIn = 16, SetxattrIn = 8,
    SetxattrExtIn = 16, GetxattrIn = 8, FileLock = 24, LkIn = 48, InterruptIn = 8, BmapIn = 16,
    IoctlIn = 32, FallocateIn = 32, LseekIn = 24, CopyFileRangeIn = 56,
    NotifyRetrieveIn = 40,
}
