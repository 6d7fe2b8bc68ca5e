//! The ledger's view of one request, from its admission to its reply.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::super::super::{Entry, Errno, Lock, LockKind, NodeId};
use super::super::abi::opcode::Opcode;
use super::super::ledger::Slot;
use super::super::request::{Header, Request};
use super::inodes::{Adoption, Inodes};
use super::usage::Usage;
use super::{Intake, Tracker};

/// What the ledger records if the request succeeds.
#[derive(Debug, Clone, Copy)]
enum Effect {
    None,
    /// A LOOKUP of `.`, for a file handle. The kernel accepts only the node ID that it has sent.
    ByHandle,
    Opens {
        is_writable: bool,
    },
    Locks {
        handle: u64,
        lock: Lock,
    },
    Syncs,
}

/// A request of a connection that has a ledger.
#[derive(Debug)]
pub(in super::super) struct Tracked {
    tracker: Arc<Tracker>,
    slot: Slot,
    opcode: Opcode,
    usage: Usage,
    effect: Effect,
    /// The inodes that must be adopted first, or the error with which the request fails.
    admission: Result<Vec<(NodeId, Adoption)>, Errno>,
    /// The handle of a RELEASE.
    released: Option<u64>,
    /// The reply must not let the kernel cache attributes.
    is_uncached: bool,
}

impl Tracked {
    /// Checks a request against the ledger, and translates its node IDs for the service.
    pub(in super::super) fn begin(
        tracker: &Arc<Tracker>,
        slot: Slot,
        header: &mut Header,
        request: Option<&mut Request>,
    ) -> Self {
        let mut tracked = Self {
            tracker: Arc::clone(tracker),
            slot,
            opcode: header.opcode,
            usage: Usage::default(),
            effect: Effect::None,
            admission: Err(Errno::IO),
            released: None,
            is_uncached: false,
        };
        if let Some(request) = request {
            tracked.usage = Usage::extract(header, request);
            tracker.update(|inodes| tracked.admission = tracked.check(inodes, request));
        }
        tracked
    }

    fn id(&self) -> NodeId {
        self.usage.nodes[0].unwrap_or(NodeId::ROOT)
    }

    fn check(&mut self, inodes: &mut Inodes, request: &Request) -> Result<Vec<(NodeId, Adoption)>, Errno> {
        let (id, changes) = (self.id(), std::mem::take(&mut self.usage.changes));
        self.is_uncached = inodes.has_revoked(id);
        match *request {
            Request::Lookup { ref name } if name == b"." => self.effect = Effect::ByHandle,
            Request::Open { flags, .. } | Request::Create { flags, .. } | Request::Tmpfile { flags, .. } => {
                self.effect = Effect::Opens { is_writable: flags.cast_signed() & libc::O_ACCMODE != libc::O_RDONLY };
            }
            Request::Setlk { handle, lock, .. } => self.effect = Effect::Locks { handle, lock },
            Request::Release { handle, .. } => self.released = Some(handle),
            Request::Fsync { handle, .. } if inodes.take_error(id, handle) => return Err(Errno::IO),
            Request::Fsync { .. } | Request::Syncfs => self.effect = Effect::Syncs,
            Request::Flush { handle, owner } => {
                let all = Lock { owner, start: 0, end: u64::MAX, kind: LockKind::Unlock, pid: 0, flock: false };
                self.effect = Effect::Locks { handle, lock: all };
                // An exiting process must not wait for an adoption.
                return inodes.check_inode(id).map(|_| Vec::new());
            }
            _ => {}
        }
        if self.usage.handles.iter().flatten().any(|handle| inodes.is_revoked(*handle)) {
            return Err(Errno::IO);
        }
        let mut adoptions = Vec::new();
        for id in self.usage.nodes.into_iter().flatten() {
            adoptions.extend(inodes.check_inode(id)?.map(|adoption| (id, adoption)));
        }
        self.usage.changes = changes;
        for id in changes.into_iter().flatten() {
            if inodes.begin_change(id) {
                self.tracker.changed.notify_one();
            }
        }
        Ok(adoptions)
    }

