//! Sends requests to the lock manager, and matches their replies. Every future here may be dropped at any point.

use std::collections::HashMap;

use dlm::{
    ByteRange, Input, LockId, Mode, Output, RangeAnswer, RangeFlags, RangeId, RangeInput, Refusal, RequestFlags,
    ResourceName,
};
use fuse::{AdvisoryLock, Errno, FuseNodeId, LockKind};
use tokio::sync::{OnceCell, oneshot};

use super::{FLOCK, FileLocks, RANGES, refusal_errno, resource};

/// The requests that have no reply yet.
#[derive(Default)]
pub(super) struct PendingLockReplies {
    locks: HashMap<LockId, oneshot::Sender<Result<(), Refusal>>>,
    ranges: HashMap<RangeId, oneshot::Sender<RangeAnswer>>,
    /// The requested and granted flock(2) locks: their file, and whether a blocking callback has arrived.
    pub(super) flocks: HashMap<LockId, (FuseNodeId, bool)>,
}

/// A lock, or a request for one. Dropping it releases or cancels it.
pub(super) struct ClusterLockGuard<'a> {
    locks: &'a FileLocks,
    lock: LockId,
    reply: oneshot::Receiver<Result<(), Refusal>>,
    state: GuardState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum GuardState {
    Requested,
    Granted,
    /// Refused, or passed to the caller by [`ClusterLockGuard::keep`].
    Finished,
}

impl ClusterLockGuard<'_> {
    /// Waits for the reply. Not to be called again once it has returned.
    pub(super) async fn granted(&mut self) -> Result<(), Errno> {
        let reply = (&mut self.reply).await.map_err(|_| Errno::IO).and_then(|reply| reply.map_err(refusal_errno));
        self.state = if reply.is_ok() { GuardState::Granted } else { GuardState::Finished };
        reply
    }

    /// Cancels the request. The reply still comes, and may be a grant.
    pub(super) fn cancel(&self) {
        self.locks.member.lock(Input::Cancel { lock: self.lock }).ok();
    }

    /// Makes the caller responsible for unlocking the granted lock.
    pub(super) fn keep(mut self) -> LockId {
        self.state = GuardState::Finished;
        self.lock
    }
}

impl Drop for ClusterLockGuard<'_> {
    fn drop(&mut self) {
        match self.state {
            GuardState::Granted => self.locks.unlock(self.lock),
            GuardState::Requested => {
                // From here on, `handle_reply` releases a grant.
                self.reply.close();
                match self.reply.try_recv() {
                    Ok(Ok(())) => self.locks.unlock(self.lock),
                    Ok(Err(_)) => {}
                    Err(_) => self.cancel(),
                }
            }
            GuardState::Finished => {}
        }
    }
}

/// A request for a range. Dropping it cancels it, but does not undo a grant.
pub(super) struct RangeRequest<'a> {
    locks: &'a FileLocks,
    range_id: RangeId,
    reply: oneshot::Receiver<RangeAnswer>,
    is_answered: bool,
}

impl RangeRequest<'_> {
    /// Waits for the reply. Not to be called again once it has returned.
    pub(super) async fn answer(&mut self) -> Result<RangeAnswer, Errno> {
        let answer = (&mut self.reply).await.map_err(|_| Errno::IO);
        self.is_answered = true;
        answer
    }

    /// Cancels the request. The reply comes at once, and may be a grant.
    pub(super) fn cancel(&self) {
        self.locks.member.lock(Input::Range(RangeInput::Cancel { range_id: self.range_id })).ok();
    }
}

impl Drop for RangeRequest<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.cancel();
        }
    }
}

impl FileLocks {
    pub(super) fn handle_reply(&self, event: &Output) {
        let (lock, reply) = match event {
            Output::Granted { lock, .. } => (lock, Ok(())),
            Output::Refused { lock, reason, .. } => {
                self.replies.lock().flocks.remove(lock);
                (lock, Err(*reason))
            }
            Output::Range { range_id, answer } => {
                let waiting = self.replies.lock().ranges.remove(range_id);
                if let Some(waiting) = waiting {
                    _ = waiting.send(*answer);
                }
                return;
            }
            _ => return,
        };
        let waiting = self.replies.lock().locks.remove(lock);
        if waiting.is_some_and(|waiting| waiting.send(reply).is_err()) && reply.is_ok() {
            self.unlock(*lock);
        }
    }

