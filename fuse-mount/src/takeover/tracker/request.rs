//! Tracks one request from its admission to its reply: checks it against revoked handles and the refusal, and records
//! its effects in the ledger.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fs_core::types::attr::{FileKind, SetAttr};
use fs_core::types::fast::boxed;
use fuse::caller::is_in_sync;
use fuse::native::intercept::{ChangeWatch, InterceptedRequest};
use fuse::native::{FuseRequest, Opcode, RequestHeader, Setattr};
use fuse::{AdvisoryLock, Entry, Errno, FuseNodeId, LockKind, Requester};
use futures_util::future::BoxFuture;

use super::calls::RequestWatch;
use super::directories::DirectoryOpening;
use super::footprint::RequestFootprint;
use super::inodes::{Adoption, Inodes, Opening, untagged};
use super::refusal::{BLOCKED_FAULT_MAX, BLOCKED_MAX};
use super::subject::hash;
use super::{IntakeMode, Tracker};
use crate::programs::Author;
use crate::takeover::ledger::{HeaderField, RequestSlot, state};
use crate::takeover::{OpenStyle, Rewrite, SyncCheck};

/// What the ledger records if the request succeeds.
#[derive(Debug, Clone, Copy)]
enum LedgerEffect {
    None,
    /// A LOOKUP of `.`, for a file handle. The kernel accepts only the node ID that it has sent.
    ByHandle,
    Opens {
        is_writable: bool,
        can_map: bool,
    },
    OpensDirectory(OpenStyle),
    Locks {
        handle: u64,
        lock: AdvisoryLock,
    },
    /// An unlock or a FLUSH.
    Unlocks {
        handle: u64,
    },
    /// An fsync or a SYNCFS. Without a check, it is the fsync of a writer.
    Syncs {
        check: Option<SyncCheck>,
        handle: u64,
    },
    /// A SETATTR of the timestamps only.
    Touches,
    /// A truncation to 0.
    Empties,
}

/// The programs for which a request may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clearance {
    AllPrograms,
    /// During a refusal, only programs that have lost nothing.
    UnrefusedPrograms,
    /// No program: this is the writeback of a file that a refused program may have mapped.
    NoProgram,
}

/// A request of a connection that has a ledger.
#[derive(Debug)]
pub(super) struct TrackedRequest {
    tracker: Arc<Tracker>,
    slot: RequestSlot,
    opcode: Opcode,
    footprint: RequestFootprint,
    effect: LedgerEffect,
    /// The inodes that must be adopted first, or the error with which the request fails.
    admission: Result<Vec<(FuseNodeId, Adoption)>, Errno>,
    /// The handle of a RELEASE.
    released: Option<u64>,
    /// The reply must not let the kernel cache attributes, or the directory's entries.
    is_uncached: bool,
    clearance: Clearance,
    /// A sync that runs, so that the changes of other programs reach the disk, and then fails.
    is_refused: bool,
    /// The requesting process, if the request changes something, syncs a file or opens a file `O_RDWR`.
    author: Author,
    opening: OnceLock<Opening>,
    directory: Option<DirectoryOpening>,
}

impl TrackedRequest {
    /// Checks a request against the ledger, and translates its node IDs for the service.
    pub(super) fn begin(
        tracker: &Arc<Tracker>,
        slot: RequestSlot,
        header: &mut RequestHeader,
        request: Option<&mut FuseRequest>,
    ) -> Self {
        let mut tracked = Self {
            tracker: Arc::clone(tracker),
            slot,
            opcode: header.opcode,
            footprint: RequestFootprint::default(),
            effect: LedgerEffect::None,
            admission: Err(Errno::IO),
            released: None,
            is_uncached: false,
            clearance: Clearance::AllPrograms,
            is_refused: false,
            author: Author::default(),
            opening: OnceLock::new(),
            directory: None,
        };
        if let Some(request) = request {
            tracked.footprint = RequestFootprint::extract(header, request);
            let can_map = matches!(request, FuseRequest::Open { flags, .. } if flags.cast_signed() & libc::O_ACCMODE == libc::O_RDWR);
            let is_writer = can_map || tracked.footprint.changes[0].is_some() && !slot.is_writeback();
            if is_writer || matches!(request, FuseRequest::Fsync { .. }) {
                tracked.author = tracker.authors.of(&*tracker.host.processes, header.pid, tracker.now());
            }
            tracker.update(|inodes| {
                if is_writer {
                    inodes.note_writer(tracked.author.command);
                }
                tracked.admission = tracked.check(inodes, request);
            });
            match (tracker.directory_watch.get(), &*request) {
                (Some(watch), FuseRequest::Readdir(read) | FuseRequest::Readdirplus(read)) if read.after == 0 => {
                    watch.note_use(read.handle, true);
                }
                (Some(watch), FuseRequest::Fsync { handle, .. }) if header.opcode == Opcode::FSYNCDIR => {
                    watch.note_use(*handle, false);
                }
                _ => {}
            }
        }
        tracked
    }

