//! The interface through which coherence reaches the kernel. `linux` implements it for a mount, and the simulation for
//! a model of the kernel.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};

use fs_core::types::attr::{Attr, FileKind, Ownership, Timestamp};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use fuse::caller::{Destination, ThreadState, WaitChannel};
use fuse::{Errno, FuseNodeId, FuseProtocol};

/// A call into the kernel that can wait for a lock that a request holds. It has already started, and continues if this
/// future is dropped.
pub type KernelCall<T> = BoxFuture<'static, T>;

/// One FUSE connection. An invalidation does nothing if the kernel does not know the inode.
pub trait Kernel: std::fmt::Debug + Send + Sync {
    fn protocol(&self) -> FuseProtocol;
    /// Invalidates the attributes without blocking. Returns whether the kernel knows the inode.
    fn invalidate_attributes(&self, node: FuseNodeId) -> bool;
    /// Invalidates the attributes, and writes back and drops the pages of `range`.
    fn invalidate_pages(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<()>;
    /// Raises `i_size` to the end of `range`, and then waits for the lock of its first page. Returns whether the kernel
    /// knows the inode.
    fn raise_size(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<bool>;
    /// Drops dentries, each under the inode lock of `parent`.
    fn invalidate_entries(&self, parent: FuseNodeId, names: Vec<Box<[u8]>>) -> KernelCall<()>;
    /// Waits for the replies to the writeback of `range` that the kernel has sent. `None` on a kernel whose
    /// invalidation already waits for them.
    fn await_writeback(&self, node: FuseNodeId, range: Range<u64>) -> Option<KernelCall<()>>;
    /// Whether the kernel is known to write back copies of pages. Such a writeback zeroes nothing.
    fn writes_back_copies(&self) -> bool {
        false
    }

    /// Returns when the daemon has started every request that the kernel has queued. The kernel must know one of
    /// `files`.
    fn await_queued(&self, files: Vec<FuseNodeId>) -> KernelCall<()>;
    /// Copies `range` from the page cache without locking a page, up to `i_size` or the first absent page.
    fn retrieve(&self, node: FuseNodeId, range: Range<u64>) -> KernelCall<Vec<u8>>;
    /// Starts to evict inodes. A FORGET follows for each that is not in use.
    fn prune(&self, nodes: Vec<FuseNodeId>);
    fn probe(&self, probe: Arc<MountProbe>) -> KernelCall<Result<AttributeSnapshot, ProbeError>>;
    /// Has a thread make [`MountProbe::lookup`]. Returns true when the thread has revalidated the dentry, although it
    /// may still wait for the directory's inode lock.
    fn force_lookup(&self, probe: Arc<MountProbe>) -> KernelCall<bool>;
    /// Looks `name` up as a program would, in the directory with this node ID, inode number and generation. Returns
    /// false if a repetition may succeed.
    fn look_up(&self, directory: (FuseNodeId, u64, u64), name: Vec<u8>) -> KernelCall<bool>;
    /// The current state of each of `threads`.
    fn thread_states(&self, threads: Vec<u32>) -> KernelCall<Vec<ThreadState>>;
    /// The parts of the buffer of a direct READ of `thread` that are shared, writable mappings of this mount.
    fn read_destination(&self, thread: u32, node: FuseNodeId, offset: u64, len: usize) -> KernelCall<ReadBuffer>;
    /// The data for `range` of the file in the buffer of the write call of `thread`.
    fn write_source(&self, thread: u32, node: FuseNodeId, range: Range<u64>) -> KernelCall<Option<Vec<u8>>>;
    /// Whether the truncation that `thread` waits for comes from the kernel, inside a write call. `None`: the daemon
    /// cannot see the thread, or does not know its call.
    fn truncates_in_write(&self, thread: u32) -> KernelCall<Option<bool>>;

    /// Whether `thread` is known to sleep in a page fault of its own code.
    fn is_in_fault(&self, _thread: u32) -> KernelCall<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether `thread` is known to be faulting in the buffer of an AIO or io_uring request.
    fn pins_async_buffer(&self, _thread: u32) -> KernelCall<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether `thread` is known to be in a call that needs attributes only for permission checks, such as open(2).
    fn only_checks_permissions(&self, _thread: u32) -> KernelCall<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether `thread` is in rename(2) or a variant of it, if the daemon can see its call.
    fn is_in_rename(&self, thread: u32) -> KernelCall<Option<bool>>;
    /// Whether `thread` is known to be in a rename with `RENAME_EXCHANGE`.
    fn is_in_exchange(&self, _thread: u32) -> KernelCall<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether `thread` is known to be a worker of io_uring.
    fn is_io_worker(&self, _thread: u32) -> KernelCall<bool> {
        Box::pin(std::future::ready(false))
    }

    /// Whether the connection has ended while a process may still use the mount.
    fn is_aborted_and_mounted(&self) -> bool;
}

/// Where a direct READ puts its data.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    /// The parts that go to shared, writable mappings of this mount.
    pub parts: Vec<Destination>,
    /// If the read is asynchronous, its buffer is unknown. These are then the files that the thread maps in that way.
    pub candidates: Vec<u64>,
}

/// A *probe*: system calls that the daemon has a thread make on its own mount. FUSE never tells a server whether the
/// kernel applied a reply, but the thread that made the request can read the cached result.
#[derive(Debug)]
pub struct MountProbe {
    pub node: FuseNodeId,
    pub ino: u64,
    pub generation: u64,
    /// The thread whose request waits for the probe.
    pub requester: u32,
    pub action: Action,
    /// The probing thread, which [`Kernel::probe`] sets while that runs. Otherwise 0.
    pub thread: AtomicU32,
    /// The attributes that the daemon has replied to the probing thread.
    pub(super) reported: Mutex<Option<AttributeSnapshot>>,
    /// For `Action::Apply`: the number of its request, and the size in the reply.
    pub(super) applied: Mutex<Option<(u64, u64)>>,
    pub lookup: Option<ForcedLookup>,
}

impl MountProbe {
    pub(super) fn note_reported(&self, attr: &Attr) {
        let owner = Ownership { uid: attr.uid, gid: attr.gid };
        *self.reported.lock() =
            Some(AttributeSnapshot { size: attr.size_bytes, owner, permissions: attr.permissions, ctime: attr.ctime });
    }
}

/// The atime that the SETATTR of an `Action::Apply` carries. The request can outlive its daemon, and the next one must
/// not execute it either.
pub const PROBE_ATIME: Timestamp = Timestamp { sec: 0, nsec: 586_637_001 };

/// A lookup in the probe's directory that makes the kernel revalidate a dentry.
#[derive(Debug)]
pub struct ForcedLookup {
    pub name: Box<[u8]>,
    /// The file that the daemon confirms as the dentry's target, once. The thread must hold that inode from before the
    /// lookup, or else clear this: the kernel would make a new inode from the reply's attributes.
    pub target: Mutex<Option<CachedTarget>>,
    /// The number of its permission checks of the directory. It starts at -1 if another check comes first.
    pub(super) checks: AtomicI32,
}

/// The inode of a cached dentry.
#[derive(Debug, Clone, Copy)]
pub struct CachedTarget {
    pub node: FuseNodeId,
    pub generation: u64,
    pub kind: FileKind,
}

impl ForcedLookup {
    /// Whether the kernel is repeating the lookup, and so trusts no timeout.
    #[must_use]
    pub fn is_revalidating(&self) -> bool {
        self.checks.load(Ordering::SeqCst) > 1
    }
}

/// What a probe does before it reads the kernel's cached attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Nothing,
    /// Makes the kernel send GETATTR and process the reply.
    Refresh,
    /// Makes the kernel send GETATTR, whose reply it may be made to discard like any other.
    Read,
    /// Waits until the inode lock is free.
    PassInodeLock,
    /// Makes the kernel send a SETATTR of [`PROBE_ATIME`], whose reply it always applies. On a read-only mount, a
    /// GETATTR takes its place.
    Apply,
    /// Evicts the pages from an offset on that are clean and that no reader holds.
    DropPages {
        from: u64,
    },
}

/// The attributes that the kernel acts on without a request, as a probe has read them or a reply has carried them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttributeSnapshot {
    pub size: u64,
    pub owner: Ownership,
    /// The mode without the file type.
    pub permissions: u32,
    pub ctime: Timestamp,
}

/// Why a probe failed.
#[derive(Debug)]
pub enum ProbeError {
    /// The daemon cannot open the inode.
    Unreachable(io::Error),
    /// The probe's request failed.
    Request(Errno),
}
