//! Serves one request: decodes it, calls the service, and replies with the result.

use std::sync::Arc;

use fs_core::glock::calls::CallRecord;
use fs_core::glock::interrupt::{Interrupt, interruptible_by};
use fs_core::types::attr::{Caller, DirEntry};
use fs_core::types::fast::boxed;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either};
use support::features::{self, READ_MAX_BYTES};

use super::super::drive::OperationDriver;
use super::super::interruption::{InFlightRequests, Interruption, RequestSummary};
use super::super::ioctl::Ioctl;
use super::super::requester::{self, Intent};
use super::super::service::Service;
use super::super::signals::FatalSignal;
use super::super::{Entry, Errno, LookupResult, Reader, Requester, groups, linux, polled};
use super::abi::UNIQUE_INTERRUPT;
use super::abi::flags::write;
use super::abi::opcode::Opcode;
use super::channel::{Buffer, FuseChannel};
use super::decode::{self, DecodeError, InvalidHeader, Negotiated};
use super::intercept::{ChangeWatch, Interceptor, Receipt, RequestExecutor};
use super::late_writes::LateWrites;
use super::notify::{Pages, Retrievals};
use super::read_token::ReadTokenGuard;
use super::readers::Readers;
use super::reply::{DirentBuffer, FuseReply};
use super::request::{FuseRequest, Readdir, RequestHeader, WriteRequest};
use super::sources::WorkSelector;
use super::writes::{RunningWrite, WritePart, WritePosition, Writes};

/// The state that all threads of a session share.
#[derive(Debug)]
pub(super) struct Shared<S> {
    pub(super) service: Arc<S>,
    pub(super) driver: OperationDriver,
    pub(super) requests: Arc<InFlightRequests>,
    pub(super) retrievals: Arc<Retrievals>,
    /// Present if an invalidation can return before its writeback has arrived.
    pub(super) late: Option<Arc<LateWrites>>,
    /// Present on a shared mount, and if `late` is.
    pub(super) readers: Option<Arc<Readers>>,
    pub(super) writes: Arc<Writes>,
    /// The service chooses the offset of an append.
    pub(super) appends: bool,
    pub(super) interceptor: Option<Arc<dyn Interceptor>>,
    pub(super) channels: Vec<Arc<FuseChannel>>,
    pub(super) negotiated: Negotiated,
    /// The negotiated `max_write`, in bytes. A READDIR reply is cut to this size. A READ that exceeds both this and
    /// `READ_MAX_BYTES` fails, but the kernel never asks for more than it has negotiated.
    pub(super) data_max_bytes: u32,
}

/// Whether the session continues after a request.
#[derive(Debug)]
pub enum SessionFlow {
    Continue,
    /// The session ends. The kernel waits for this reply before it completes the unmount.
    Destroy(Box<FuseReply>),
}

impl<S: Service> RequestExecutor for Shared<S> {
    fn execute_deferred(&self, receipt: Receipt, unique: u64, bytes: &[u8], is_interrupted: bool) -> SessionFlow {
        let Some(channel) = self.channels.first() else { return SessionFlow::Continue };
        let served = self.serve(channel, (&mut Buffer::of(bytes), bytes.len()), Some(receipt), None);
        if served.is_err() {
            channel.send(unique, -Errno::IO.0, &[]).ok();
            if let Some(it) = &self.interceptor {
                it.end(receipt);
            }
        }
        if is_interrupted {
            self.requests.interrupt(unique);
        }
        served.unwrap_or(SessionFlow::Continue)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.driver.drive(task);
    }
}