    fn id(&self) -> FuseNodeId {
        self.footprint.nodes[0].unwrap_or(FuseNodeId::ROOT)
    }

    /// The error for a lock that [`Tracker::denies_lock`]. SQLite retries after EAGAIN.
    fn denial(&self) -> Errno {
        if self.opcode == Opcode::SETLKW { Errno::IO } else { Errno::AGAIN }
    }

    fn refuse<T>(&self, errno: Errno, reason: &str) -> Result<T, Errno> {
        self.slot.trace_refusal(errno, reason);
        Err(errno)
    }

    fn check(&mut self, inodes: &mut Inodes, request: &FuseRequest) -> Result<Vec<(FuseNodeId, Adoption)>, Errno> {
        let id = self.id();
        let changes = std::mem::take(&mut self.footprint.changes);
        self.is_uncached = match request {
            FuseRequest::Lookup { .. } => inodes.losses.has_entry_in(untagged(id)),
            _ => inodes.is_uncached(id),
        };
        match *request {
            FuseRequest::Lookup { ref name } if name == b"." => self.effect = LedgerEffect::ByHandle,
            FuseRequest::Open { flags, .. }
            | FuseRequest::Create { flags, .. }
            | FuseRequest::Tmpfile { flags, .. } => {
                let mode = flags.cast_signed() & libc::O_ACCMODE;
                self.effect =
                    LedgerEffect::Opens { is_writable: mode != libc::O_RDONLY, can_map: mode == libc::O_RDWR };
            }
            FuseRequest::Opendir { flags } => self.effect = LedgerEffect::OpensDirectory(OpenStyle::of(flags)),
            // A revoked handle can still release the locks that it has kept.
            FuseRequest::Setlk { handle, lock: lock @ AdvisoryLock { kind: LockKind::Unlock, .. }, .. } => {
                inodes.lock(handle, lock);
                self.effect = LedgerEffect::Unlocks { handle };
                return inodes.check_inode(id).map(|_| Vec::new());
            }
            FuseRequest::Setlk { handle, lock, .. } => {
                if lock.kind == LockKind::Exclusive {
                    inodes.note_test(handle, self.tracker.now());
                }
                if self.tracker.denies_lock(id, lock) && !inodes.is_revoked(handle) {
                    return self.refuse(self.denial(), "its shared memory is revoked");
                }
                inodes.begin_lock(handle, lock);
                self.effect = LedgerEffect::Locks { handle, lock };
            }
            FuseRequest::Getlk { handle, .. } => inodes.note_test(handle, self.tracker.now()),
            // After a failed direct write the kernel truncates the file to its cached size, which may be stale.
            FuseRequest::Setattr(Setattr { handle: Some(handle), .. }) if inodes.set_refused(handle, false) => {
                return self.refuse(Errno::IO, "it follows a refused direct write");
            }
            FuseRequest::Setattr(Setattr {
                change: SetAttr { permissions: None, uid: None, gid: None, size_bytes: None, .. },
                ..
            }) => self.effect = LedgerEffect::Touches,
            FuseRequest::Setattr(Setattr { change: SetAttr { size_bytes: Some(0), .. }, .. }) => {
                self.effect = LedgerEffect::Empties
            }
            FuseRequest::Write(write) => _ = inodes.set_refused(write.handle, false),
            FuseRequest::Release { handle, .. } => self.released = Some(handle),
            FuseRequest::Fsync { handle, .. } => {
                self.effect = LedgerEffect::Syncs { check: inodes.sync_check(id, handle, &self.author), handle };
            }
            FuseRequest::Syncfs => self.effect = LedgerEffect::Syncs { check: Some(SyncCheck::Volume), handle: 0 },
            FuseRequest::Flush { handle, owner } => {
                inodes.flush(handle, owner);
                self.effect = LedgerEffect::Unlocks { handle };
                // An exiting process must not wait for an adoption.
                return inodes.check_inode(id).map(|_| Vec::new());
            }
            _ => {}
        }
        if self.footprint.handles.iter().flatten().any(|handle| inodes.is_revoked(*handle)) {
            return self.refuse(Errno::IO, "its descriptor is revoked");
        }
        let mut adoptions = Vec::new();
        for id in self.footprint.nodes.into_iter().flatten() {
            adoptions.extend(inodes.check_inode(id)?.map(|adoption| (id, adoption)));
        }
        self.footprint.changes = changes;
        if inodes.losses.is_refusing() {
            self.clearance = self.clearance(inodes, request);
            // The kernel drops the page, so the mapping would return to its previous content without an error.
            if self.clearance == Clearance::NoProgram {
                inodes.lose_stores(id);
                for mapper in inodes.mappers(id) {
                    self.tracker.refused.add(&mapper.program);
                }
            }
        }
        for id in changes.into_iter().flatten() {
            if inodes.begin_change(id) {
                self.tracker.changed.notify_one();
            }
        }
        Ok(adoptions)
    }

