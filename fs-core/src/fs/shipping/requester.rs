//! Finds the server of an inode, and sends calls to it.

use std::sync::atomic::Ordering;

use super::wire::{Change, Query, Reply, Request};
use super::{SlotGuard, semantics_of};
use crate::error::FsError;
use crate::format::receipt::{CallId, Outcome};
use crate::fs::Fs;
use crate::glock::calls::{Delivery, Holder, Session};
use crate::glock::routes::{Access, Server};
use crate::glock::service::{Mode, Name};
use crate::interrupt::{InterruptibleSteps, mark_uninterruptible, unless_interrupted};
use crate::types::{Caller, InodeNo};

/// The most offers and calls with which an operation follows a glock that moves. It then requests the glock.
const ATTEMPTS_MAX: usize = 6;
/// The receipt slots of each journal's node, and so the most changes that it has in flight.
const SLOTS_PER_NODE: usize = 8;

impl Fs {
    pub(super) fn may_ship(&self, ino: InodeNo) -> bool {
        self.is_shared() && self.volume.glocks.routes.is_known(ino)
    }

    /// Runs `ship` if `ino` has been contended. `None`: the caller must run the operation itself.
    pub(in crate::fs) async fn try_shipping<T, F: Future<Output = Result<Option<T>, FsError>>>(
        &self,
        ino: InodeNo,
        ship: impl FnOnce() -> F,
    ) -> Option<Result<T, FsError>> {
        if self.may_ship(ino) { Box::pin(ship()).await.transpose() } else { None }
    }

    /// As [`Fs::checked`], for a read of file data. A program that reads files between its calls does not pause.
    pub(in crate::fs) async fn checked_read<T>(&self, result: Result<T, FsError>) -> Result<T, FsError> {
        if self.is_shared() {
            self.volume.glocks.routes.note_wait_ended(self.volume.glocks.contention().now());
        }
        self.checked(result).await
    }

    /// Decides whether to ship an operation on `inodes`. If so, returns the first one whose glock this node lacks.
    async fn admit(&self, inodes: &[InodeNo], access: Access) -> Result<Option<InodeNo>, FsError> {
        let glocks = &self.volume.glocks;
        for ino in inodes {
            // This waits for a demotion in progress, after which a local operation would request the glock again.
            if glocks.lock_if_granted(Name::inode(*ino), Mode::Shared).await?.is_none() {
                let is_connected = glocks.is_lease_valid() && !glocks.is_cut_off();
                return Ok(
                    (is_connected && glocks.routes.admit(inodes, access, glocks.contention().now())).then_some(*ino)
                );
            }
        }
        Ok(None)
    }

    /// Sends a request that may be repeated or abandoned. Without a reply, the result is `Moved`.
    pub(super) async fn ask(&self, session: Session, name: Name, request: &Request<'_>) -> Result<Reply, FsError> {
        let Some(channel) = self.volume.glocks.calls() else { return Ok(Reply::Refused) };
        Ok(match unless_interrupted(channel.call(session, name, &request.encode())).await? {
            Delivery::Reply(bytes) => Reply::decode(&bytes),
            Delivery::Unsent | Delivery::Lost => Reply::Moved,
        })
    }

    /// Passes the server of `ino` to `call`, and follows the glock if that has moved. `None`: no peer has done
    /// anything, and the caller must run the operation itself.
    async fn call_server<F: Future<Output = Result<Reply, FsError>>>(
        &self,
        ino: InodeNo,
        call: impl Fn(Server) -> F,
    ) -> Result<Option<(Reply, Server)>, FsError> {
        let (glocks, name) = (&self.volume.glocks, Name::inode(ino));
        let Some(channel) = glocks.calls() else { return Ok(None) };
        for _ in 0..ATTEMPTS_MAX {
            let reply = match glocks.routes.server(ino) {
                Some(server) => match call(server).await? {
                    reply @ (Reply::Moved | Reply::Refused | Reply::Unknown) => reply,
                    reply => {
                        glocks.routes.note_wait_ended(glocks.contention().now());
                        return Ok(Some((reply, server)));
                    }
                },
                None => match unless_interrupted(channel.holder(name)).await? {
                    Holder::Server(session) => {
                        let offer = Request::Offer { ino, semantics: semantics_of(&self.volume.options) };
                        let reply = self.ask(session, name, &offer).await?;
                        if let Reply::Accepted { jid } = reply {
                            glocks.routes.set_server(ino, Some(Server { session, jid }));
                            continue;
                        }
                        reply
                    }
                    Holder::Older => Reply::Refused,
                    Holder::Unknown => break,
                },
            };
            glocks.routes.set_server(ino, None);
            if reply != Reply::Moved {
                glocks.routes.avoid(ino, glocks.contention().now());
                return Ok(None);
            }
        }
        glocks.routes.note_no_server(ino);
        Ok(None)
    }