impl<S: Service> Shared<S> {
    /// Serves the request in `buffer`. Releases the read `token` as soon as the order of requests no longer matters.
    ///
    /// # Errors
    /// [`InvalidHeader`]
    pub(super) fn serve(
        &self,
        channel: &Arc<FuseChannel>,
        (buffer, len): (&mut Buffer, usize),
        receipt: Option<Receipt>,
        token: Option<ReadTokenGuard<'_, WorkSelector>>,
    ) -> Result<SessionFlow, InvalidHeader> {
        let mut header = decode::header(buffer.head(), len)?;
        let mut decoded = if header.opcode == Opcode::WRITE {
            let data_len = buffer.data_len();
            decode::request(&header, buffer.body_of_write(), data_len, self.negotiated)
        } else {
            decode::request(&header, buffer.body(), 0, self.negotiated)
        };
        // Linux 7.2 and 7.3.0 name the thread that has started a writeback, which need not have stored to the page.
        if matches!(&decoded, Ok(FuseRequest::Write(it)) if it.write_flags & write::CACHE != 0) {
            header.pid = 0;
        }
        let running = match &decoded {
            Ok(FuseRequest::Write(write)) => Some(self.begin_write(&header, write, buffer, token.is_some())),
            Ok(FuseRequest::Setattr(_)) => {
                self.writes.end_call(header.node);
                None
            }
            _ => None,
        };
        drop(token);
        let interceptor = self.interceptor.as_ref().zip(receipt);
        if header.opcode.has_no_reply() || header.opcode == Opcode::INTERRUPT {
            self.handle_without_reply(&header, decoded);
            if let Some((interceptor, receipt)) = interceptor {
                interceptor.end(receipt);
            }
            return Ok(SessionFlow::Continue);
        }
        if let Ok(request) = &decoded {
            header.caller = self.caller(&header, request);
        }
        let tracked =
            interceptor.map(|(it, receipt)| Arc::clone(it).begin(receipt, &mut header, decoded.as_mut().ok()));
        let summary = RequestSummary { call: header.opcode.name(), node: header.node, pid: header.pid };
        let reply = FuseReply::new(channel, &self.requests, header.unique, summary).tracking(tracked);
        match (decoded, running) {
            (Ok(FuseRequest::Destroy), _) => return Ok(SessionFlow::Destroy(Box::new(reply))),
            (Ok(FuseRequest::Write(write)), Some(running)) => {
                self.write(&header, write, buffer.take_data(), running, reply)
            }
            (Ok(request), _) => self.start_request(header, request, reply),
            (Err(refused), _) => {
                tracing::debug!(opcode = header.opcode.name(), ?refused, "FUSE request rejected");
                reply.error(match refused {
                    DecodeError::Malformed => Errno::INVAL,
                    DecodeError::Unknown => Errno::NOSYS,
                });
            }
        }
        Ok(SessionFlow::Continue)
    }

    /// The credentials of a request. Where the kernel omits them, they are read from /proc only for the requests that
    /// depend on them: that takes as long as a whole request.
    fn caller(&self, header: &RequestHeader, request: &FuseRequest) -> Caller {
        let caller = header.caller;
        if caller.uid != requester::UNKNOWN_ID {
            return caller;
        }
        let is_needed = match request {
            // The kernel sets this flag unless the writer has CAP_FSETID.
            FuseRequest::Write(write) if write.write_flags & (write::KILL_SUIDGID | write::CACHE) != 0 => false,
            FuseRequest::Write(_) if !self.service.enforces_quotas() => return Caller { uid: 0, gid: 0, ..caller },
            FuseRequest::Setattr(setattr) => setattr.change.size_bytes.is_some() || self.service.enforces_quotas(),
            FuseRequest::Link { .. } | FuseRequest::Rename { .. } => self.service.enforces_quotas(),
            FuseRequest::Write(_)
            | FuseRequest::Setxattr { .. }
            | FuseRequest::Removexattr { .. }
            | FuseRequest::Listxattr { .. }
            | FuseRequest::Ioctl { .. }
            | FuseRequest::Fallocate { .. }
            | FuseRequest::CopyFileRange(_) => true,
            _ => false,
        };
        if is_needed { requester::identify(caller, header.pid) } else { caller }
    }