    /// The programs for which the request may run during a refusal.
    fn clearance(&self, inodes: &Inodes, request: &FuseRequest) -> Clearance {
        let id = self.id();
        let dir = untagged(self.id());
        // Since the loss, only a process that is not refused can have opened a lost file, or any file for writing.
        let is_opened_after_loss = self.footprint.handles[0].is_some_and(|handle| !inodes.predates_loss(handle));
        let is_covered = match request {
            FuseRequest::Release { .. } | FuseRequest::Statfs | FuseRequest::Destroy => {
                return Clearance::AllPrograms;
            }
            // The page may have been dirtied through any mapping of the file.
            FuseRequest::Write(_) if self.slot.is_writeback() => {
                return if inodes.has_refused_writer(id) { Clearance::NoProgram } else { Clearance::AllPrograms };
            }
            FuseRequest::Read { .. } if is_opened_after_loss => return Clearance::AllPrograms,
            // Kernel threads write for a loop device that an unrefused process has attached.
            FuseRequest::Write(_) | FuseRequest::Fallocate { .. }
                if is_opened_after_loss && self.author.is_placeholder() =>
            {
                return Clearance::AllPrograms;
            }
            FuseRequest::Syncfs => true,
            FuseRequest::Lookup { name } => inodes.losses.has_entry(dir, name),
            FuseRequest::Opendir { .. }
            | FuseRequest::Readdir(_)
            | FuseRequest::Readdirplus(_)
            | FuseRequest::Fsync { .. } => inodes.losses.has_entry_in(dir),
            _ => {
                self.footprint.changes[0].is_some()
                    || matches!(self.effect, LedgerEffect::Opens { is_writable: true, .. })
            }
        };
        if is_covered || self.footprint.nodes.into_iter().flatten().any(|id| inodes.is_lost(id)) {
            Clearance::UnrefusedPrograms
        } else {
            Clearance::AllPrograms
        }
    }

    async fn check_clearance(&mut self) -> Result<(), Errno> {
        let tracker = &self.tracker;
        let thread = self.slot.pid();
        let refusal = match self.clearance {
            Clearance::AllPrograms => None,
            Clearance::UnrefusedPrograms if tracker.host.processes.is_own(thread) => None,
            Clearance::UnrefusedPrograms => {
                let is_fault = self.opcode == Opcode::READ && self.slot.locks_pages();
                let blocked_max = if is_fault { BLOCKED_FAULT_MAX } else { BLOCKED_MAX };
                tracker.refusal_of(thread, self.footprint.nodes, blocked_max).await
            }
            Clearance::NoProgram => Some("a refused program may have mapped the file"),
        };
        let Some(reason) = refusal else { return Ok(()) };
        self.slot.trace_refusal(Errno::IO, reason);
        // A refused SYNCFS still runs, so that the changes of other programs are synced before it fails.
        if self.opcode == Opcode::SYNCFS {
            self.is_refused = true;
            return Ok(());
        }
        self.note_refusal();
        Err(Errno::IO)
    }

