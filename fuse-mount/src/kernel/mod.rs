//! The seam between the kernel's FUSE protocol and the handlers.
//!
//! Everything outside of this folder speaks in the types of this file and of `fs-core`. A transport turns the protocol
//! into calls of a [`Service`], and the results into answers. There are two, and no handler knows which one is in use.

use std::time::Duration;

use control::latency;
use fs_core::attr::{Attr, Caller, Ownership};
use fs_core::error::FsError;

mod capabilities;
mod drive;
mod fuser;
mod groups;
mod interruption;
pub(crate) mod ioctl;
mod linux;
mod lock;
pub(crate) mod native;
pub(crate) mod patience;
pub(crate) mod requester;
mod service;
mod session;

pub use control::LEDGER_VERSION;
pub use mounts::features::{FUSE_MINOR_OLDEST, supports_shared_mappings};

pub use interruption::{Interruption, UnderWay, Wish};
pub use ioctl::{Asker, Ioctl, IoctlAnswer, Trim};
pub use lock::{Lock, LockKind};
pub(crate) use native::READER_NAME;
pub use native::{Notifier, Pages};
pub(crate) use patience::is_killed;
pub use service::Service;
pub use session::{Ended, Session};

/// How the kernel names an inode: [`NodeId::ROOT`] for the root of the mount, else the inode's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The root of the mount, fixed by the protocol.
    pub const ROOT: Self = Self(1);
}

/// An error number of the system interface, greater than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(pub i32);

impl Errno {
    /// Only root may do that, or those whom it concerns.
    pub const PERM: Self = Self(1);
    /// There is nothing of that name or number.
    pub const NOENT: Self = Self(2);
    /// Given back for an inode that does not exist any more.
    pub const STALE: Self = Self(116);
    /// The arguments make no sense.
    pub const INVAL: Self = Self(22);
    /// There is nothing at the given place.
    pub const NXIO: Self = Self(6);
    /// The kernel shall do without, and not ask again.
    pub const NOSYS: Self = Self(38);
    /// No such ioctl.
    pub const NOTTY: Self = Self(25);
    /// What was asked for does not fit.
    pub const RANGE: Self = Self(34);
    /// The filesystem does not have this.
    pub const OPNOTSUPP: Self = Self(95);
    /// The request failed for a reason that its sender cannot mend.
    pub const IO: Self = Self(5);
    /// The process that asked has been interrupted.
    pub const INTR: Self = Self(4);
    /// Not now.
    pub const AGAIN: Self = Self(11);
    /// The other side speaks another protocol.
    pub const PROTO: Self = Self(71);
    /// EDEADLK
    pub const DEADLK: Self = Self(35);
    /// ENOLCK
    pub const NOLCK: Self = Self(37);
    /// The mount has no daemon.
    pub(crate) const NOTCONN: Self = Self(107);
}

impl From<FsError> for Errno {
    fn from(error: FsError) -> Self {
        tracing::trace!(%error, "refused");
        Self(if error.crosses_quota() { libc::EXDEV } else { error.errno() })
    }
}

/// A process that asks for something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// Whose it is.
    pub caller: Caller,
    /// Its number; 0 where the kernel itself asks.
    pub pid: u32,
}

impl Process {
    /// The same with its credentials, if the kernel omitted them and they can be found.
    pub(crate) fn identified(self) -> Option<Self> {
        let caller = requester::identify(self.caller, self.pid);
        (caller != self.caller).then_some(Self { caller, ..self })
    }

    /// It belongs to the group, as far as that can be found out.
    #[must_use]
    pub fn is_member(&self, gid: u32) -> bool {
        self.caller.gid == gid || groups::of_process(self.pid).contains(&gid)
    }

    /// It counts as the owner of what belongs to these, and as one of the group.
    #[must_use]
    pub fn counts_as(&self, owner: Ownership) -> bool {
        (self.caller.uid == owner.uid && self.is_member(owner.gid)) || capabilities::counts_as(self.pid, owner)
    }
}