    /// Handles a message that gets no regular reply: FORGET, INTERRUPT or NOTIFY_REPLY.
    fn handle_without_reply(&self, header: &RequestHeader, decoded: Result<FuseRequest, DecodeError>) {
        match decoded {
            Ok(FuseRequest::Forget(forgotten)) => {
                for (node, count) in forgotten {
                    let own = self.interceptor.as_ref().map_or(Some((node, count)), |it| it.forget(node, count));
                    if let Some((node, count)) = own {
                        self.service.forget(node, count);
                    }
                }
            }
            Ok(FuseRequest::Interrupt { of }) => self.interrupt(of),
            Ok(FuseRequest::NotifyReply { offset_bytes, data }) => {
                self.retrievals.arrived(header.unique, Pages { offset_bytes, data });
            }
            other => tracing::debug!(opcode = header.opcode.name(), ?other, "FUSE message ignored"),
        }
    }

    /// Handles an INTERRUPT. It can arrive before another thread has registered its request. A reply of EAGAIN, on the
    /// channel that has the request, then makes the kernel send it again. That channel is unknown, so the reply goes to
    /// all. The kernel ignores it on the others, and if the request is complete.
    fn interrupt(&self, of: u64) {
        let is_deferred = self.interceptor.as_ref().is_some_and(|it| it.interrupt(of));
        if !self.requests.interrupt(of) && !is_deferred {
            for channel in &self.channels {
                channel.send(of | UNIQUE_INTERRUPT, -Errno::AGAIN.0, &[]).ok();
            }
        }
    }

    /// `is_new`: the request comes from the kernel, and was not deferred.
    fn begin_write(
        &self,
        header: &RequestHeader,
        request: &WriteRequest,
        buffer: &Buffer,
        is_new: bool,
    ) -> RunningWrite {
        let flags = linux::write_flags(request.flags, request.write_flags & write::CACHE != 0, false);
        let is_append = self.appends && !flags.from_cache && flags.append;
        if let Some(interceptor) = self.interceptor.as_ref().filter(|_| is_append && is_new) {
            // Earlier parts may have been deferred.
            interceptor.await_replay();
        }
        self.writes.begin(WritePart {
            start: WritePosition { node: header.node, pid: header.pid, offset_bytes: request.offset_bytes },
            unique: header.unique,
            len_bytes: buffer.data_len(),
            memory_bytes: buffer.data_capacity(),
            is_direct: flags.direct,
            is_append,
        })
    }

    fn write(
        &self,
        header: &RequestHeader,
        request: WriteRequest,
        data: Vec<u8>,
        mut running: RunningWrite,
        reply: FuseReply,
    ) {
        let service = Arc::clone(&self.service);
        let node = header.node;
        let process = header.process();
        let set = |flag| request.write_flags & flag != 0;
        let flags = linux::write_flags(request.flags, set(write::CACHE), set(write::KILL_SUIDGID));
        let range = request.offset_bytes..request.offset_bytes.saturating_add(data.len() as u64);
        let late = self.late.as_ref().filter(|_| flags.from_cache).map(|late| late.begin(node, range));
        let intent = Intent {
            is_write_through: !set(write::CACHE | write::LOCKOWNER),
            is_direct: Intent::of_open(request.flags).is_direct,
            is_data_sync: linux::is_data_sync(request.flags),
            ..Intent::default()
        };
        let requester = requester_of(header, intent);
        let data = running.hold(data);
        let watch = self.service.may_wait().then(|| reply.watch_change()).flatten();
        let operation = boxed(move || async move {
            let Some(reply) = reply.admitted(&requester).await else { return };
            let written = match running.admit(data).await {
                Ok(data) => service.write(&requester, node, request.offset_bytes, data, flags, process).await,
                Err(errno) => Err(errno),
            };
            running.end(written);
            reply.result(written, FuseReply::written);
            drop(late);
        });
        self.drive(header, intent, watch, operation);
    }

