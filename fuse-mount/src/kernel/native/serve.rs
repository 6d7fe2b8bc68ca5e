//! Serves one request: decodes it, calls the service, and replies with the result.

use std::sync::Arc;

use fs_core::attr::{Caller, Capabilities, SetXattr, Setgid};
use fs_core::interrupt::{Interrupt, interruptible_by};
use fs_core::types::fast::boxed;
use futures_util::future::{BoxFuture, Either};

use super::super::drive::Driver;
use super::super::interruption::{Interruption, UnderWay, Wish};
use super::super::ioctl::{Asker, Ioctl};
use super::super::patience::Waiting;
use super::super::requester::Intent;
use super::super::service::Service;
use super::super::{Entry, Errno, Found, READ_MAX_BYTES, Reader, capabilities, groups, linux, requester};
use super::abi::UNIQUE_INTERRUPT;
use super::abi::flags::write;
use super::abi::opcode::Opcode;
use super::answer::{Listing, Reply};
use super::channel::{Buffer, Channel};
use super::decode::{self, Forms, Refused, Unusable};
use super::intercept::{Executor, Interceptor, OnChange, Receipt};
use super::late_writes::LateWrites;
use super::notify::{Pages, Retrievals};
use super::readers::Readers;
use super::request::{CopyFileRange, Header, Readdir, Request, Write};
use super::sources::Sources;
use super::turns::Turn;
use super::writes::{Part, Position, Running, Writes};

/// The state that all threads of a session share.
#[derive(Debug)]
pub(super) struct Shared<S> {
    pub(super) service: Arc<S>,
    pub(super) driver: Driver,
    pub(super) requests: Arc<UnderWay>,
    pub(super) retrievals: Arc<Retrievals>,
    /// Present on a shared mount if an invalidation can return before its writeback has arrived.
    pub(super) late: Option<Arc<LateWrites>>,
    /// Present on a shared mount.
    pub(super) readers: Option<Arc<Readers>>,
    pub(super) writes: Arc<Writes>,
    /// The service chooses the offset of an append.
    pub(super) appends: bool,
    pub(super) interceptor: Option<Arc<dyn Interceptor>>,
    pub(super) channels: Vec<Arc<Channel>>,
    pub(super) forms: Forms,
    /// The negotiated limit on the data of a reply, in bytes. It bounds READDIR and, with `READ_MAX_BYTES`, READ.
    pub(super) data_max_bytes: u32,
}

/// Whether the session continues after a request.
#[derive(Debug)]
pub(crate) enum Next {
    Continue,
    /// The session ends. The kernel waits for this reply before it completes the unmount.
    Destroy(Box<Reply>),
}

impl<S: Service> Executor for Shared<S> {
    fn repeat(&self, receipt: Receipt, unique: u64, bytes: &[u8], is_interrupted: bool) -> Next {
        let Some(channel) = self.channels.first() else { return Next::Continue };
        let served = self.serve(channel, (&mut Buffer::of(bytes), bytes.len()), Some(receipt), None);
        if served.is_err() {
            channel.send(unique, -Errno::IO.0, &[]).ok();
            self.interceptor.iter().for_each(|it| it.end(receipt));
        }
        if is_interrupted {
            self.requests.interrupt(unique);
        }
        served.unwrap_or(Next::Continue)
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
        channel: &Arc<Channel>,
        (buffer, len): (&mut Buffer, usize),
        receipt: Option<Receipt>,
        turn: Option<Turn<'_, Sources>>,
    ) -> Result<Next, Unusable> {
        let mut header = decode::header(buffer.head(), len)?;
        let mut decoded = if header.opcode == Opcode::WRITE {
            let data_len = buffer.data_len();
            decode::request(&header, buffer.body_of_write(), data_len, self.forms)
        } else {
            decode::request(&header, buffer.body(), 0, self.forms)
        };
        let running = match &decoded {
            Ok(Request::Write(write)) => Some(self.begin_write(&header, write, buffer, turn.is_some())),
            Ok(Request::Setattr(_)) => {
                self.writes.end_call(header.node);
                None
            }
            _ => None,
        };
        drop(turn);
        let interceptor = self.interceptor.as_ref().zip(receipt);
        if header.opcode.is_unanswered() || header.opcode == Opcode::INTERRUPT {
            self.note(&header, decoded);
            interceptor.into_iter().for_each(|(interceptor, receipt)| interceptor.end(receipt));
            return Ok(Next::Continue);
        }
        if let Ok(request) = &decoded {
            header.caller = self.caller(&header, request);
        }
        let tracked =
            interceptor.map(|(it, receipt)| Arc::clone(it).begin(receipt, &mut header, decoded.as_mut().ok()));
        let wish = Wish { call: header.opcode.name(), node: header.node, pid: header.pid };
        let reply = Reply::new(channel, &self.requests, header.unique, wish).tracking(tracked);
        match (decoded, running) {
            (Ok(Request::Destroy), _) => return Ok(Next::Destroy(Box::new(reply))),
            (Ok(Request::Write(write)), Some(running)) => {
                self.write(&header, write, buffer.take_data(), running, reply)
            }
            (Ok(request), _) => self.answer(header, request, reply),
            (Err(refused), _) => {
                tracing::debug!(opcode = header.opcode.name(), ?refused, "FUSE request rejected");
                reply.error(match refused {
                    Refused::Malformed => Errno::INVAL,
                    Refused::Unknown => Errno::NOSYS,
                });
            }
        }
        Ok(Next::Continue)
    }

