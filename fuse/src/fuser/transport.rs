//! Implements fuser's `Filesystem` callbacks on top of a `Service`.
//!
//! Each callback copies the borrowed arguments of its request, starts one handler, and replies with the result.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use fs_core::types::attr::{DirEntry, SeekTarget, SetAttr};
use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, IoctlFlags,
    KernelConfig, LockOwner, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl,
    ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, Whence,
    WriteFlags, XattrFlags,
};
use futures_util::FutureExt;
use support::features;

use super::super::drive::OperationDriver;
use super::super::{
    Entry, Errno, Interruption, Ioctl, IoctlReply, Outcome, Reader, Requester, Service, TransportOptions, groups, linux,
};
use super::DestroyHook;
use super::convert;
use super::reply::{
    Reply, send_attributes, send_created, send_data, send_empty, send_entry, send_lookup, send_opened, send_sized,
    send_statfs,
};

/// The number of entries to look up for one READDIRPLUS reply.
const READDIRPLUS_ENTRIES_MAX: usize = 128;

/// The capabilities that are requested if the kernel offers them. These are omitted on purpose:
/// * `WRITEBACK_CACHE`: the kernel would own sizes and times.
/// * `NO_OPEN_SUPPORT`: the daemon would miss `O_TRUNC` and the last close.
/// * File locks: on one node the kernel's own are correct and interruptible.
/// * `HANDLE_KILLPRIV`: after the daemon has cleared setuid, the kernel would keep its cached mode.
/// * `ATOMIC_O_TRUNC`: the kernel would send the truncation before it notices that the file is being executed.
const WANTED: InitFlags = InitFlags::FUSE_ASYNC_READ
    .union(InitFlags::FUSE_EXPORT_SUPPORT)
    .union(InitFlags::FUSE_BIG_WRITES)
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_DO_READDIRPLUS)
    .union(InitFlags::FUSE_READDIRPLUS_AUTO)
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    .union(InitFlags::FUSE_MAX_PAGES)
    .union(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
    .union(InitFlags::FUSE_HAS_SYNCFS)
    .union(InitFlags::FUSE_EXPLICIT_INVAL_DATA);

/// The additional capabilities for ACLs. Both are needed: if the kernel applied the umask, a directory's default ACL
/// would be inherited incorrectly.
const WANTED_FOR_ACLS: InitFlags = InitFlags::FUSE_POSIX_ACL.union(InitFlags::FUSE_DONT_MASK);

pub(super) struct FuserTransport<S> {
    pub(super) service: Arc<S>,
    pub(super) driver: OperationDriver,
    pub(super) options: TransportOptions,
    pub(super) on_destroy: Arc<DestroyHook>,
}

impl<S: Service> FuserTransport<S> {
    /// Starts the operation that `start` builds from the service.
    fn drive<F: Future<Output = ()> + Send + 'static>(&self, start: impl FnOnce(Arc<S>) -> F) {
        self.driver.drive(start(Arc::clone(&self.service)));
    }

    /// As `drive`, and replies with the operation's error, or passes its value to `send`.
    fn serve<R: Reply, T, F: Outcome<T> + 'static>(
        &self,
        reply: R,
        send: impl FnOnce(R, T) + Send + 'static,
        start: impl FnOnce(Arc<S>) -> F,
    ) {
        self.drive(|service| {
            start(service).map(move |result| match result {
                Ok(value) => send(reply, value),
                Err(errno) => reply.fail(errno),
            })
        });
    }
}