    fn start_request(&self, header: RequestHeader, request: FuseRequest, reply: FuseReply) {
        let service = Arc::clone(&self.service);
        let interruption = Interruption::of(&self.requests, header.unique, header.pid);
        let data_max_bytes = self.data_max_bytes;
        let intent = match request {
            FuseRequest::Open { flags, .. }
            | FuseRequest::Create { flags, .. }
            | FuseRequest::Read { flags, .. }
            | FuseRequest::Tmpfile { flags, .. } => Intent::of_open(flags),
            FuseRequest::Readdir(ref readdir) | FuseRequest::Readdirplus(ref readdir) => Intent::of_open(readdir.flags),
            FuseRequest::Getattr { handle } => Intent { is_for_size: handle.is_some(), ..Intent::default() },
            _ => Intent::default(),
        };
        let requester = requester_of(&header, intent);
        let watch = self.service.may_wait().then(|| reply.watch_change()).flatten();
        let operation = boxed(move || async move {
            let Some(reply) = reply.admitted(&requester).await else { return };
            call_service(&*service, &requester, &header, request, interruption, data_max_bytes, reply).await;
        });
        self.drive(&header, intent, watch, operation);
    }

    /// Starts an operation. If the service may wait for long, a fatal signal to the process interrupts those waits.
    fn drive(
        &self,
        header: &RequestHeader,
        intent: Intent,
        watch: Option<Box<dyn ChangeWatch>>,
        operation: BoxFuture<'static, ()>,
    ) {
        let operation = if self.service.may_wait() {
            let fatal_signal = FatalSignal(Interruption::of(&self.requests, header.unique, header.pid));
            Either::Left(interruptible_by(RequestInterrupt { fatal_signal, watch }, operation))
        } else {
            Either::Right(operation)
        };
        let running = self.service.begin_request(header.pid);
        let operation = operation.map(move |()| drop(running));
        self.driver.start(polled::scope(header.pid, intent.is_write_through, operation));
    }
}

/// The operation owns the result, and so drops it after the reply.
fn requester_of(header: &RequestHeader, intent: Intent) -> Requester {
    Requester::new(header.pid, Intent { sequence: header.unique, ..intent })
}

/// The `Interrupt` of a request. It also reports to the interceptor when the request begins to change the volume.
struct RequestInterrupt {
    fatal_signal: FatalSignal,
    watch: Option<Box<dyn ChangeWatch>>,
}

impl Interrupt for RequestInterrupt {
    fn came(&self) -> BoxFuture<'_, ()> {
        self.fatal_signal.came()
    }

    fn on_change(&self) {
        if let Some(watch) = &self.watch {
            watch.on_change();
        }
    }

    fn call_record(&self) -> Option<&dyn CallRecord> {
        Some(self.watch.as_deref()?)
    }
}