/// The features of a connection that cache coherence depends on.
#[derive(Debug, Clone, Copy, Default)]
#[doc(hidden)]
pub struct Protocol {
    /// The kernel's minor version of FUSE 7.
    pub minor: u32,
    /// A direct open can be mapped with `MAP_SHARED`.
    pub maps_direct_opens: bool,
    /// The daemon can wait for the writeback of invalidated pages.
    pub orders_writeback: bool,
}

/// The kernel's clock ticks at least so often, and it believes until the tick after the time that it was given.
pub(crate) const TICK_MAX: Duration = Duration::from_millis(10);

/// One byte longer than any name: no directory has it.
pub(crate) const NO_NAME: [u8; 256] = [b'-'; 256];

/// A name that leads to an inode. The kernel then holds one reference on the inode.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    /// The inode's name towards the kernel.
    pub node: NodeId,
    /// What `stat` says.
    pub attr: Attr,
    /// How long the kernel may believe the name.
    pub valid: Duration,
    /// How long it may believe the attributes.
    pub attr_valid: Duration,
}

impl Entry {
    /// An entry of READDIRPLUS without attributes: the kernel ignores those of node 0.
    pub(crate) const fn omitted(attr: Attr) -> Self {
        Self { node: NodeId(0), attr, valid: Duration::ZERO, attr_valid: Duration::ZERO }
    }
}

/// What a name leads to.
#[derive(Debug, Clone, Copy)]
pub enum Found {
    /// An inode.
    Entry(Entry),
    /// Nothing.
    Nothing {
        /// How long the kernel may believe that.
        valid: Duration,
    },
}

/// Attributes of an inode that the kernel knows.
#[derive(Debug, Clone, Copy)]
pub struct Attributes {
    /// What `stat` says.
    pub attr: Attr,
    /// How long the kernel may believe it.
    pub valid: Duration,
}

/// Who gets what is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// A process, once.
    Process,
    /// The kernel's page cache, which keeps it.
    PageCache,
}

/// How an opened file may be cached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Opened {
    /// Pages from earlier opens stay valid.
    pub keep_cache: bool,
    /// Every read and write is asked for: no page is kept.
    pub direct: bool,
    /// By which the kernel names this open file description later.
    pub handle: u64,
}

/// What STATFS answers, in blocks of the filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatfsAnswer {
    /// Block size, in bytes.
    pub block_size_bytes: u32,
    /// Blocks that can hold files.
    pub blocks_total: u64,
    /// Blocks that are free.
    pub blocks_free: u64,
    /// Blocks that ordinary users can have.
    pub blocks_available: u64,
    /// Inodes in use and inodes that could be made.
    pub inodes_total: u64,
    /// Inodes that could be made: every free block can become one.
    pub inodes_free: u64,
    /// Longest name, in bytes.
    pub name_max_bytes: u32,
}

/// Who speaks with the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Transport {
    /// This program itself.
    #[default]
    Native,
    /// The library fuser.
    Fuser,
}

/// The mount's `max_read`. Without it, a read could fill all the pages that a request may have.
pub(crate) const READ_MAX_BYTES: u32 = 1 << 20;

/// What a transport is started with.
#[derive(Debug, Clone, Copy)]
pub struct TransportOptions {
    /// Which one.
    pub transport: Transport,
    /// Threads that take requests from the kernel.
    pub threads: usize,
    /// Largest write that arrives in one request, in bytes.
    pub write_max_bytes: u32,
    /// Requests without a waiter (readahead, releases) that may be under way at once. The kernel's own default of 12
    /// lets a few that wait for something stop all others. Nor may one that changes a page wait behind others: `native/late_writes.rs`.
    pub background_max: u16,
    /// The kernel honours access control lists, and leaves the umask to the handlers, which know the default lists.
    pub acl: bool,
    /// Other nodes may change what the kernel knows.
    pub shared: bool,
}

impl Default for TransportOptions {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(2, usize::from);
        // Two at least, so that an operation that computes for long does not stop the others; more than eight only
        // fight over the kernel's queue.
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