impl<S: Service> Filesystem for FuserTransport<S> {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without it, the tests cover the rule for older kernels, which reads the caller's groups.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        let offered = config.capabilities();
        let wanted = if self.options.acl { WANTED | WANTED_FOR_ACLS } else { WANTED };
        if let Err(missing) = config.add_capabilities(wanted & offered) {
            tracing::debug!(?missing, "the kernel rejected capabilities that it had offered");
        }
        if let Err(nearest) = config.set_max_write(self.options.write_max_bytes) {
            tracing::debug!(nearest, "the kernel rejected max_write");
        }
        if let Err(nearest) = config.set_max_background(self.options.background_max) {
            tracing::debug!(nearest, "the kernel rejected max_background");
        }
        tracing::debug!(abi = ?config.kernel_abi(), missing = ?(wanted - offered), "connected to the kernel");
        Ok(())
    }

    fn destroy(&self) {
        self.on_destroy.hold_reply();
    }

    fn lookup(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = name.as_bytes().to_vec();
        self.serve(reply, send_lookup, |service| async move {
            service.lookup(Requester::none(), parent.into(), &name).await
        });
    }

    fn forget(&self, _request: &Request, ino: INodeNo, count: u64) {
        self.service.forget(ino.into(), count);
    }

    fn getattr(&self, _request: &Request, ino: INodeNo, _handle: Option<FileHandle>, reply: ReplyAttr) {
        self.serve(
            reply,
            send_attributes,
            |service| async move { service.getattr(Requester::none(), ino.into()).await },
        );
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        wanted: fuser::SetAttr,
        _handle: Option<FileHandle>,
        _drop_privileges: bool,
        reply: ReplyAttr,
    ) {
        let process = convert::process(request);
        let change = SetAttr {
            permissions: wanted.mode.map(|mode| mode.bits().into()),
            uid: wanted.uid,
            gid: wanted.gid,
            size_bytes: wanted.size,
            atime: wanted.atime.map(convert::new_time),
            mtime: wanted.mtime.map(convert::new_time),
            // The kernel clears setuid and setgid by a separate SETATTR.
            drop_privileges: false,
            counts_as: None,
        };
        self.serve(reply, send_attributes, |service| async move {
            service.setattr(Requester::none(), ino.into(), &change, process).await
        });
    }

    fn readlink(&self, _request: &Request, ino: INodeNo, reply: ReplyData) {
        self.serve(reply, send_data, |service| async move { service.readlink(ino.into()).await });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        permissions: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        let caller = convert::creator(request, umask);
        let mode = convert::mode(kind, permissions);
        let rdev = linux::device_parts(rdev);
        self.serve(reply, send_entry, |service| async move {
            service.mknod(Requester::none(), parent.into(), &name, mode, rdev, caller).await
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        permissions: Mode,
        umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mode = convert::mode(FileType::Directory, permissions);
        let name = name.as_bytes().to_vec();
        let caller = convert::creator(request, umask);
        self.serve(reply, send_entry, |service| async move {
            service.mkdir(Requester::none(), parent.into(), &name, mode, caller).await
        });
    }

    fn unlink(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.serve(reply, send_empty, |service| async move {
            service.unlink(Requester::none(), parent.into(), &name).await
        });
    }

    fn rmdir(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        self.serve(
            reply,
            send_empty,
            |service| async move { service.rmdir(Requester::none(), parent.into(), &name).await },
        );
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let name = name.as_bytes().to_vec();
        let caller = convert::caller(request);
        let target = target.as_os_str().as_bytes().to_vec();
        self.serve(reply, send_entry, |service| async move {
            service.symlink(Requester::none(), parent.into(), &name, &target, caller).await
        });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let new_name = new_name.as_bytes().to_vec();
        let caller = convert::caller(request);
        self.serve(reply, send_empty, |service| async move {
            let flags = linux::rename_flags(flags.bits())?;
            service
                .rename(Requester::none(), (parent.into(), &name), (new_parent.into(), &new_name), flags, caller)
                .await
        });
    }

    fn link(&self, request: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = name.as_bytes().to_vec();
        let caller = convert::caller(request);
        self.serve(reply, send_entry, |service| async move {
            service.link(Requester::none(), ino.into(), parent.into(), &name, caller).await
        });
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _drop_privileges: bool, reply: ReplyOpen) {
        let flags = linux::open_flags(flags.0.cast_unsigned());
        let caller = convert::caller(request);
        self.serve(reply, send_opened, |service| async move {
            service.open(Requester::none(), ino.into(), flags, caller).await
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        permissions: Mode,
        umask: Mode,
        flags: OpenFlags,
        _drop_privileges: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = convert::mode(FileType::RegularFile, permissions);
        let name = name.as_bytes().to_vec();
        let caller = convert::creator(request, umask);
        let exclusive = linux::is_exclusive(flags.0.cast_unsigned());
        let flags = linux::open_flags(flags.0.cast_unsigned());
        self.serve(reply, send_created, |service| async move {
            service.create(Requester::none(), parent.into(), &name, mode, exclusive, flags, caller).await
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        permissions: Mode,
        umask: Mode,
        flags: OpenFlags,
        _drop_privileges: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = convert::mode(FileType::RegularFile, permissions);
        let caller = convert::creator(request, umask);
        let flags = linux::open_flags(flags.0.cast_unsigned());
        self.serve(reply, send_created, |service| async move {
            service.tmpfile(Requester::none(), parent.into(), mode, flags, caller).await
        });
    }

    fn read(
        &self,
        _request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let reader = if owner.is_some() { Reader::Process } else { Reader::PageCache };
        self.serve(reply, send_data, |service| async move {
            service.read(Requester::none(), ino.into(), offset, size, reader).await
        });
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let data = data.to_vec();
        let process = convert::process(request);
        let from_cache = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let flags = linux::write_flags(flags.0.cast_unsigned(), from_cache, false);
        self.serve(reply, ReplyWrite::written, |service| async move {
            service.write(Requester::none(), ino.into(), offset, data, flags, process).await
        });
    }

    // fuser's default replies to OPENDIR, RELEASE and RELEASEDIR are correct, because there is no handle to free.

    /// No work is deferred to close(2). After ENOSYS the kernel sends no further FLUSH.
    fn flush(&self, _request: &Request, _ino: INodeNo, _handle: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        reply.error(Errno::NOSYS.into());
    }

    fn fsync(&self, _request: &Request, ino: INodeNo, _handle: FileHandle, _data_only: bool, reply: ReplyEmpty) {
        self.serve(reply, send_empty, |service| async move { service.fsync(ino.into()).await });
    }

    fn readdir(&self, _request: &Request, ino: INodeNo, _handle: FileHandle, after: u64, mut reply: ReplyDirectory) {
        self.drive(|service| async move {
            let mut add = |entry: &DirEntry| {
                let name = OsStr::from_bytes(&entry.name);
                !reply.add(INodeNo(entry.ino.get()), entry.cookie, convert::file_type(entry.kind), name)
            };
            match service.readdir(Requester::none(), ino.into(), after, &mut add).await {
                Ok(()) => reply.ok(),
                Err(errno) => reply.error(errno.into()),
            }
        });
    }

    fn readdirplus(
        &self,
        _request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        after: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        self.drive(|service| async move {
            let mut add = |name: &DirEntry, entry: &Entry| {
                let attr = convert::file_attr(&entry.attr, entry.attr.ino.get());
                let generation = Generation(entry.attr.generation);
                !reply.add(name.cookie, OsStr::from_bytes(&name.name), &entry.valid, &attr, generation)
            };
            match service.readdirplus(Requester::none(), ino.into(), after, READDIRPLUS_ENTRIES_MAX, &mut add).await {
                Ok(()) => reply.ok(),
                Err(errno) => reply.error(errno.into()),
            }
        });
    }

    fn fsyncdir(&self, _request: &Request, ino: INodeNo, _handle: FileHandle, _data_only: bool, reply: ReplyEmpty) {
        self.serve(reply, send_empty, |service| async move { service.fsync(ino.into()).await });
    }

    fn syncfs(&self, _request: &Request, _ino: INodeNo, reply: ReplyEmpty) {
        if features::is_withheld(features::MINOR_SYNCFS) {
            return reply.error(Errno::NOSYS.into());
        }
        self.serve(reply, send_empty, |service| async move { service.syncfs().await });
    }

    fn statfs(&self, _request: &Request, ino: INodeNo, reply: ReplyStatfs) {
        self.serve(reply, send_statfs, |service| async move { service.statfs(ino.into()).await });
    }

    fn lseek(
        &self,
        _request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let target = match whence {
            Whence::Data => SeekTarget::Data,
            Whence::Hole => SeekTarget::Hole,
        };
        self.serve(reply, ReplyLseek::offset, |service| async move {
            service.seek(ino.into(), offset.cast_signed(), target).await.map(i64::cast_unsigned)
        });
    }

    fn setxattr(
        &self,
        request: &Request,
        ino: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _clear_setgid: bool,
        reply: ReplyEmpty,
    ) {
        let name = name.as_bytes().to_vec();
        let value = value.to_vec();
        let process = convert::process(request);
        // The kernel reports whether to clear the setgid bit only in the extended request, which `init` declines.
        let how = groups::set_xattr(&name, process.pid, flags.bits().cast_unsigned(), None);
        self.serve(reply, send_empty, |service| async move {
            service.setxattr(Requester::none(), ino.into(), &name, &value, &how?, process).await
        });
    }

    fn getxattr(&self, _request: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let name = name.as_bytes().to_vec();
        self.serve(reply, send_sized(size), |service| async move {
            service.getxattr(Requester::none(), ino.into(), &name).await
        });
    }

    fn listxattr(&self, request: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let caller = convert::caller(request);
        self.serve(reply, send_sized(size), |service| async move { service.listxattr(ino.into(), caller).await });
    }

    fn removexattr(&self, request: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.as_bytes().to_vec();
        let process = convert::process(request);
        self.serve(reply, send_empty, |service| async move {
            service.removexattr(Requester::none(), ino.into(), &name, process).await
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let caller = convert::caller(request);
        self.serve(reply, send_empty, |service| async move {
            let how = linux::allocation(mode.bits().cast_unsigned())?;
            service.fallocate(Requester::none(), ino.into(), offset, length, how, caller, Interruption::never()).await
        });
    }

    fn ioctl(
        &self,
        request: &Request,
        ino: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        data: &[u8],
        out_size: u32,
        reply: ReplyIoctl,
    ) {
        let ioctl = match Ioctl::parse(command, data) {
            Ok(ioctl) => ioctl,
            Err(errno) => return reply.error(errno.into()),
        };
        let caller = ioctl.caller(convert::process(request));
        let send = move |reply: ReplyIoctl, output: IoctlReply| reply.ioctl(0, &output.bytes(out_size as usize));
        self.serve(reply, send, |service| async move {
            service.ioctl(ino.into(), ioctl, caller, Interruption::never()).await
        });
    }

    // After the first ENOSYS the kernel handles POLL itself. It sends no ACCESS or lock request to such a mount, and
    // fuser's defaults refuse those and BMAP.

    fn poll(
        &self,
        _request: &Request,
        _ino: INodeNo,
        _handle: FileHandle,
        _events: PollEvents,
        _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::NOSYS.into());
    }

    fn copy_file_range(
        &self,
        request: &Request,
        source: INodeNo,
        _source_handle: FileHandle,
        source_offset: u64,
        target: INodeNo,
        _target_handle: FileHandle,
        target_offset: u64,
        length: u64,
        flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::INVAL.into());
        }
        let caller = convert::caller(request);
        self.serve(reply, ReplyCopyFileRange::copied, |service| async move {
            let source = (source.into(), source_offset);
            let target = (target.into(), target_offset);
            service.copy_file_range(Requester::none(), source, target, length, caller, Interruption::never()).await
        });
    }
}