    /// Ships a query. `None`: the caller must run the operation itself.
    pub(super) async fn query(&self, ino: InodeNo, query: Query<'_>) -> Result<Option<Reply>, FsError> {
        if self.admit(&[ino], Access::Read).await?.is_none() {
            return Ok(None);
        }
        let request = Request::Query { ino, query };
        let found = self.call_server(ino, |server| self.ask(server.session, Name::inode(ino), &request)).await?;
        Ok(found.map(|(reply, _)| reply))
    }

    /// Ships a change of `ino`. `None`: it has not taken effect, and the caller must run the operation itself.
    pub(super) async fn ship(
        &self,
        ino: InodeNo,
        change: Change<'_>,
        caller: Caller,
    ) -> Result<Option<(Outcome, Server)>, FsError> {
        let (volume, journal) = (&self.volume, &self.volume.journal);
        let inodes = &change.inodes(ino);
        if volume.check_writable().is_err() || volume.is_frozen() {
            return Ok(None);
        }
        // A node that holds one directory of a rename ships it too. Otherwise two nodes could keep taking the other
        // directory from each other.
        let thread = volume.disk.credentials.get().and_then(|credentials| credentials.thread());
        let Some(remote) = self.admit(inodes, Access::Change { thread }).await? else { return Ok(None) };
        let Some(slot) = self.claim_slot() else { return Ok(None) };
        let changes_entries = !matches!(change, Change::Write { .. });
        if changes_entries {
            // A node's directory changes become durable in order.
            journal.flush(journal.last_structural_change()).await?;
        }
        let began = volume.glocks.contention().now();
        let replied =
            self.call_server(remote, |server| self.send_change(server, (ino, change), caller, slot.slot)).await;
        for ino in inodes.iter().filter(|_| changes_entries) {
            self.outdate_kernel_cache(*ino).await;
        }
        let Some((reply, server)) = replied? else { return Ok(None) };
        volume.glocks.contention().note_shipped(Name::inode(ino), began);
        inodes.iter().for_each(|ino| volume.glocks.routes.set_server(*ino, Some(server)));
        match reply {
            // A create has further steps, which may wait for a failed node.
            Reply::Done(outcome) if matches!(change, Change::Create { .. }) => Ok(Some((outcome, server))),
            Reply::Done(outcome) => {
                mark_uninterruptible();
                Ok(Some((outcome, server)))
            }
            Reply::Exists => Err(FsError::Exists),
            _ => Err(FsError::NotFound),
        }
    }

    /// The server refuses a slot that its block size does not provide.
    fn claim_slot(&self) -> Option<SlotGuard<'_>> {
        let first = self.volume.journal.jid() as usize * SLOTS_PER_NODE;
        (first..first + SLOTS_PER_NODE).find_map(|slot| self.shipping.requested.claim(slot))
    }

    async fn send_change(
        &self,
        server: Server,
        (ino, change): (InodeNo, Change<'_>),
        caller: Caller,
        slot: usize,
    ) -> Result<Reply, FsError> {
        let Some(channel) = self.volume.glocks.calls() else { return Ok(Reply::Refused) };
        let id = self.new_call_id(server.session, slot);
        let request = Request::Change { ino, id, caller, change }.encode();
        // While the session exists, the change can still take effect. A killed process must keep its file locks until
        // then.
        let steps = InterruptibleSteps::begin();
        mark_uninterruptible();
        let delivery = channel.call(server.session, Name::inode(ino), &request).await;
        steps.done();
        let reply = match delivery {
            Delivery::Reply(bytes) => Reply::decode(&bytes),
            Delivery::Unsent => Reply::Moved,
            Delivery::Lost => Reply::Unknown,
        };
        match reply {
            Reply::Moved | Reply::Refused | Reply::NotFound | Reply::Exists | Reply::Done(_) => Ok(reply),
            _ if mutant!(ReceiptIgnored) => Ok(Reply::Moved),
            _ => Ok(self.find_receipt(server.jid, id).await.map_err(after_change)?.map_or(Reply::Moved, Reply::Done)),
        }
    }

    fn new_call_id(&self, session: Session, slot: usize) -> CallId {
        let requester = u64::from(session.own.slot) << 32 | u64::from(session.own.generation);
        CallId { slot, requester, number: self.shipping.calls.fetch_add(1, Ordering::Relaxed) }
    }

    /// Tells the host that no glock covers what it has just learned about a directory, as if a peer had taken the
    /// glock directly after the operation.
    pub(super) async fn outdate_kernel_cache(&self, dir: InodeNo) {
        let (glocks, name) = (&self.volume.glocks, Name::inode(dir));
        let mut invalidation = glocks.begin_invalidation(name, Mode::Unlocked);
        // The kernel caches nothing, unless another operation has taken the glock meanwhile.
        if glocks.has(name, Mode::Shared) {
            invalidation.taken_back().await;
        }
    }
}

/// The error of an operation that may have taken effect. A program would repeat it after EINTR.
pub(super) fn after_change(error: FsError) -> FsError {
    if matches!(error, FsError::Interrupted) { FsError::Unanswered } else { error }
}