    /// Refuses a lock of outdated shared memory, and the changes that the rule for [holders](super::holders) forbids.
    async fn check_shared_memory(&mut self) -> Result<(), Errno> {
        let (tracker, id) = (&self.tracker, self.id());
        if let LedgerEffect::Locks { handle, lock } = self.effect
            && lock.kind != LockKind::Unlock
            && !tracker.may_lock(id, handle, self.slot.pid()).await
        {
            return self.refuse(Errno::IO, "its shared memory is revoked");
        }
        let (author, is_write) = (&self.author, self.opcode == Opcode::WRITE);
        let is_refused = |inodes: &Inodes| inodes.is_holder(author) || is_write && inodes.has_revoked_mapping(id);
        if self.footprint.changes[0].is_none()
            || self.slot.is_writeback()
            || !tracker.outlasts_release(is_refused).await
        {
            return Ok(());
        }
        self.note_refusal();
        self.refuse(Errno::IO, "a descriptor that a peer's failure has revoked is still open")
    }

    /// Records the refusal of a direct write, after which the kernel truncates the file.
    fn note_refusal(&self) {
        if self.slot.is_direct_write() {
            self.tracker.update(|inodes| self.footprint.handles[0].map(|handle| inodes.set_refused(handle, true)));
        }
    }

    /// Prepares for a flock(2) on a new description of a directory, and refuses the changes of a program that has got
    /// such a lock beside another node.
    async fn check_directory_locks(&mut self) -> Result<(), Errno> {
        let thread = self.slot.pid();
        if let LedgerEffect::OpensDirectory(style) = self.effect {
            self.directory = self.tracker.begin_opendir(self.id(), style, thread);
            if let Some(directory) = self.directory.as_mut().filter(|_| style == OpenStyle::Plain) {
                directory.prepare().await;
            }
            return Ok(());
        }
        let is_change = self.footprint.changes[0].is_some() && !self.slot.is_writeback()
            || matches!(self.effect, LedgerEffect::Opens { is_writable: true, .. });
        let Some(watch) = self.tracker.directory_watch.get().filter(|watch| watch.needs_checks()) else {
            return Ok(());
        };
        // A process that is about to read must have its lock confirmed too, or it could change what it has read later.
        if !(is_change || self.opcode == Opcode::OPEN) || !watch.is_stopped(thread).await || !is_change {
            return Ok(());
        }
        self.note_refusal();
        self.refuse(Errno::NOLCK, "its program has locked a directory beside another node")
    }

    /// Makes a sync fail after it has run, if it covers lost content.
    async fn check_sync(&mut self, check: Option<SyncCheck>, handle: u64) -> Result<(), Errno> {
        let tracker = &self.tracker;
        let is_lost = match check {
            None => tracker.fails_writer(self.id(), handle).await?,
            // sync(2) discards the error, so it need not wait for peers.
            Some(SyncCheck::Volume) if is_in_sync(self.slot.pid()) => false,
            Some(check) => tracker.fails_check(check).await?,
        };
        if is_lost {
            self.slot.trace_refusal(Errno::IO, "it reports lost changes");
            self.is_refused = true;
        }
        Ok(())
    }

    /// Waits until the service may execute the request.
    ///
    /// # Errors
    /// ESTALE if a file is gone, EIO for a revoked handle or a refused request, or the error of an adoption.
    async fn await_admission(&mut self, requester: &Requester) -> Result<(), Errno> {
        let admission = std::mem::replace(&mut self.admission, Ok(Vec::new()));
        let admitted = async {
            let adoptions = admission?;
            self.check_clearance().await?;
            self.check_shared_memory().await?;
            for (id, adoption) in adoptions {
                let adopted = self.tracker.adopt(requester, id, adoption).await;
                if self.opcode == Opcode::WRITE && adopted.is_err_and(|errno| errno != Errno::STALE) {
                    // The kernel may truncate the file after a failed direct write, and the service does not expect
                    // that.
                    self.tracker.update(|inodes| self.footprint.handles[0].map(|handle| inodes.revoke_handle(handle)));
                }
                adopted?;
            }
            self.check_directory_locks().await?;
            if let LedgerEffect::Syncs { check, handle } = self.effect {
                self.check_sync(check, handle).await?;
            }
            Ok(())
        };
        let admitted = admitted.await;
        // The process does not get this error for a RELEASE or a FLUSH.
        if admitted == Err(Errno::STALE) && !matches!(self.opcode, Opcode::RELEASE | Opcode::RELEASEDIR | Opcode::FLUSH)
        {
            self.slot.trace_refusal(Errno::STALE, "the inherited inode is stale");
        }
        if admitted.is_err() && self.opcode == Opcode::WRITE && self.slot.locks_pages() {
            let (offset, len) = (self.slot.io().offset, self.slot.io().size);
            self.tracker.service.discard_pages(untagged(self.id()), offset..offset.saturating_add(len.into()));
        }
        if let Some((watch, handle)) = self.tracker.directory_watch.get().zip(self.released)
            && self.opcode == Opcode::RELEASEDIR
        {
            watch.release(handle);
        }
        match self.released {
            // The kernel ignores the result. A repeated RELEASE must not reach the service twice.
            Some(handle) => match self.tracker.update(|inodes| inodes.release(handle)) {
                Some(true) if admitted != Err(Errno::STALE) => Ok(()),
                _ => Err(Errno::STALE),
            },
            None => admitted,
        }
    }