    /// Returns when the service may execute the request.
    ///
    /// # Errors
    /// ESTALE if a file is gone, EIO for a revoked description, or what the adoption has met.
    pub(in super::super) async fn admit(&mut self) -> Result<(), Errno> {
        let admitted = async {
            for (id, adoption) in std::mem::replace(&mut self.admission, Ok(Vec::new()))? {
                let adopted = self.tracker.adopt(id, adoption).await;
                if self.opcode == Opcode::WRITE && adopted.is_err_and(|errno| errno != Errno::STALE) {
                    // The kernel may truncate the file after a failed direct write, and the service does not expect
                    // that.
                    self.tracker.update(|inodes| self.usage.handles[0].map(|handle| inodes.revoke_handle(handle)));
                }
                adopted?;
            }
            Ok(())
        };
        let admitted = admitted.await;
        match self.released {
            // The kernel ignores the result. A repeated RELEASE must not reach the service twice.
            Some(handle) => match self.tracker.update(|inodes| inodes.release(handle)) {
                Some(true) if admitted != Err(Errno::STALE) => Ok(()),
                _ => Err(Errno::STALE),
            },
            None => admitted,
        }
    }

    /// Records a reference that the reply passes to the kernel, and returns the entry as the kernel is to see it.
    pub(in super::super) fn bind(&self, entry: &Entry) -> Entry {
        let is_creation =
            matches!(self.opcode, Opcode::CREATE | Opcode::MKDIR | Opcode::MKNOD | Opcode::SYMLINK | Opcode::TMPFILE);
        let wanted = matches!(self.effect, Effect::ByHandle).then_some(self.id());
        let bind = |inodes: &mut Inodes| {
            let id = inodes.bind(entry.node, entry.attr.generation, wanted);
            if id != entry.node {
                self.tracker.has_aliases.store(true, Ordering::Relaxed);
            }
            if is_creation {
                inodes.created(
                    id,
                    self.tracker.service.unsynced(entry.node).transaction,
                    self.opcode == Opcode::TMPFILE,
                );
                self.tracker.changed.notify_one();
            } else if self.opcode == Opcode::LINK {
                inodes.linked(id);
            }
            let attr_valid = if inodes.has_revoked(id) { Duration::ZERO } else { entry.attr_valid };
            Entry { node: id, attr_valid, ..*entry }
        };
        (entry.node.0 != 0).then(|| self.tracker.update(bind)).flatten().unwrap_or(*entry)
    }

    /// The timeout that the reply may give to attributes.
    pub(in super::super) const fn limit(&self, timeout: Duration) -> Duration {
        if self.is_uncached { Duration::ZERO } else { timeout }
    }

    /// Records a description of `created`, or else of the request's inode. Returns its handle, which is never 0.
    pub(in super::super) fn open(&self, created: Option<NodeId>, handle: u64) -> u64 {
        let handle = if handle == 0 { self.tracker.directories.fetch_add(8, Ordering::Relaxed) } else { handle };
        let is_writable = matches!(self.effect, Effect::Opens { is_writable: true });
        self.tracker.update(|inodes| inodes.open(created.unwrap_or(self.id()), handle, is_writable));
        handle
    }

    /// Calls `send` with the error number of the reply, unless the request is left to the next daemon.
    pub(in super::super) fn reply(self, mut errno: i32, send: impl FnOnce(i32)) {
        let tracker = &*self.tracker;
        let intake = tracker.intake.read_recursive();
        let is_left = || errno == Errno::IO.0 && self.slot.is_repeatable() && tracker.service.is_superseded();
        if *intake == Intake::Closed || is_left() {
            return;
        }
        match self.effect {
            Effect::Locks { handle, lock } if self.opcode == Opcode::FLUSH => {
                let mut inodes = tracker.inodes.lock();
                inodes.unlock(self.id(), lock);
                errno = if inodes.is_revoked(handle) { Errno::IO.0 } else { 0 };
            }
            Effect::Locks { handle, lock } if errno == 0 => tracker.inodes.lock().lock(handle, lock),
            Effect::Syncs if errno == 0 && self.opcode == Opcode::SYNCFS => {
                tracker.review_all();
                if tracker.take_sync_error() {
                    errno = Errno::IO.0;
                }
            }
            Effect::Syncs if errno == 0 => tracker.review(&[self.id()]),
            _ => {}
        }
        if self.usage.changes[0].is_some() {
            let mut inodes = tracker.inodes.lock();
            self.usage.changes.into_iter().flatten().for_each(|id| inodes.end_change(id));
        }
        send(errno);
        tracker.finish(self.slot);
    }
}
