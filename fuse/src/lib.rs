//! Connects the kernel's FUSE protocol to the handlers.
//!
//! The handlers use only the types of this file and of `fs-core`. A *transport* turns FUSE requests into calls of a
//! [`Service`], and the results into replies. There are two, `native` and `fuser`, and no handler knows which one is in
//! use.

use std::time::Duration;

use fs_core::error::FsError;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Attr, Caller, FileKind, Ownership, RenameMode, Timestamp};

pub mod accounting;
pub mod caller;
mod capabilities;
mod drive;
mod fuser;
mod groups;
mod interruption;
pub mod ioctl;
mod linux;
mod lock;
pub mod native;
pub mod polled;
pub mod proxy;
pub mod quota;
pub mod requester;
mod service;
mod session;
pub mod signals;

pub use drive::SimulatedTasks;
pub use interruption::{InFlightRequests, Interruption, RequestSummary};
pub use ioctl::{Ioctl, IoctlCaller, IoctlReply, Trim};
pub use lock::{AdvisoryLock, LockKind};
pub use native::{Notifier, Pages, READER_NAME};
pub use requester::Requester;
pub use service::{
    AttributeService, DataService, DirectoryService, EntryService, IoctlService, Outcome, Service, SpaceService,
    XattrService,
};
pub use session::{Ended, Session};
pub use signals::is_killed;

/// The FUSE node ID of an inode: [`FuseNodeId::ROOT`] for the root of the mount, otherwise the inode number. It has
/// nothing to do with cluster nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FuseNodeId(pub u64);

impl FuseNodeId {
    /// The root of the mount, fixed by the protocol.
    pub const ROOT: Self = Self(1);
}

/// An `errno` value, greater than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

impl Errno {
    /// EPERM: the caller lacks the required ownership or privilege.
    pub const PERM: Self = Self(1);
    /// ENOENT: no such entry.
    pub const NOENT: Self = Self(2);
    /// ESTALE: the inode no longer exists.
    pub const STALE: Self = Self(116);
    /// EINVAL: invalid argument.
    pub const INVAL: Self = Self(22);
    /// ENXIO: no data or hole at or after the offset.
    pub const NXIO: Self = Self(6);
    /// ENOSYS: not implemented. For most opcodes the kernel then sends no further request.
    pub const NOSYS: Self = Self(38);
    /// ENOTTY: unsupported ioctl.
    pub const NOTTY: Self = Self(25);
    /// ERANGE: the result does not fit into the caller's buffer.
    pub(crate) const RANGE: Self = Self(34);
    /// EOPNOTSUPP: the filesystem does not support the operation.
    pub const OPNOTSUPP: Self = Self(95);
    /// EIO: a failure that the caller cannot correct.
    pub const IO: Self = Self(5);
    /// EINTR: a signal has interrupted the requesting process.
    pub const INTR: Self = Self(4);
    /// EAGAIN: try again later.
    pub const AGAIN: Self = Self(11);
    /// EPROTO: there is no common protocol version.
    pub(crate) const PROTO: Self = Self(71);
    /// EDEADLK
    pub const DEADLK: Self = Self(35);
    /// ENOLCK
    pub const NOLCK: Self = Self(37);
    /// ENOTCONN: the mount has no daemon.
    pub const NOTCONN: Self = Self(107);
}

/// The cause of a withdrawal has already been logged where it occurred.
impl From<FsError> for Errno {
    fn from(error: FsError) -> Self {
        tracing::trace!(%error, "refused");
        Self(error.errno())
    }
}

/// The process that has made a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// Its credentials.
    pub caller: Caller,
    /// The ID of its requesting thread; 0 for the kernel itself, or for a thread outside the daemon's PID namespace.
    pub pid: u32,
}

impl Process {
    /// This process with its credentials from `/proc`. `None` unless the kernel omitted them and `/proc` has them.
    pub fn identified(self) -> Option<Self> {
        let caller = requester::identify(self.caller, self.pid);
        (caller != self.caller).then_some(Self { caller, ..self })
    }

    /// Whether `gid` is the process's primary group, or a supplementary one that `/proc` shows.
    #[must_use]
    pub fn is_member(&self, gid: u32) -> bool {
        self.caller.gid == gid || groups::of_process(self.pid).contains(&gid)
    }

    /// Whether the process has the rights of `owner`: it is that user and a member of that group, or it has a
    /// capability that overrides ownership.
    #[must_use]
    pub fn counts_as(&self, owner: Ownership) -> bool {
        (self.caller.uid == owner.uid && self.is_member(owner.gid)) || capabilities::is_capable_over(self.pid, owner)
    }
}

/// The features of a connection that cache coherence depends on.
#[derive(Debug, Clone, Copy, Default)]
pub struct FuseProtocol {
    /// The kernel's minor version of FUSE 7.
    pub minor: u32,
    /// A direct open can be mapped with `MAP_SHARED`.
    pub maps_direct_opens: bool,
    /// The daemon can wait for the writeback of invalidated pages.
    pub orders_writeback: bool,
}