    fn path(&self, id: FuseNodeId) -> Vec<u8> {
        self.tracker.service.path(untagged(id))
    }

    /// Records the changes of a request that has succeeded, unless they are on the disk already.
    fn acknowledge(&self, inodes: &mut Inodes) {
        let entries = self.footprint.entries.iter().zip(self.footprint.removes);
        for (id, (entry, is_removed)) in self.footprint.changes.into_iter().zip(entries) {
            // The source of a link keeps its content.
            let Some(id) = id.filter(|_| entry.is_some() || self.opcode != Opcode::LINK) else { continue };
            match entry {
                Some(name) => {
                    self.tracker.note_rewritten(inodes, Rewrite::Entry { dir: untagged(id).0, name_hash: hash(name) })
                }
                None => self.tracker.note_changed(inodes, id),
            }
            let unsynced = self.tracker.service.unsynced(untagged(id));
            let path = || self.path(id);
            let changes_directory_itself = (matches!(self.effect, LedgerEffect::Touches)
                || self.opcode == Opcode::IOCTL)
                && inodes.is_directory(id);
            // An overwrite in place loses at most its timestamps, as after fdatasync(2).
            let transaction = if self.opcode == Opcode::WRITE { unsynced.content } else { unsynced.transaction };
            // A completed write is still lost if the disk loses its cache, so it has an author too.
            let mappers = if self.slot.is_writeback() { inodes.mappers(id) } else { Vec::new() };
            for author in mappers.iter().chain([&self.author]) {
                inodes.changes.add_author(id, author, unsynced);
            }
            match entry.as_deref().or(changes_directory_itself.then_some(b"")) {
                _ if transaction == 0 && !unsynced.has_data => {}
                Some(name) => {
                    inodes.changes.acknowledge_entry(id, name, transaction, path);
                    inodes.changes.set_removed(id, name, is_removed);
                }
                None => inodes.changes.acknowledge(id, transaction, path),
            }
        }
    }
}

impl InterceptedRequest for TrackedRequest {
    fn admit<'a>(&'a mut self, requester: &'a Requester) -> BoxFuture<'a, Result<(), Errno>> {
        boxed(|| self.await_admission(requester))
    }

    /// The next daemon can repeat a request that has changed nothing.
    fn watch_change(&self) -> Option<Box<dyn ChangeWatch>> {
        let slot = Some(self.slot).filter(|slot| slot.is_staged())?;
        slot.mark(state::UNAPPLIED, true);
        Some(Box::new(RequestWatch { tracker: Arc::clone(&self.tracker), slot }))
    }

    fn bind(&self, entry: &Entry) -> Entry {
        let is_creation =
            matches!(self.opcode, Opcode::CREATE | Opcode::MKDIR | Opcode::MKNOD | Opcode::SYMLINK | Opcode::TMPFILE);
        let wanted = matches!(self.effect, LedgerEffect::ByHandle).then_some(self.id());
        let bind = |inodes: &mut Inodes| {
            if entry.is_placeholder() {
                let id = inodes.bind_placeholder(entry.node, entry.attr.generation);
                return Entry { node: id.unwrap_or(FuseNodeId(0)), ..*entry };
            }
            let id = inodes.bind(entry.node, entry.attr.generation, wanted);
            if id != entry.node {
                self.tracker.has_aliases.store(true, Ordering::Relaxed);
            }
            if entry.attr.kind == FileKind::Directory {
                inodes.set_directory(id);
            }
            if is_creation {
                let transaction = self.tracker.service.unsynced(entry.node).transaction;
                inodes.created(id, transaction, self.opcode == Opcode::TMPFILE);
                inodes.note_parent(id, self.id());
                self.tracker.changed.notify_one();
            } else if self.opcode == Opcode::LINK {
                inodes.linked(id);
            }
            let attr_valid = if inodes.is_uncached(id) { Duration::ZERO } else { entry.attr_valid };
            let valid = if inodes.losses.has_entry_in(untagged(self.id())) { Duration::ZERO } else { entry.valid };
            Entry { node: id, attr_valid, valid, ..*entry }
        };
        (entry.node.0 != 0).then(|| self.tracker.update(bind)).flatten().unwrap_or(*entry)
    }

