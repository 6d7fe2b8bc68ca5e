//! The flag bits of the FUSE protocol that the transport uses, with one module for each field.

/// The capabilities that INIT negotiates. Bits 32 and above are in the field `flags2`, which [`init::EXT`] announces.
pub mod init {
    macro_rules! capabilities {
        ($($name:ident = $bit:literal,)*) => {
            $( pub const $name: u64 = 1 << $bit; )*
            const NAMES: &[(u64, &str)] = &[$( ($name, stringify!($name)) ),*];
        };
    }
    capabilities! {
        ASYNC_READ = 0,
        POSIX_LOCKS = 1,
        ATOMIC_O_TRUNC = 3,
        EXPORT_SUPPORT = 4,
        BIG_WRITES = 5,
        DONT_MASK = 6,
        FLOCK_LOCKS = 10,
        AUTO_INVAL_DATA = 12,
        DO_READDIRPLUS = 13,
        READDIRPLUS_AUTO = 14,
        ASYNC_DIO = 15,
        WRITEBACK_CACHE = 16,
        NO_OPEN_SUPPORT = 17,
        PARALLEL_DIROPS = 18,
        HANDLE_KILLPRIV = 19,
        POSIX_ACL = 20,
        ABORT_ERROR = 21,
        MAX_PAGES = 22,
        CACHE_SYMLINKS = 23,
        EXPLICIT_INVAL_DATA = 25,
        HANDLE_KILLPRIV_V2 = 28,
        SETXATTR_EXT = 29,
        EXT = 30,
        SECURITY_CTX = 32,
        CREATE_SUPP_GROUP = 34,
        DIRECT_IO_ALLOW_MMAP = 36,
        ALLOW_IDMAP = 40,
        REQUEST_TIMEOUT = 42,
        HAS_SYNCFS = 44,
    }

    /// The names of the bits that are set, for logs.
    pub(crate) fn names(bits: u64) -> Vec<&'static str> {
        NAMES.iter().filter(|(bit, _)| bits & bit != 0).map(|(_, name)| *name).collect()
    }
}

/// `valid` of SETATTR: which fields are to be set.
pub mod setattr {
    pub(crate) const MODE: u32 = 1 << 0;
    pub(crate) const UID: u32 = 1 << 1;
    pub(crate) const GID: u32 = 1 << 2;
    pub(crate) const SIZE: u32 = 1 << 3;
    pub(crate) const ATIME: u32 = 1 << 4;
    pub(crate) const MTIME: u32 = 1 << 5;
    pub(crate) const FH: u32 = 1 << 6;
    pub(crate) const ATIME_NOW: u32 = 1 << 7;
    pub(crate) const MTIME_NOW: u32 = 1 << 8;
    pub(crate) const LOCKOWNER: u32 = 1 << 9;
    pub(crate) const KILL_SUIDGID: u32 = 1 << 11;
}

/// `getattr_flags` of GETATTR and STATX.
pub mod getattr {
    /// The request has a file handle.
    pub(crate) const FH: u32 = 1 << 0;
}

/// `open_flags` of the replies to OPEN and CREATE.
pub mod open {
    pub(crate) const DIRECT_IO: u32 = 1 << 0;
    pub(crate) const KEEP_CACHE: u32 = 1 << 1;
    pub(crate) const CACHE_DIR: u32 = 1 << 3;
    pub(crate) const NOFLUSH: u32 = 1 << 5;
    pub(crate) const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
}

/// `read_flags` of READ.
pub mod read {
    pub(crate) const LOCKOWNER: u32 = 1 << 1;
}

/// `write_flags` of WRITE.
pub mod write {
    /// The write is a writeback from the page cache.
    pub const CACHE: u32 = 1 << 0;
    pub const LOCKOWNER: u32 = 1 << 1;
    pub(crate) const KILL_SUIDGID: u32 = 1 << 2;
}

/// `fsync_flags` of FSYNC and FSYNCDIR.
pub mod fsync {
    pub(crate) const FDATASYNC: u32 = 1 << 0;
}

/// `lk_flags` of GETLK, SETLK and SETLKW.
pub mod lock {
    /// The lock comes from flock(2), not from fcntl(2).
    pub(crate) const FLOCK: u32 = 1 << 0;
}

/// `setxattr_flags` of SETXATTR.
pub mod setxattr {
    pub(crate) const ACL_KILL_SGID: u32 = 1 << 0;
}

/// Kinds of notifications.
pub mod notify {
    pub(crate) const INVAL_INODE: i32 = 2;
    pub(crate) const INVAL_ENTRY: i32 = 3;
    pub(crate) const STORE: i32 = 4;
    pub(crate) const RETRIEVE: i32 = 5;
    pub(crate) const INC_EPOCH: i32 = 8;
    pub(crate) const PRUNE: i32 = 9;
}
