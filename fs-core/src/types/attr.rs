//! Defines the arguments and results of filesystem operations: attributes, flags and directory entries.

use super::InodeNo;

/// A timestamp as the format stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Timestamp {
    /// Seconds since 1970, negative before.
    pub sec: i64,
    /// Nanoseconds that follow `sec`, below 10⁹.
    pub nsec: u32,
}

impl Timestamp {
    /// Milliseconds since 1970.
    #[must_use]
    pub(crate) fn as_ms(self) -> i64 {
        self.sec.saturating_mul(1000).saturating_add(i64::from(self.nsec / 1_000_000))
    }
}

/// File types, as the four type bits of a mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FileKind {
    /// Named pipe.
    Fifo,
    /// Character device.
    CharDevice,
    /// Directory.
    Directory,
    /// Block device.
    BlockDevice,
    /// Regular file.
    Regular,
    /// Symbolic link.
    Symlink,
    /// Unix-domain socket.
    Socket,
}

impl FileKind {
    /// From the type bits of `mode` (POSIX `S_IFMT`); `None` if they are invalid.
    #[must_use]
    pub const fn from_mode(mode: u32) -> Option<Self> {
        Self::from_dirent((mode >> 12) & 0o17)
    }

    /// From the type number of a directory entry, which is `mode >> 12`.
    #[must_use]
    pub const fn from_dirent(number: u32) -> Option<Self> {
        Some(match number {
            0o1 => Self::Fifo,
            0o2 => Self::CharDevice,
            0o4 => Self::Directory,
            0o6 => Self::BlockDevice,
            0o10 => Self::Regular,
            0o12 => Self::Symlink,
            0o14 => Self::Socket,
            _ => return None,
        })
    }

    /// The type number of a directory entry.
    #[must_use]
    pub const fn dirent_number(self) -> u16 {
        match self {
            Self::Fifo => 0o1,
            Self::CharDevice => 0o2,
            Self::Directory => 0o4,
            Self::BlockDevice => 0o6,
            Self::Regular => 0o10,
            Self::Symlink => 0o12,
            Self::Socket => 0o14,
        }
    }

    /// The type bits of a mode.
    #[must_use]
    pub const fn mode_bits(self) -> u32 {
        (self.dirent_number() as u32) << 12
    }
}

/// The attributes that `stat` returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attr {
    /// Inode number (the dinode's block).
    pub ino: InodeNo,
    /// Distinguishes inodes that have used the same block in turn.
    pub generation: u64,
    /// File type.
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky, without the type.
    pub permissions: u32,
    /// Link count.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Major and minor number of device nodes, else zeroes.
    pub rdev: (u32, u32),
    /// Size, in bytes.
    pub size_bytes: u64,
    /// Space in use, in units of 512 bytes.
    pub sectors: u64,
    /// Preferred size of a transfer, in bytes: the filesystem's block size.
    pub block_size_bytes: u32,
    /// Last access.
    pub atime: Timestamp,
    /// Last change of the content.
    pub mtime: Timestamp,
    /// Last change of the inode.
    pub ctime: Timestamp,
    /// The attributes are a glimpse of an inode that a peer may be changing. They may be stale already and must not be
    /// cached.
    pub is_passing: bool,
}

/// The process that requests an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Caller {
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
    /// Permission bits to clear in new inodes, unless the directory has a default ACL.
    pub umask: u32,
}

/// The owner and group of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ownership {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// The capabilities of the calling process (capabilities(7)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capabilities {
    /// CAP_FOWNER: it counts as the owner of every file.
    pub owner: bool,
    /// CAP_LINUX_IMMUTABLE: it may set and clear the immutable and append-only flags.
    pub immutable: bool,
    /// CAP_SYS_ADMIN: it may change the filesystem itself.
    pub system: bool,
}

impl Capabilities {
    /// All of them.
    pub const ALL: Self = Self { owner: true, immutable: true, system: true };
}

/// The user-visible flags of a file or directory (chattr(1)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct InodeFlags(u8);

impl InodeFlags {
    /// `i`: nothing can be changed.
    pub const IMMUTABLE: Self = Self(1 << 0);
    /// `a`: content and entries can only be added.
    pub const APPEND_ONLY: Self = Self(1 << 1);
    /// `A`: reads do not update the atime.
    pub const NO_ATIME: Self = Self(1 << 2);
    /// `S`: each change is durable when it returns.
    pub const SYNC: Self = Self(1 << 3);
    /// `j`: the content goes through the journal. On a directory, new files in it inherit the flag.
    pub const JOURNALED: Self = Self(1 << 4);
    /// `T`: subdirectories are spread over the volume.
    pub const TOP_DIR: Self = Self(1 << 5);
    /// `I`: the directory uses a hash table. Cannot be set.
    pub const HASHED: Self = Self(1 << 6);