    fn limit_timeout(&self, timeout: Duration) -> Duration {
        if self.is_uncached { Duration::ZERO } else { timeout }
    }

    fn open(&self, created: Option<FuseNodeId>, handle: u64) -> u64 {
        let handle =
            if handle == 0 { self.tracker.next_directory_handle.fetch_add(8, Ordering::Relaxed) } else { handle };
        let is_writable = matches!(self.effect, LedgerEffect::Opens { is_writable: true, .. });
        let mapper = matches!(self.effect, LedgerEffect::Opens { can_map: true, .. }).then_some(&self.author);
        let id = created.unwrap_or(self.id());
        self.tracker.update(|inodes| {
            if is_writable {
                inodes.changes.locate(id, || self.path(id));
            }
            let opening = self.opening.get_or_init(|| inodes.open(id, handle, is_writable, mapper));
            opening.set_created(created.is_some());
            if let LedgerEffect::OpensDirectory(style) = self.effect {
                opening.set_style(style);
            }
        });
        if let Some(directory) = &self.directory {
            directory.opened(handle);
        }
        handle
    }

    fn may_cache_readdir(&self) -> bool {
        !self.directory.as_ref().is_some_and(|directory| directory.shows_listing)
    }

    fn may_deliver(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            !self.slot.locks_pages() || self.tracker.may_fill_pages(self.id(), self.slot.io().fh, self.slot.pid()).await
        })
    }

    fn reply(self: Box<Self>, errno: i32, send: &dyn Fn(i32)) {
        let mut errno = self.slot.limit_error(errno);
        let tracker = &*self.tracker;
        let intake = tracker.intake.read();
        // A superseded daemon leaves a failed request to the next process if it can. The guardian fails a write through
        // the page cache itself, because it has to know of the pages.
        let may_leave = || self.slot.is_repeatable() || self.slot.locks_pages() || self.slot.has(state::UNAPPLIED);
        let is_left = || errno == Errno::IO.0 && may_leave() && tracker.service.is_superseded();
        if *intake == IntakeMode::Closed || is_left() {
            return;
        }
        match self.effect {
            LedgerEffect::Unlocks { handle } if tracker.inodes.lock().is_revoked(handle) => {
                self.slot.trace_refusal(Errno::IO, "its descriptor is revoked");
                errno = Errno::IO.0;
            }
            // After ENOSYS the kernel sends no further FLUSH, and close(2) could not report lost writes.
            LedgerEffect::Unlocks { .. } if self.opcode == Opcode::FLUSH => {
                errno = if tracker.ledger.get(HeaderField::OmitsOpens) == 0 { 0 } else { Errno::NOSYS.0 };
            }
            LedgerEffect::Locks { handle, lock } if errno == 0 && !tracker.accept_lock(self.id(), handle, lock) => {
                self.slot.trace_refusal(self.denial(), "its shared memory is revoked");
                errno = self.denial().0;
            }
            LedgerEffect::Empties if errno == 0 => {
                let inodes = &mut tracker.inodes.lock();
                if let Some(generation) = inodes.generation(self.id()) {
                    tracker.note_rewritten(inodes, Rewrite::File { node: untagged(self.id()).0, generation });
                }
            }
            LedgerEffect::Syncs { .. } if errno == 0 => {
                if self.opcode == Opcode::SYNCFS {
                    _ = tracker.review_all()
                } else {
                    tracker.review_synced(self.id())
                }
                errno = if self.is_refused { Errno::IO.0 } else { 0 };
            }
            _ => {}
        }
        if self.footprint.changes[0].is_some() {
            let mut inodes = tracker.inodes.lock();
            if errno == 0 {
                self.acknowledge(&mut inodes);
            }
            for id in self.footprint.changes.into_iter().flatten() {
                inodes.end_change(id);
            }
        }
        // The kernel drops the stores of a failed writeback. The slot stays, so that the next daemon reports that loss.
        if errno == Errno::IO.0 && self.slot.is_writeback() && tracker.service.is_superseded() {
            self.slot.mark(state::FAILED, true);
        }
        send(errno);
        if let Some(opening) = self.opening.get() {
            opening.confirm();
        }
        tracker.finish(self.slot);
    }
}