async fn call_service<S: Service>(
    service: &S,
    requester: &Requester,
    header: &RequestHeader,
    request: FuseRequest,
    interruption: Interruption,
    data_max_bytes: u32,
    reply: FuseReply,
) {
    let &RequestHeader { node, caller, .. } = header;
    let is_parallel = || requester.intent.is_direct && service.has_parallel_writes();
    let send_entry = |reply: FuseReply, entry: Entry| reply.entry(&entry);
    let dirents = |request: &Readdir| DirentBuffer::new(request.len_bytes.min(data_max_bytes) as usize);
    match request {
        FuseRequest::Lookup { name } => {
            reply.result(service.lookup(requester, node, &name).await, |reply, found| match found {
                LookupResult::Entry(entry) => reply.entry(&entry),
                LookupResult::Nothing { valid } => reply.no_entry(valid),
            })
        }
        FuseRequest::Getattr { .. } => {
            reply.result(service.getattr(requester, node).await, |reply, found| reply.attributes(&found))
        }
        FuseRequest::Setattr(request) => {
            let changed = service.setattr(requester, node, &request.change, header.process()).await;
            reply.result(changed, |reply, found| reply.attributes(&found));
        }
        FuseRequest::Readlink => reply.result(service.readlink(node).await, |reply, target| reply.bytes(&target)),
        FuseRequest::Symlink { name, target } => {
            reply.result(service.symlink(requester, node, &name, &target, caller).await, send_entry)
        }
        FuseRequest::Mknod { name, mode, rdev, umask } => {
            let rdev = linux::device_parts(rdev);
            reply.result(service.mknod(requester, node, &name, mode, rdev, header.creator(umask)).await, send_entry);
        }
        FuseRequest::Mkdir { name, mode, umask } => {
            reply.result(service.mkdir(requester, node, &name, mode, header.creator(umask)).await, send_entry)
        }
        FuseRequest::Link { source, name } => {
            reply.result(service.link(requester, source, node, &name, caller).await, send_entry)
        }
        FuseRequest::Create { name, mode, umask, flags } => {
            let exclusive = linux::is_exclusive(flags);
            let flags = linux::open_flags(flags);
            let created = service.create(requester, node, &name, mode, exclusive, flags, header.creator(umask)).await;
            reply.result(created, |reply, (entry, opened)| reply.created(&entry, opened, is_parallel()));
        }
        FuseRequest::Tmpfile { mode, umask, flags, .. } => {
            let created = service.tmpfile(requester, node, mode, linux::open_flags(flags), header.creator(umask)).await;
            reply.result(created, |reply, (entry, opened)| reply.created(&entry, opened, is_parallel()));
        }
        FuseRequest::Unlink { name } => reply.empty(service.unlink(requester, node, &name).await),
        FuseRequest::Rmdir { name } => reply.empty(service.rmdir(requester, node, &name).await),
        FuseRequest::Rename { name, new_parent, new_name, flags } => match linux::rename_flags(flags) {
            Ok(flags) => {
                reply.empty(service.rename(requester, (node, &name), (new_parent, &new_name), flags, caller).await)
            }
            Err(errno) => reply.error(errno),
        },
        FuseRequest::Open { flags, .. } => {
            let flags = linux::open_flags(flags);
            // FLUSH releases file locks and reports lost writes.
            let needs_flush = flags.write || service.has_locks() || !reply.is_tracked();
            reply.result(service.open(requester, node, flags, caller).await, |reply, opened| {
                reply.opened(opened, is_parallel(), needs_flush)
            });
        }
        FuseRequest::Opendir { .. } => reply.opened_directory(service.opendir(node).await),
        // The service adds entries to the reply until it is full.
        FuseRequest::Readdir(request) => {
            let mut dirents = dirents(&request);
            let listed = service.readdir(requester, node, request.after, &mut |entry| dirents.add(entry)).await;
            reply.result(listed, |reply, ()| reply.bytes(dirents.bytes()));
        }
        FuseRequest::Readdirplus(request) => {
            let mut dirents = dirents(&request);
            let count_max = dirents.count_max();
            let mut add = |name: &DirEntry, entry: &_| {
                dirents.has_space_for(name) && dirents.add_with_attributes(name, &reply.bind(entry))
            };
            let listed = service.readdirplus(requester, node, request.after, count_max, &mut add).await;
            reply.result(listed, |reply, ()| reply.bytes(dirents.bytes()));
        }
        FuseRequest::Read { len_bytes, .. } if len_bytes > data_max_bytes.max(READ_MAX_BYTES) => {
            reply.error(Errno::INVAL)
        }
        FuseRequest::Read { offset_bytes, len_bytes, owner, .. } => {
            // Only a direct read names a lock owner; a read for the page cache has none.
            let reader = if owner.is_some() { Reader::Process } else { Reader::PageCache };
            match service.read(requester, node, offset_bytes, len_bytes, reader).await {
                Ok(data) => reply.data(&data).await,
                Err(errno) => reply.error(errno),
            }
        }
        FuseRequest::Statfs => reply.result(service.statfs(node).await, |reply, statfs| reply.statfs(&statfs)),
        FuseRequest::Release { handle } => {
            service.released(node, handle).await;
            reply.ok();
        }
        FuseRequest::Flush { owner, .. } if service.has_locks() => {
            service.closed(node, owner).await;
            reply.ok();
        }
        FuseRequest::Fsync { data_only: true, .. } => reply.empty(service.fdatasync(node).await),
        FuseRequest::Fsync { .. } => reply.empty(service.fsync(node).await),
        // The kernel then sends it no more.
        FuseRequest::Syncfs if features::is_withheld(features::MINOR_SYNCFS) => reply.error(Errno::NOSYS),
        FuseRequest::Syncfs => reply.empty(service.syncfs().await),
        FuseRequest::Lseek { offset_bytes, whence, .. } => match linux::seek_target(whence) {
            Ok(target) => reply.result(service.seek(node, offset_bytes, target).await, FuseReply::offset),
            Err(errno) => reply.error(errno),
        },
        FuseRequest::Bmap { block, block_size_bytes } => {
            let size = u64::from(block_size_bytes).max(1);
            let device_offset = service.bmap(requester, node, block.saturating_mul(size)).await;
            reply.result(device_offset, |reply, device_offset| {
                reply.block(device_offset.map_or(0, |device_offset| device_offset / size))
            });
        }
        FuseRequest::Setxattr { name, value, flags, kill_sgid } => {
            match groups::set_xattr(&name, header.pid, flags, kill_sgid) {
                Ok(how) => reply.empty(service.setxattr(requester, node, &name, &value, &how, header.process()).await),
                Err(errno) => reply.error(errno),
            }
        }
        FuseRequest::Getxattr { name, size_bytes } => {
            let value = service.getxattr(requester, node, &name).await;
            reply.result(value, |reply, value| reply.xattr(&value, size_bytes));
        }
        FuseRequest::Listxattr { size_bytes } => {
            let names = service.listxattr(node, caller).await;
            reply.result(names, |reply, names| reply.xattr(&names, size_bytes));
        }
        FuseRequest::Removexattr { name } => {
            reply.empty(service.removexattr(requester, node, &name, header.process()).await)
        }
        FuseRequest::Getlk { lock, .. } => {
            reply.result(service.getlk(node, lock).await, |reply, found| reply.lock(found, lock));
        }
        FuseRequest::Setlk { handle, lock, wait } => {
            reply.empty(service.setlk(requester, node, handle, lock, wait.then_some(interruption)).await);
        }
        FuseRequest::Ioctl { command, data, out_size_bytes, .. } => match Ioctl::parse(command, &data) {
            Ok(request) => {
                let ioctl_caller = request.caller(header.process());
                let result = service.ioctl(node, request, ioctl_caller, interruption).await;
                let len_max = usize::try_from(out_size_bytes).unwrap_or(usize::MAX);
                reply.result(result, |reply, output| reply.ioctl(&output.bytes(len_max)));
            }
            Err(errno) => reply.error(errno),
        },
        FuseRequest::Fallocate { offset_bytes, len_bytes, mode, .. } => match linux::allocation(mode) {
            Ok(how) => reply
                .empty(service.fallocate(requester, node, offset_bytes, len_bytes, how, caller, interruption).await),
            Err(errno) => reply.error(errno),
        },
        FuseRequest::CopyFileRange(copy) if copy.flags != 0 => reply.error(Errno::INVAL),
        FuseRequest::CopyFileRange(copy) => {
            let source = (node, copy.source_offset_bytes);
            let target = (copy.target, copy.target_offset_bytes);
            // The reply to the older opcode has a 32-bit count.
            let is_wide = header.opcode == Opcode::COPY_FILE_RANGE_64;
            let len_bytes = if is_wide { copy.len_bytes } else { copy.len_bytes.min(u32::MAX.into()) };
            match service.copy_file_range(requester, source, target, len_bytes, caller, interruption).await {
                Ok(copied) if is_wide => reply.copied(copied),
                Ok(copied) => reply.written(u32::try_from(copied).unwrap_or(u32::MAX)),
                Err(errno) => reply.error(errno),
            }
        }
        // After the first ENOSYS, the kernel handles these itself or reports them as unsupported. STATX could add only
        // a birth time to GETATTR, and the format has none. Without file locks, FLUSH has no work.
        FuseRequest::Flush { .. } | FuseRequest::Access | FuseRequest::Poll | FuseRequest::Statx => {
            reply.error(Errno::NOSYS)
        }
        // The callers of this function have handled these.
        FuseRequest::Forget(_)
        | FuseRequest::Write(_)
        | FuseRequest::Interrupt { .. }
        | FuseRequest::Destroy
        | FuseRequest::NotifyReply { .. } => reply.error(Errno::NOSYS),
    }
}