impl FuseProtocol {
    /// Whether descriptors with `O_DIRECT` get `FOPEN_PARALLEL_DIRECT_WRITES`. A kernel without that flag ignores it,
    /// and RHEL 9 has it with an older version of FUSE than Linux 6.2, so the version does not count.
    ///
    /// Where they can be mapped, mmap(2) would wait for such writes, uninterruptibly and with the address space locked.
    /// A write may need that lock for its buffer, or wait for a thaw.
    pub const fn has_parallel_writes(self) -> bool {
        !self.maps_direct_opens
    }
}

/// The longest jiffy. The kernel rounds a cache timeout up to its next tick.
pub const TICK_MAX: Duration = Duration::from_millis(10);

/// A name that no directory can contain, because it is one byte too long.
pub const NO_NAME: [u8; 256] = [b'-'; 256];

/// A reply that resolves a name to an inode. It gives the kernel one reference to the inode.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    /// The inode's FUSE node ID.
    pub node: FuseNodeId,
    /// The attributes that stat(2) returns.
    pub attr: Attr,
    /// The timeout of the dentry.
    pub valid: Duration,
    /// The timeout of the attributes.
    pub attr_valid: Duration,
}

impl Entry {
    /// An entry of READDIRPLUS without attributes: the kernel ignores those of node 0.
    pub const fn omitted(attr: Attr) -> Self {
        Self { node: FuseNodeId(0), attr, valid: Duration::ZERO, attr_valid: Duration::ZERO }
    }

    /// A reply without timeouts that only confirms an inode which the kernel has. The kernel must discard its
    /// attributes. The reference that it gives is not one of the service's.
    pub fn placeholder(node: FuseNodeId, generation: u64, kind: FileKind) -> Option<Self> {
        let time = Timestamp { sec: 0, nsec: 0 };
        let attr = Attr {
            ino: InodeNo::new(node.0)?,
            generation,
            kind,
            permissions: 0,
            nlink: 0,
            uid: 0,
            gid: 0,
            rdev: (0, 0),
            size_bytes: 0,
            sectors: 0,
            block_size_bytes: 0,
            atime: time,
            mtime: time,
            ctime: time,
            is_passing: false,
        };
        Some(Self { node, ..Self::omitted(attr) })
    }

    pub const fn is_placeholder(&self) -> bool {
        self.attr.block_size_bytes == 0
    }
}

/// The result of a LOOKUP.
#[derive(Debug, Clone, Copy)]
pub enum LookupResult {
    /// The name exists.
    Entry(Entry),
    /// The name does not exist.
    Nothing {
        /// The timeout of the negative dentry.
        valid: Duration,
    },
}

/// The reply to GETATTR or SETATTR.
#[derive(Debug, Clone, Copy)]
pub struct Attributes {
    /// The attributes that stat(2) returns.
    pub attr: Attr,
    /// Their timeout in the kernel's attribute cache.
    pub valid: Duration,
}

/// The flags of a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenameFlags {
    pub mode: RenameMode,
    /// `RENAME_WHITEOUT`: a whiteout replaces the source entry.
    pub whiteout: bool,
}

/// The destination of a READ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// The buffer of a process. The kernel does not cache the data.
    Process,
    /// The page cache.
    PageCache,
}

/// The reply to an open: its handle, and how it uses the page cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Opened {
    /// `FOPEN_KEEP_CACHE`: pages from earlier opens stay valid.
    pub keep_cache: bool,
    /// `FOPEN_DIRECT_IO`: reads and writes bypass the page cache.
    pub direct: bool,
    /// The handle by which later requests identify this open file description.
    pub handle: u64,
}

/// The reply to STATFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatfsReply {
    /// Block size, in bytes.
    pub block_size_bytes: u32,
    /// The capacity, in blocks.
    pub blocks_total: u64,
    /// Blocks that are free.
    pub blocks_free: u64,
    /// Blocks that are available to unprivileged users.
    pub blocks_available: u64,
    /// The sum of used and free inodes.
    pub inodes_total: u64,
    /// Inodes that could still be created: every free block can become one.
    pub inodes_free: u64,
    /// Longest name, in bytes.
    pub name_max_bytes: u32,
}

/// The implementation of the FUSE protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Transport {
    /// The daemon's own implementation.
    #[default]
    Native,
    /// The fuser library.
    Fuser,
}

/// The options of a transport.
#[derive(Debug, Clone, Copy)]
pub struct TransportOptions {
    /// The implementation to use.
    pub transport: Transport,
    /// The number of threads that read requests.
    pub threads: usize,
    /// Largest write that arrives in one request, in bytes.
    pub write_max_bytes: u32,
    /// FUSE's `max_background`: the limit on background requests (readahead, releases, writeback) in flight. With the
    /// kernel's default of 12, a few blocked ones would stop all others. `native/late_writes.rs` also requires that the
    /// kernel never holds back a writeback.
    pub background_max: u16,
    /// The kernel enforces ACLs, and leaves the umask to the handlers, which know the default ACLs.
    pub acl: bool,
    /// The mount is shared, so peers may change what the kernel has cached.
    pub shared: bool,
}

impl Default for TransportOptions {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(2, usize::from);
        // At least two, so that a long computation does not stop other operations. More than eight only contend for the
        // kernel's queue.
        Self {
            transport: Transport::default(),
            threads: processors.clamp(2, 8),
            write_max_bytes: 1 << 20,
            background_max: u16::MAX,
            acl: true,
            shared: false,
        }
    }
}