    /// Sends a request for a new lock.
    pub(super) fn request(
        &self,
        name: ResourceName,
        mode: Mode,
        flags: RequestFlags,
    ) -> Result<ClusterLockGuard<'_>, Errno> {
        let (sender, reply) = oneshot::channel();
        let mut id = None;
        let sent = self.member.new_lock(|lock| {
            self.replies.lock().locks.insert(lock, sender);
            if name.class == FLOCK {
                self.replies.lock().flocks.insert(lock, (FuseNodeId(name.number), false));
            }
            id = Some(lock);
            Input::Request { lock, name, mode, flags }
        });
        let lock = id.ok_or(Errno::IO)?;
        if sent.is_err() {
            self.replies.lock().locks.remove(&lock);
            return Err(Errno::IO);
        }
        Ok(ClusterLockGuard { locks: self, lock, reply, state: GuardState::Requested })
    }

    /// Requests a new lock and waits for it.
    pub(super) async fn acquire(
        &self,
        name: ResourceName,
        mode: Mode,
        flags: RequestFlags,
    ) -> Result<ClusterLockGuard<'_>, Errno> {
        let mut guard = self.request(name, mode, flags)?;
        guard.granted().await.map(|()| guard)
    }

    pub(super) fn unlock(&self, lock: LockId) {
        self.replies.lock().flocks.remove(&lock);
        // An error means that this node is no longer a member, and has no locks.
        self.member.lock(Input::Unlock { lock, value: None, payload: None }).ok();
    }

    /// Takes the NL lock by which this node keeps a resource, unless `null_lock` has it already. Masters of earlier
    /// releases queue it behind waiting requests, so concurrent callers each make their own request instead of waiting
    /// for the first.
    pub(super) async fn hold_null_lock(
        &self,
        null_lock: &OnceCell<LockId>,
        name: ResourceName,
        try_only: bool,
    ) -> Result<(), Errno> {
        if !null_lock.initialized() {
            let guard = self.acquire(name, Mode::Null, RequestFlags::overtaking(Mode::Null, try_only)).await?;
            null_lock.get_or_init(|| async { guard.keep() }).await;
        }
        Ok(())
    }

    /// Sends a request for the range of `lock`. This node must hold the NL lock on the file's range resource.
    pub(super) fn request_range(
        &self,
        file: FuseNodeId,
        lock: AdvisoryLock,
        flags: RangeFlags,
        yields: bool,
    ) -> Result<RangeRequest<'_>, Errno> {
        let range = ByteRange::new(lock.start, lock.end).ok_or(Errno::INVAL)?;
        let name = resource(RANGES, file);
        let exclusive = lock.kind == LockKind::Exclusive;
        let (sender, reply) = oneshot::channel();
        let mut last = self.last_range_request.lock();
        *last += 1;
        let range_id = RangeId::with_flag(*last, yields);
        self.replies.lock().ranges.insert(range_id, sender);
        let input = RangeInput::Lock { range_id, name, owner: lock.owner, process: lock.pid, range, exclusive, flags };
        if self.member.lock(Input::Range(input)).is_err() {
            self.replies.lock().ranges.remove(&range_id);
            return Err(Errno::NOLCK);
        }
        Ok(RangeRequest { locks: self, range_id, reply, is_answered: false })
    }

    /// Makes a request while no peer is restarting, and repeats it if a restart has cancelled it. `is_signalled` tells
    /// whether a signal may have cancelled it instead.
    pub(super) async fn outside_grace<T, F: Future<Output = Result<T, Errno>>>(
        &self,
        is_signalled: impl Fn() -> bool,
        request: impl Fn() -> F,
    ) -> Result<T, Errno> {
        loop {
            let _permit = self.grace.permit().await;
            let periods = self.grace.periods();
            match request().await {
                Err(Errno::INTR) if self.grace.has_intervened(periods) && !is_signalled() => {}
                result => return result,
            }
        }
    }
}