    /// Flags that are in either.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether all flags of `other` are set.
    #[must_use]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// A time to be set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewTime {
    /// The moment at which it is set.
    Now,
    /// This time.
    At(Timestamp),
}

/// The attributes that `setattr` changes: each field that is `Some`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SetAttr {
    /// Permission bits with setuid, setgid and sticky.
    pub permissions: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size, in bytes.
    pub size_bytes: Option<u64>,
    /// Last access.
    pub atime: Option<NewTime>,
    /// Last change of the content.
    pub mtime: Option<NewTime>,
    /// With a new size, clears setuid and setgid even for root. Otherwise a new size clears them only for other
    /// callers.
    pub drop_privileges: bool,
    /// The caller has been verified to have the rights of the owner, and of a group member, of a file with this
    /// ownership. On a shared mount, an operation that needs those rights fails with `NotOwner` if the file's user or
    /// group differs, unless the caller is root or has the rights by its own IDs.
    pub counts_as: Option<Ownership>,
}

/// The flags that matter to `open`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenFlags {
    /// Opened for writing.
    pub write: bool,
    /// O_TRUNC.
    pub truncate: bool,
    /// O_APPEND.
    pub append: bool,
}

/// How `write` behaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteFlags {
    /// The file is open with O_APPEND: the data goes to the end of the file as it is under the lock.
    pub append: bool,
    /// Writeback from the page cache (mmap), which does not clear setuid bits.
    pub from_cache: bool,
    /// O_SYNC or O_DSYNC: durable when the call returns.
    pub sync: bool,
    /// O_DIRECT: the data has reached the device when the call returns. Databases rely on that order between files,
    /// without fsync.
    pub direct: bool,
    /// Clears setuid and setgid even for root. Otherwise a write clears them only for other callers.
    pub drop_privileges: bool,
}

/// What `fallocate` does with a range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocation {
    /// Allocates its blocks, so that no write to it can fail with ENOSPC. Its content is unchanged.
    Allocate {
        /// The size is unchanged, even if the range extends beyond EOF.
        keep_size: bool,
    },
    /// Zeroes it and allocates its blocks.
    Zero {
        /// The size stays.
        keep_size: bool,
    },
    /// Makes it a hole. The size stays.
    Punch,
}

/// What `setxattr` does when the attribute exists, or does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum XattrMode {
    /// Sets it.
    #[default]
    Any,
    /// Fails with EEXIST if it exists (XATTR_CREATE).
    Create,
    /// Fails with ENODATA if it does not (XATTR_REPLACE).
    Replace,
}

/// Whether setting an ACL keeps the file's setgid bit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Setgid {
    /// Keeps the bit.
    #[default]
    Keep,
    /// Clears the bit, because the kernel has found that the caller may not keep it.
    Clear,
    /// Keeps the bit if the caller is root, or the file's group is the caller's or one of these.
    KeepIfMember(Vec<u32>),
}

/// How `setxattr` behaves.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SetXattr {
    /// Whether the attribute must or must not exist. Ignored for ACLs.
    pub mode: XattrMode,
    /// Applies only to ACLs.
    pub setgid: Setgid,
    /// As in [`SetAttr`].
    pub counts_as: Option<Ownership>,
}

/// What `rename` does when the new name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenameMode {
    /// Replaces it.
    Replace,
    /// Fails with EEXIST.
    NoReplace,
    /// Exchanges the two.
    Exchange,
}

/// Which kind of range `lseek` looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTarget {
    /// SEEK_DATA.
    Data,
    /// SEEK_HOLE.
    Hole,
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    /// The inode it names.
    pub ino: InodeNo,
    /// That inode's type.
    pub kind: FileKind,
    /// The name.
    pub name: Vec<u8>,
    /// Pass this to `readdir` as `after` to continue after this entry. It is unique in the directory, stable as long as
    /// the entry exists, and between 1 and 2⁶³−1.
    pub cookie: u64,
}

impl DirEntry {
    /// `.` or `..`
    #[must_use]
    pub fn is_special(&self) -> bool {
        self.name == b"." || self.name == b".."
    }
}

/// The result of `statfs`, in filesystem blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Statfs {
    /// Block size, in bytes.
    pub block_size_bytes: u32,
    /// Blocks that can hold files.
    pub blocks_total: u64,
    /// Blocks that are free.
    pub blocks_free: u64,
    /// Inodes in use.
    pub inodes_used: u64,
    /// Longest name, in bytes.
    pub name_max_bytes: u32,
}