    /// The credentials of a request. Where the kernel omits them, they are read from /proc only for the requests that
    /// depend on them: that takes as long as a whole request.
    fn caller(&self, header: &Header, request: &Request) -> Caller {
        let caller = header.caller;
        if caller.uid != requester::UNKNOWN_ID {
            return caller;
        }
        let is_needed = match request {
            // The kernel sets this flag unless the writer has CAP_FSETID.
            Request::Write(write) if write.write_flags & (write::KILL_SUIDGID | write::CACHE) != 0 => false,
            Request::Write(_) if !self.service.enforces_quotas() => return Caller { uid: 0, gid: 0, ..caller },
            Request::Setattr(setattr) => setattr.change.size_bytes.is_some() || self.service.enforces_quotas(),
            Request::Link { .. } | Request::Rename { .. } => self.service.enforces_quotas(),
            Request::Write(_)
            | Request::Setxattr { .. }
            | Request::Removexattr { .. }
            | Request::Listxattr { .. }
            | Request::Ioctl { .. }
            | Request::Fallocate { .. }
            | Request::CopyFileRange(_) => true,
            _ => false,
        };
        if is_needed { requester::identify(caller, header.pid) } else { caller }
    }

    /// Handles a message that gets no regular reply: FORGET, INTERRUPT or NOTIFY_REPLY.
    fn note(&self, header: &Header, decoded: Result<Request, Refused>) {
        match decoded {
            Ok(Request::Forget(forgotten)) => {
                for (node, count) in forgotten {
                    let own = self.interceptor.as_ref().map_or(Some((node, count)), |it| it.forget(node, count));
                    own.into_iter().for_each(|(node, count)| self.service.forget(node, count));
                }
            }
            Ok(Request::Interrupt { of }) => self.interrupt(of),
            Ok(Request::NotifyReply { offset_bytes, data }) => {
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
    fn begin_write(&self, header: &Header, request: &Write, buffer: &Buffer, is_new: bool) -> Running {
        let flags = linux::write_flags(request.flags, request.write_flags & write::CACHE != 0, false);
        let is_append = self.appends && !flags.from_cache && flags.append;
        if let Some(interceptor) = self.interceptor.as_ref().filter(|_| is_append && is_new) {
            // Earlier parts may have been deferred.
            interceptor.await_replay();
        }
        self.writes.begin(Part {
            start: Position { node: header.node, pid: header.pid, offset_bytes: request.offset_bytes },
            unique: header.unique,
            len_bytes: buffer.data_len(),
            memory_bytes: buffer.data_capacity(),
            is_direct: flags.direct,
            is_append,
        })
    }

    fn write(&self, header: &Header, request: Write, data: Vec<u8>, mut running: Running, reply: Reply) {
        let (service, node, process) = (Arc::clone(&self.service), header.node, header.process());
        let set = |flag| request.write_flags & flag != 0;
        let flags = linux::write_flags(request.flags, set(write::CACHE), set(write::KILL_SUIDGID));
        let range = request.offset_bytes..request.offset_bytes.saturating_add(data.len() as u64);
        let late = self.late.as_ref().filter(|_| flags.from_cache).map(|late| late.begin(node, range));
        let intent = Intent {
            is_write_through: !set(write::CACHE | write::LOCKOWNER),
            is_data_sync: linux::is_data_sync(request.flags),
            ..Intent::default()
        };
        let data = running.hold(data);
        let on_change = self.service.may_wait().then(|| reply.watch_change()).flatten();
        let operation = boxed(move || async move {
            let Some(reply) = reply.admitted().await else { return };
            let written = match running.admit(data).await {
                Ok(data) => service.write(node, request.offset_bytes, data, flags, process).await,
                Err(errno) => Err(errno),
            };
            running.end(written);
            reply.result(written, Reply::written);
            drop(late);
        });
        self.drive(header, intent, on_change, operation);
    }

    fn answer(&self, header: Header, request: Request, reply: Reply) {
        let service = Arc::clone(&self.service);
        let interruption = Interruption::of(&self.requests, header.unique, header.pid);
        let data_max_bytes = self.data_max_bytes;
        let intent = match request {
            Request::Open { flags, .. }
            | Request::Create { flags, .. }
            | Request::Read { flags, .. }
            | Request::Tmpfile { flags, .. } => Intent::of_open(flags),
            Request::Getattr { handle } => Intent { is_for_size: handle.is_some(), ..Intent::default() },
            _ => Intent::default(),
        };
        let on_change = self.service.may_wait().then(|| reply.watch_change()).flatten();
        let operation = boxed(move || async move {
            let Some(reply) = reply.admitted().await else { return };
            match request {
                Request::Readdir(_) | Request::Readdirplus(_) => {
                    list(&*service, &header, &request, data_max_bytes, reply).await
                }
                Request::Read { len_bytes, .. } if len_bytes > data_max_bytes.max(READ_MAX_BYTES) => {
                    reply.error(Errno::INVAL)
                }
                request => answer(&*service, &header, request, interruption, reply).await,
            }
        });
        self.drive(&header, intent, on_change, operation);
    }

    /// Starts an operation. If the service may wait for long, a fatal signal to the process interrupts those waits.
    fn drive(&self, header: &Header, intent: Intent, on_change: Option<OnChange>, operation: BoxFuture<'static, ()>) {
        let operation = if self.service.may_wait() {
            let waiting = Waiting(Interruption::of(&self.requests, header.unique, header.pid));
            Either::Left(interruptible_by(Progress { waiting, on_change }, operation))
        } else {
            Either::Right(operation)
        };
        self.driver.start(requester::scope(header.pid, Intent { sequence: header.unique, ..intent }, operation));
    }
}

/// The `Interrupt` of a request. It also reports to the interceptor when the request begins to change the volume.
struct Progress {
    waiting: Waiting,
    on_change: Option<OnChange>,
}

impl Interrupt for Progress {
    fn came(&self) -> BoxFuture<'_, ()> {
        self.waiting.came()
    }

    fn on_change(&self) {
        self.on_change.iter().for_each(|report| report());
    }
}

/// Serves READDIR and READDIRPLUS. The service adds entries to the reply until it is full.
async fn list<S: Service>(service: &S, header: &Header, request: &Request, len_max: u32, reply: Reply) {
    let listing = |request: &Readdir| Listing::new(usize::try_from(request.len_bytes.min(len_max)).unwrap_or(0));
    match request {
        Request::Readdir(request) => {
            let mut listing = listing(request);
            let listed = service.readdir(header.node, request.after, &mut |entry| listing.add(entry)).await;
            reply.result(listed, |reply, ()| reply.bytes(listing.bytes()));
        }
        Request::Readdirplus(request) => {
            let mut listing = listing(request);
            let count_max = listing.count_max();
            let mut add = |name: &fs_core::attr::DirEntry, entry: &_| {
                listing.has_room_for(name) && listing.add_with_attributes(name, &reply.bind(entry, Some(&name.name)))
            };
            let listed = service.readdirplus(header.node, request.after, count_max, &mut add).await;
            reply.result(listed, |reply, ()| reply.bytes(listing.bytes()));
        }
        _ => reply.error(Errno::NOSYS),
    }
}

async fn answer<S: Service>(service: &S, header: &Header, request: Request, interruption: Interruption, reply: Reply) {
    let &Header { node, caller, .. } = header;
    match request {
        Request::Lookup { name } => reply.result(service.lookup(node, &name).await, |reply, found| match found {
            Found::Entry(entry) => reply.entry(&entry),
            Found::Nothing { valid } => reply.no_entry(valid),
        }),
        Request::Getattr { .. } => reply.result(service.getattr(node).await, |reply, found| reply.attributes(&found)),
        Request::Setattr(request) => {
            let changed = service.setattr(node, &request.change, header.process()).await;
            reply.result(changed, |reply, found| reply.attributes(&found));
        }
        Request::Readlink => reply.result(service.readlink(node).await, |reply, target| reply.bytes(&target)),
        Request::Symlink { .. } | Request::Mknod { .. } | Request::Mkdir { .. } | Request::Link { .. } => {
            reply.result(make(service, header, request).await, |reply, entry| reply.entry(&entry));
        }
        Request::Create { name, mode, umask, flags, .. } => {
            let (exclusive, flags) = (linux::is_exclusive(flags), linux::open_flags(flags));
            let created = service.create(node, &name, mode, exclusive, flags, header.maker(umask)).await;
            reply.result(created, |reply, (entry, opened)| reply.created(&entry, opened));
        }
        Request::Tmpfile { mode, umask, flags, .. } => {
            let created = service.tmpfile(node, mode, linux::open_flags(flags), header.maker(umask)).await;
            reply.result(created, |reply, (entry, opened)| reply.created(&entry, opened));
        }
        Request::Unlink { name } => reply.empty(service.unlink(node, &name).await),
        Request::Rmdir { name } => reply.empty(service.rmdir(node, &name).await),
        Request::Rename { name, new_parent, new_name, flags } => {
            match linux::rename_mode(flags & !linux::RENAME_WHITEOUT) {
                Ok(mode) if flags & linux::RENAME_WHITEOUT != 0 => {
                    reply.empty(
                        service.rename_with_whiteout((node, &name), (new_parent, &new_name), mode, caller).await,
                    );
                }
                Ok(mode) => reply.empty(service.rename((node, &name), (new_parent, &new_name), mode, caller).await),
                Err(errno) => reply.error(errno),
            }
        }
        Request::Open { flags, .. } => {
            let flags = linux::open_flags(flags);
            // FLUSH releases file locks and reports lost writes.
            let needs_flush = flags.write || service.has_locks() || !reply.is_tracked();
            reply.result(service.open(node, flags, caller).await, |reply, opened| reply.opened(opened, needs_flush));
        }
        Request::Opendir { .. } => reply.opened_directory(service.opendir(node).await),
        Request::Read { offset_bytes, len_bytes, owner, .. } => {
            // Only a direct read names a lock owner; a read for the page cache has none.
            let reader = if owner.is_some() { Reader::Process } else { Reader::PageCache };
            match service.read(node, offset_bytes, len_bytes, reader).await {
                Ok(data) => reply.data(&data).await,
                Err(errno) => reply.error(errno),
            }
        }
        Request::Statfs => reply.result(service.statfs_of(node).await, |reply, statfs| reply.statfs(&statfs)),
        Request::Release { handle, flock_unlock, .. } => {
            service.released(node, handle, flock_unlock).await;
            reply.ok();
        }
        Request::Flush { owner, .. } if service.has_locks() => {
            service.closed(node, owner).await;
            reply.ok();
        }
        Request::Fsync { data_only: true, .. } => reply.empty(service.fdatasync(node).await),
        Request::Fsync { .. } => reply.empty(service.fsync(node).await),
        Request::Syncfs => reply.empty(service.syncfs().await),
        Request::Lseek { offset_bytes, whence, .. } => match linux::seek_target(whence) {
            Ok(target) => reply.result(service.seek(node, offset_bytes, target).await, Reply::offset),
            Err(errno) => reply.error(errno),
        },
        Request::Bmap { block, block_size_bytes } => {
            let size = u64::from(block_size_bytes).max(1);
            let place = service.bmap(node, block.saturating_mul(size)).await;
            reply.result(place, |reply, place| reply.block(place.map_or(0, |place| place / size)));
        }
        Request::Setxattr { name, value, flags, kill_sgid } => match set_xattr(header, &name, flags, kill_sgid) {
            Ok(how) => reply.empty(service.setxattr(node, &name, &value, &how, header.process()).await),
            Err(errno) => reply.error(errno),
        },
        Request::Getxattr { name, size_bytes } => {
            let value = service.getxattr(node, &name).await;
            reply.result(value, |reply, value| reply.xattr(&value, size_bytes));
        }
        Request::Listxattr { size_bytes } => {
            let names = service.listxattr(node, caller).await;
            reply.result(names, |reply, names| reply.xattr(&names, size_bytes));
        }
        Request::Removexattr { name } => reply.empty(service.removexattr(node, &name, header.process()).await),
        Request::Getlk { lock, .. } => {
            reply.result(service.getlk(node, lock).await, |reply, found| reply.lock(found, lock));
        }
        Request::Setlk { handle, lock, wait } => {
            reply.empty(service.setlk(node, handle, lock, wait.then_some(interruption)).await);
        }
        Request::Ioctl { command, data, out_size_bytes, .. } => match Ioctl::parse(command, &data) {
            Ok(request) => {
                let asker = asker(header, &request);
                let answered = service.ioctl(node, request, asker, interruption).await;
                let len_max = usize::try_from(out_size_bytes).unwrap_or(usize::MAX);
                reply.result(answered, |reply, answer| reply.ioctl(&answer.bytes(len_max)));
            }
            Err(errno) => reply.error(errno),
        },
        Request::Fallocate { offset_bytes, len_bytes, mode, .. } => match linux::allocation(mode) {
            Ok(how) => {
                reply.empty(service.fallocate(node, offset_bytes, len_bytes, how, caller, interruption).await);
            }
            Err(errno) => reply.error(errno),
        },
        Request::CopyFileRange(request) => {
            let copied = copy(service, header, &request, interruption).await;
            reply.result(copied, |reply, copied| match header.opcode {
                Opcode::COPY_FILE_RANGE_64 => reply.copied(copied),
                _ => reply.written(u32::try_from(copied).unwrap_or(u32::MAX)),
            });
        }
        // After the first ENOSYS, the kernel handles these itself or reports them as unsupported. STATX could add only
        // a birth time to GETATTR, and the format has none. Without file locks, FLUSH has no work.
        Request::Flush { .. } | Request::Access | Request::Poll | Request::Statx => reply.error(Errno::NOSYS),
        // The callers of this function have handled these.
        Request::Forget(_)
        | Request::Write(_)
        | Request::Readdir(_)
        | Request::Readdirplus(_)
        | Request::Interrupt { .. }
        | Request::Destroy
        | Request::NotifyReply { .. } => reply.error(Errno::NOSYS),
    }
}

fn asker(header: &Header, request: &Ioctl) -> Asker {
    let capabilities =
        if request.is_privileged() { capabilities::of(header.pid, header.caller.uid) } else { Capabilities::default() };
    Asker { process: header.process(), capabilities }
}

async fn copy<S: Service>(
    service: &S,
    header: &Header,
    request: &CopyFileRange,
    interruption: Interruption,
) -> Result<u64, Errno> {
    if request.flags != 0 {
        return Err(Errno::INVAL);
    }
    let source = (header.node, request.source_offset_bytes);
    let target = (request.target, request.target_offset_bytes);
    // The reply to the older opcode has a 32-bit count.
    let len = if header.opcode == Opcode::COPY_FILE_RANGE_64 { u64::MAX } else { u64::from(u32::MAX) };
    service.copy_file_range(source, target, request.len_bytes.min(len), header.caller, interruption).await
}

/// The options of a SETXATTR. `kill_sgid` is the kernel's decision about the setgid bit, if the request has one.
fn set_xattr(header: &Header, name: &[u8], flags: u32, kill_sgid: Option<bool>) -> Result<SetXattr, Errno> {
    let setgid = match kill_sgid {
        Some(true) => Setgid::Clear,
        Some(false) => Setgid::Keep,
        None => groups::setgid(name, header.pid),
    };
    Ok(SetXattr { mode: linux::xattr_mode(flags)?, setgid, counts_as: None })
}

/// Serves SYMLINK, MKNOD, MKDIR and LINK, which create a directory entry.
async fn make<S: Service>(service: &S, header: &Header, request: Request) -> Result<Entry, Errno> {
    let &Header { node: parent, caller, .. } = header;
    match request {
        Request::Symlink { name, target, .. } => service.symlink(parent, &name, &target, caller).await,
        Request::Mknod { name, mode, rdev, umask, .. } => {
            service.mknod(parent, &name, mode, linux::device_parts(rdev), header.maker(umask)).await
        }
        Request::Mkdir { name, mode, umask, .. } => service.mkdir(parent, &name, mode, header.maker(umask)).await,
        Request::Link { source, name } => service.link(source, parent, &name, caller).await,
        _ => Err(Errno::NOSYS),
    }
}
