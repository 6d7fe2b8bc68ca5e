//! Finds the server of an inode, and sends calls to it.

use std::fmt::Display;
use std::sync::atomic::Ordering;

use super::doubt::{call_words, inherited_call};
use super::wire::{Change, Query, Reply, Request};
use super::{SlotGuard, node_id, semantics_of};
use crate::error::FsError;
use crate::format::receipt::{CallId, Finding, Outcome, slots_of};
use crate::fs::Fs;
use crate::glock::RunningRequest;
use crate::glock::calls::{Delivery, Session};
use crate::glock::interrupt::{InterruptibleSteps, set_uninterruptible, unless_interrupted, with_call_record};
use crate::glock::routes::{Access, Server};
use crate::glock::service::{Mode, Name};
use crate::inode::refs::RefGuard;
use crate::ops::glimpse;
use crate::types::{Attr, Caller, InodeNo};

/// The most offers and calls with which an operation follows a glock that moves. It then requests the glock.
const ATTEMPTS_MAX: usize = 6;

/// A shipped change that has taken effect.
pub(super) struct Shipped<'a> {
    pub(super) outcome: Outcome,
    /// The server, and the slot that protects the receipt. `None` if an earlier mount was the requester.
    pub(super) call: Option<(Server, SlotGuard<'a>)>,
    /// The new file of a create, if it has been [pinned](super::new_files).
    pub(super) created: Option<(Attr, RefGuard<'a>)>,
}

impl Fs {
    pub(in crate::fs) fn may_ship(&self, ino: InodeNo) -> bool {
        self.is_shared() && (self.volume.glocks.routes.is_known(ino) || inherited_call().is_some())
    }

    /// Runs `ship` if `ino` has been contended. `None`: the caller must run the operation itself.
    pub(in crate::fs) async fn try_shipping<T, F: Future<Output = Result<Option<T>, FsError>>>(
        &self,
        ino: InodeNo,
        ship: impl FnOnce() -> F,
    ) -> Option<Result<T, FsError>> {
        if self.may_ship(ino) { Box::pin(ship()).await.transpose() } else { None }
    }

    /// Records a request of `thread` until the result is dropped, so that its duration counts as no pause.
    #[must_use]
    pub fn begin_request(&self, thread: u32) -> Option<RunningRequest> {
        self.volume.glocks.begin_request(thread)
    }

    /// The threads that the host cannot tell apart count as thread 0.
    fn calling_thread(&self) -> u32 {
        self.volume.credentials.get().and_then(|credentials| credentials.thread()).unwrap_or(0)
    }

    /// Decides whether to ship an operation on `inodes`. If so, returns the first one whose glock this node lacks.
    pub(super) async fn admit(
        &self,
        inodes: &[InodeNo],
        access: Access,
        call: &(dyn Display + Sync),
    ) -> Result<Option<InodeNo>, FsError> {
        let glocks = &self.volume.glocks;
        for ino in inodes {
            // This waits for a demotion in progress, after which a local operation would request the glock again.
            if glocks.lock_uncommitted_if_granted(Name::inode(*ino)).await?.is_none() {
                if !glocks.service.is_lease_valid() || glocks.service.is_cut_off() {
                    return not_shipped(*ino, call, "no lease, or cut off from peers");
                }
                if glocks.is_change_announced(Name::inode(*ino)) {
                    return not_shipped(*ino, call, "a process has locked the file");
                }
                return match glocks.routes.admit(inodes, access, glocks.contention().now()) {
                    Ok(()) => Ok(Some(*ino)),
                    Err(reason) => not_shipped(*ino, call, reason),
                };
            }
        }
        tracing::trace!(inode = inodes.first().map(|ino| ino.get()), %call, reason = "glock is held", "not shipped");
        Ok(None)
    }

    /// Sends a request that may be repeated or abandoned. Without a reply, the result is `Moved`.
    pub(super) async fn ask(&self, session: Session, name: Name, request: &Request<'_>) -> Result<Reply, FsError> {
        let Some(channel) = self.volume.glocks.service.calls() else { return Ok(Reply::Refused) };
        trace_call(session, name, request);
        let _timer = self.volume.glocks.contention().shipped_call(name);
        let reply = match unless_interrupted(channel.call(session, name, &request.encode())).await? {
            Delivery::Reply(bytes) => Reply::decode(&bytes),
            Delivery::Unsent | Delivery::Lost => Reply::Moved,
        };
        tracing::debug!(lock = %name, call = %request, %reply, "call returned");
        Ok(reply)
    }

    /// Passes the server of `ino` to `call`, and follows the glock if that has moved. `None`: no peer has done
    /// anything, and the caller must run the operation itself.
    async fn call_server<F: Future<Output = Result<Reply, FsError>>>(
        &self,
        (ino, operation): (InodeNo, &(dyn Display + Sync)),
        call: impl Fn(Server) -> F,
    ) -> Result<Option<(Reply, Server)>, FsError> {
        let (glocks, name) = (&self.volume.glocks, Name::inode(ino));
        let Some(channel) = glocks.service.calls() else { return Ok(None) };
        let _in_flight = glocks.begin_call(self.calling_thread());
        for _ in 0..ATTEMPTS_MAX {
            let reply = match glocks.routes.server(ino) {
                Some(server) => match call(server).await? {
                    reply @ (Reply::Moved | Reply::Refused | Reply::Unknown) => reply,
                    reply => return Ok(Some((reply, server))),
                },
                None => match unless_interrupted(channel.holder(name)).await? {
                    Some(session) => {
                        let offer = Request::Offer { ino, semantics: semantics_of(&self.volume) };
                        let reply = self.ask(session, name, &offer).await?;
                        if let Reply::Accepted { jid } = reply {
                            glocks.routes.set_server(ino, Some(Server { session, jid }));
                            continue;
                        }
                        reply
                    }
                    None => break,
                },
            };
            glocks.routes.set_server(ino, None);
            if reply != Reply::Moved {
                glocks.routes.note_refusal(ino, glocks.contention().now());
                return not_shipped(ino, operation, "the holder refuses");
            }
        }
        not_shipped(ino, operation, "no stable sole holder")
    }

    /// Ships a query. `None`: the caller must run the operation itself.
    pub(super) async fn query(&self, ino: InodeNo, query: Query<'_>) -> Result<Option<Reply>, FsError> {
        if self.admit(&[ino], Access::Read, &query).await?.is_none() {
            return Ok(None);
        }
        let request = Request::Query { ino, query };
        let found =
            self.call_server((ino, &request), |server| self.ask(server.session, Name::inode(ino), &request)).await?;
        Ok(found.map(|(reply, _)| reply))
    }

    /// Ships a change of `ino`. `None`: it has not taken effect, and the caller must run the operation itself.
    pub(super) async fn ship(
        &self,
        ino: InodeNo,
        change: Change<'_>,
        caller: Caller,
    ) -> Result<Option<Shipped<'_>>, FsError> {
        let (volume, journal) = (&self.volume, &self.volume.journal);
        let inodes = &change.inodes(ino);
        let changes_entries = !matches!(change, Change::Write { .. });
        let outdate_entries = async || {
            for ino in inodes.iter().filter(|_| changes_entries) {
                self.outdate_kernel_cache(*ino).await;
            }
        };
        if let Some(call) = inherited_call() {
            let outcome = self.resolve_inherited(call).await?;
            outdate_entries().await;
            return Ok(outcome.map(|outcome| Shipped { outcome, call: None, created: None }));
        }
        if volume.check_writable().is_err() || volume.is_frozen() {
            return not_shipped(ino, &change, "the volume is not writable");
        }
        if let Change::Rename { from, .. } = change {
            volume.glocks.routes.follow(ino, from, volume.glocks.contention().now());
        }
        // A node that holds one directory of a rename ships it too. Otherwise two nodes could keep taking the other
        // directory from each other.
        let Some(remote) = self.admit(inodes, Access::Change, &change).await? else { return Ok(None) };
        let Some(slot) = self.claim_slot() else { return not_shipped(ino, &change, "too many in flight") };
        let earlier = if mutant!(ShippedChangeOvertakes) { 0 } else { journal.last_content_change() };
        let slot_number = slot.slot;
        let send = |server| async move {
            let _timer = volume.glocks.contention().shipped_call(Name::inode(ino));
            // The server makes this change durable at once, so it would overtake the node's earlier ones.
            journal.make_recoverable(earlier).await?;
            self.send_change(server, (ino, change), caller, slot_number).await
        };
        let replied = self.call_server((remote, &change), send).await;
        let created = if let Ok(Some((reply, _))) = &replied { self.adopt_created(reply) } else { None };
        outdate_entries().await;
        let Some((reply, server)) = replied? else { return Ok(None) };
        volume.glocks.contention().count_shipped_change();
        let run = volume.glocks.count_shipped_change(self.calling_thread(), journal.write_latency());
        for ino in inodes {
            if volume.glocks.routes.note_shipped(*ino, server, run) {
                volume.glocks.prepare_trial(Name::inode(*ino));
            }
        }
        match reply {
            Reply::Done(outcome) | Reply::Created { outcome, .. } => {
                // A create has further steps, which may wait for a failed node.
                if !matches!(change, Change::Create { .. }) {
                    set_uninterruptible(true);
                }
                Ok(Some(Shipped { outcome, call: Some((server, slot)), created }))
            }
            Reply::Exists => Err(FsError::Exists),
            _ => Err(FsError::NotFound),
        }
    }

    /// Takes over the reference that `send_change` has left with a [`Reply::Created`].
    fn adopt_created(&self, reply: &Reply) -> Option<(Attr, RefGuard<'_>)> {
        let Reply::Created { outcome, stat } = reply else { return None };
        let ino = InodeNo::new(outcome.ino)?;
        let held = self.volume.refs.adopt(ino);
        Some((glimpse::decode(stat, ino, self.block_size_bytes())?.attr, held))
    }

    /// The server refuses a slot that its block size does not provide.
    fn claim_slot(&self) -> Option<SlotGuard<'_>> {
        slots_of(self.volume.journal.jid(), self.volume.block_size())
            .find_map(|slot| self.shipping.requested.claim(slot))
    }

    async fn send_change(
        &self,
        server: Server,
        (ino, change): (InodeNo, Change<'_>),
        caller: Caller,
        slot: usize,
    ) -> Result<Reply, FsError> {
        let Some(channel) = self.volume.glocks.service.calls() else { return Ok(Reply::Refused) };
        let id =
            CallId::new(slot, server.session.own, channel.epoch(), self.shipping.calls.fetch_add(1, Ordering::Relaxed));
        let data = if let Change::Write { data, .. } = change { data } else { &[] };
        if with_call_record(|record| record.store(call_words(server.jid, id), data)) == Some(false) {
            tracing::debug!(inode = %ino, call = %change, reason = "the ledger cannot record it", "call refused");
            return Ok(Reply::Refused);
        }
        let request = Request::Change { ino, id, caller, change }.encode();
        let expected = matches!(change, Change::Create { .. }).then(|| self.expect_file(id));
        trace_call(server.session, Name::inode(ino), &change);
        // While the session exists, the change can still take effect. A killed process must keep its file locks until
        // then.
        let steps = InterruptibleSteps::begin();
        set_uninterruptible(true);
        let delivery = channel.call(server.session, Name::inode(ino), &request).await;
        steps.done();
        let reply = match delivery {
            Delivery::Reply(bytes) => Reply::decode(&bytes),
            Delivery::Unsent => Reply::Moved,
            Delivery::Lost => Reply::Unknown,
        };
        tracing::debug!(lock = %Name::inode(ino), call = %change, %reply, "call returned");
        let reply = match reply {
            Reply::Moved | Reply::Refused | Reply::NotFound | Reply::Exists | Reply::Done(_) => reply,
            Reply::Created { outcome, .. } if expected.is_some_and(|file| file.take(outcome.ino)) => reply,
            _ if mutant!(ReceiptIgnored) => Reply::Moved,
            _ => match self.find_receipt(server.jid, id).await.map_err(after_change)? {
                Finding::Applied(outcome) => Reply::Done(outcome),
                // This mount holds the slot, so a higher number is from an earlier cluster area.
                Finding::Absent | Finding::Reused => Reply::Moved,
            },
        };
        if !matches!(reply, Reply::Done(_) | Reply::Created { .. }) {
            with_call_record(|record| record.clear());
        }
        Ok(reply)
    }

    /// Tells the host that no glock covers what it has just learned about a directory, as if a peer had taken the
    /// glock directly after the operation. A change that did not come from the host needs this too.
    pub async fn outdate_kernel_cache(&self, dir: InodeNo) {
        let (glocks, name) = (&self.volume.glocks, Name::inode(dir));
        let mut invalidation = glocks.begin_invalidation(name, Mode::Unlocked);
        // The kernel caches nothing, unless another operation has taken the glock meanwhile.
        if glocks.has(name, Mode::Shared) {
            invalidation.run().await;
        }
    }
}

fn trace_call(session: Session, lock: Name, call: &dyn Display) {
    tracing::debug!(%lock, %call, node = %node_id(session.peer), "shipping");
}

/// Logs why the caller must run an operation itself.
pub(super) fn not_shipped<T>(ino: InodeNo, call: &dyn Display, reason: &str) -> Result<Option<T>, FsError> {
    tracing::debug!(inode = %ino, %call, reason, "not shipped");
    Ok(None)
}

/// The error of an operation that may have taken effect. A program would repeat it after EINTR.
pub(super) fn after_change(error: FsError) -> FsError {
    if matches!(error, FsError::Interrupted) { FsError::Unanswered } else { error }
}
