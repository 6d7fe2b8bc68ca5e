//! Defines `Service`, the filesystem interface that a transport calls, with one trait for each group of requests.

use std::ops::Deref;

use fs_core::types::attr::{Allocation, Caller, DirEntry, OpenFlags, SeekTarget, SetAttr, SetXattr, WriteFlags};

use super::interruption::Interruption;
use super::ioctl::{Ioctl, IoctlCaller, IoctlReply};
use super::lock::AdvisoryLock;
use super::native::Notifier;
use super::{
    Attributes, Entry, Errno, FuseNodeId, LookupResult, Opened, Process, Reader, RenameFlags, Requester, StatfsReply,
};

/// The future of a request: it yields the content of the reply, or the errno for the requesting process.
pub trait Outcome<T>: Future<Output = Result<T, Errno>> + Send {}

impl<T, F: Future<Output = Result<T, Errno>> + Send> Outcome<T> for F {}

/// A filesystem as FUSE sees it. Each request method returns the content of its reply.
///
/// A method is first polled on a thread that reads requests, and may wait. Its future is never dropped before its end,
/// even if the requesting process is killed. Methods with a default body are optional.
pub trait Service:
    Send
    + Sync
    + 'static
    + EntryService
    + AttributeService
    + DataService
    + DirectoryService
    + SpaceService
    + XattrService
    + IoctlService
{
    /// Provides the [`Notifier`]. Called once, before the first request. A method that serves a request must not send a
    /// notification that waits for requests in flight.
    fn set_notifier(&self, _notifier: Notifier) {}

    /// Called when the session has ended. The transport then waits for the operations in flight, so they must stop
    /// waiting for a user's action, such as a thaw.
    fn ending(&self) {}

    /// Whether idmapped mounts are allowed. The kernel then sends credentials only with requests that create an inode.
    /// The transport restores them where they matter; other requests have the user `u32::MAX`.
    fn allows_idmap(&self) -> bool {
        false
    }

    /// Whether every request that allocates blocks needs to know if it comes from root.
    fn enforces_quotas(&self) -> bool {
        false
    }

    /// Whether the kernel caches under glocks on a shared mount. It then refreshes attributes before each cached read,
    /// and keeps the targets of symlinks.
    fn caches_shared(&self) -> bool {
        false
    }

    /// Whether to ask the kernel for mappings of direct opens. They rule out [`Service::has_parallel_writes`].
    fn wants_direct_mappings(&self) -> bool {
        true
    }

    /// Whether the kernel may send the `O_DIRECT` writes of several threads to one file concurrently.
    fn has_parallel_writes(&self) -> bool {
        false
    }

    /// Called when a request of `thread` begins. The transport keeps the result until the request has ended.
    fn begin_request(&self, _thread: u32) -> Option<fs_core::glock::RunningRequest> {
        None
    }

    /// Whether an operation may wait for peers, or for this node's lease. If so, a fatal signal interrupts such waits.
    fn may_wait(&self) -> bool {
        self.has_locks()
    }
    /// Whether the service manages file locks. Otherwise the kernel does, which is correct on a single node.
    fn has_locks(&self) -> bool {
        false
    }
    /// GETLK: returns a lock that conflicts with this one, if any.
    fn getlk(&self, _node: FuseNodeId, _lock: AdvisoryLock) -> impl Outcome<Option<AdvisoryLock>> {
        async { Err(Errno::NOSYS) }
    }
    /// SETLK, or SETLKW if `wait` is present. An interruption ends the wait with [`Errno::INTR`].
    fn setlk(
        &self,
        _requester: &Requester,
        _node: FuseNodeId,
        _handle: u64,
        _lock: AdvisoryLock,
        _wait: Option<Interruption>,
    ) -> impl Outcome<()> {
        async { Err(Errno::NOSYS) }
    }
    /// FLUSH, if the service manages file locks: a descriptor was closed, which releases the owner's fcntl(2) locks on
    /// the file.
    fn closed(&self, _node: FuseNodeId, _owner: u64) -> impl Future<Output = ()> + Send {
        async {}
    }
    /// RELEASE: the last descriptor of an open file description was closed.
    fn released(&self, _node: FuseNodeId, _handle: u64) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// The requests that look up, create, remove and rename directory entries.
pub trait EntryService {
    /// LOOKUP.
    fn lookup(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> impl Outcome<LookupResult>;
    /// FORGET: the kernel drops `count` references.
    fn forget(&self, node: FuseNodeId, count: u64);
    /// MKNOD.
    fn mknod(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        rdev: (u32, u32),
        caller: Caller,
    ) -> impl Outcome<Entry>;
    /// CREATE.
    #[allow(clippy::too_many_arguments)] // Those of the request.
    fn create(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        exclusive: bool,
        flags: OpenFlags,
        caller: Caller,
    ) -> impl Outcome<(Entry, Opened)>;
    /// MKDIR.
    fn mkdir(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        mode: u32,
        caller: Caller,
    ) -> impl Outcome<Entry>;
    /// SYMLINK.
    fn symlink(
        &self,
        requester: &Requester,
        parent: FuseNodeId,
        name: &[u8],
        target: &[u8],
        caller: Caller,
    ) -> impl Outcome<Entry>;
    /// LINK.
    fn link(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        parent: FuseNodeId,
        name: &[u8],
        caller: Caller,
    ) -> impl Outcome<Entry>;
    /// UNLINK.
    fn unlink(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> impl Outcome<()>;
    /// RMDIR.
    fn rmdir(&self, requester: &Requester, parent: FuseNodeId, name: &[u8]) -> impl Outcome<()>;
    /// RENAME and RENAME2: `source` and `target` are directory and name.
    fn rename(
        &self,
        requester: &Requester,
        source: (FuseNodeId, &[u8]),
        target: (FuseNodeId, &[u8]),
        flags: RenameFlags,
        caller: Caller,
    ) -> impl Outcome<()>;
    /// TMPFILE: creates an unlinked file, and opens it. After [`Errno::NOSYS`] the kernel does not ask again.
    fn tmpfile(
        &self,
        _requester: &Requester,
        _parent: FuseNodeId,
        _mode: u32,
        _flags: OpenFlags,
        _caller: Caller,
    ) -> impl Outcome<(Entry, Opened)> {
        async { Err(Errno::NOSYS) }
    }
}

/// The requests for attributes and symlink targets.
pub trait AttributeService {
    /// GETATTR.
    fn getattr(&self, requester: &Requester, node: FuseNodeId) -> impl Outcome<Attributes>;
    /// SETATTR.
    fn setattr(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        change: &SetAttr,
        process: Process,
    ) -> impl Outcome<Attributes>;
    /// READLINK.
    fn readlink(&self, node: FuseNodeId) -> impl Outcome<Vec<u8>>;
}

/// The requests that open, read, write, seek and sync files.
pub trait DataService {
    /// The data of a READ.
    type Data: Deref<Target = [u8]> + Send;

    /// OPEN.
    fn open(&self, requester: &Requester, node: FuseNodeId, flags: OpenFlags, caller: Caller) -> impl Outcome<Opened>;
    /// READ.
    fn read(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        len_bytes: u32,
        reader: Reader,
    ) -> impl Outcome<Self::Data>;
    /// WRITE: returns the number of bytes written.
    fn write(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        offset_bytes: u64,
        data: Vec<u8>,
        flags: WriteFlags,
        process: Process,
    ) -> impl Outcome<u32>;
    /// LSEEK for data or a hole.
    fn seek(&self, node: FuseNodeId, offset_bytes: i64, target: SeekTarget) -> impl Outcome<i64>;
    /// FSYNC and FSYNCDIR.
    fn fsync(&self, node: FuseNodeId) -> impl Outcome<()>;
    /// The same for fdatasync(2): timestamps need not become durable.
    fn fdatasync(&self, node: FuseNodeId) -> impl Outcome<()> {
        self.fsync(node)
    }
    /// SYNCFS: makes all completed writes durable.
    fn syncfs(&self) -> impl Outcome<()>;
}

/// The requests that list directories.
pub trait DirectoryService {
    /// OPENDIR. If this returns a handle, the kernel caches the readdir results, and [`Service::released`] gets the
    /// handle later.
    fn opendir(&self, _node: FuseNodeId) -> impl Future<Output = Option<u64>> + Send {
        async { None }
    }

    /// READDIR: passes the entries after the cookie `after` to `add`, until it returns false.
    fn readdir(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        add: &mut (dyn FnMut(&DirEntry) -> bool + Send),
    ) -> impl Outcome<()>;
    /// READDIRPLUS: the same with attributes. `add` takes no more than `count_max` entries.
    fn readdirplus(
        &self,
        requester: &Requester,
        node: FuseNodeId,
        after: u64,
        count_max: usize,
        add: &mut (dyn FnMut(&DirEntry, &Entry) -> bool + Send),
    ) -> impl Outcome<()>;
}

/// The requests that count, locate and allocate blocks.
pub trait SpaceService {
    /// STATFS. The reply may depend on the inode.
    fn statfs(&self, node: FuseNodeId) -> impl Outcome<StatfsReply>;
    /// BMAP: the device offset of the byte at `offset_bytes`, in bytes; `None` if it is not mapped.
    fn bmap(&self, _requester: &Requester, _node: FuseNodeId, _offset_bytes: u64) -> impl Outcome<Option<u64>> {
        std::future::ready(Err(Errno::NOSYS))
    }
    /// FALLOCATE. An interruption ends it with [`Errno::INTR`], without undoing the completed part. After
    /// [`Errno::NOSYS`] the kernel does not ask again.
    #[allow(clippy::too_many_arguments)] // Those of the request.
    fn fallocate(
        &self,
        _requester: &Requester,
        _node: FuseNodeId,
        _offset_bytes: u64,
        _len_bytes: u64,
        _how: Allocation,
        _caller: Caller,
        _interruption: Interruption,
    ) -> impl Outcome<()> {
        async { Err(Errno::NOSYS) }
    }

    /// COPY_FILE_RANGE: `source` and `target` are inode and offset. Returns the number of bytes copied; an interruption
    /// ends the copy early. After [`Errno::NOSYS`] the kernel copies the data itself, and does not ask again.
    fn copy_file_range(
        &self,
        _requester: &Requester,
        _source: (FuseNodeId, u64),
        _target: (FuseNodeId, u64),
        _len_bytes: u64,
        _caller: Caller,
        _interruption: Interruption,
    ) -> impl Outcome<u64> {
        async { Err(Errno::NOSYS) }
    }
}

/// The requests for extended attributes.
pub trait XattrService {
    /// SETXATTR. [`Errno::NOSYS`]: the kernel does not ask again.
    fn setxattr(
        &self,
        _requester: &Requester,
        _node: FuseNodeId,
        _name: &[u8],
        _value: &[u8],
        _how: &SetXattr,
        _process: Process,
    ) -> impl Outcome<()> {
        async { Err(Errno::NOSYS) }
    }
    /// GETXATTR: returns the whole value, whatever the size of the caller's buffer.
    fn getxattr(&self, _requester: &Requester, _node: FuseNodeId, _name: &[u8]) -> impl Outcome<Vec<u8>> {
        async { Err(Errno::NOSYS) }
    }
    /// LISTXATTR: returns the names, each terminated by NUL.
    fn listxattr(&self, _node: FuseNodeId, _caller: Caller) -> impl Outcome<Vec<u8>> {
        async { Err(Errno::NOSYS) }
    }
    /// REMOVEXATTR.
    fn removexattr(
        &self,
        _requester: &Requester,
        _node: FuseNodeId,
        _name: &[u8],
        _process: Process,
    ) -> impl Outcome<()> {
        async { Err(Errno::NOSYS) }
    }
}

/// The ioctls.
pub trait IoctlService {
    /// IOCTL.
    fn ioctl(
        &self,
        _node: FuseNodeId,
        _request: Ioctl,
        _caller: IoctlCaller,
        _interruption: Interruption,
    ) -> impl Outcome<IoctlReply> {
        async { Err(Errno::NOTTY) }
    }
}
