//! Executes the calls of peers.

use std::fmt::Display;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;

use super::wire::{Change, DATA_BYTES_MAX, ENTRIES_MAX, Query, Reply, Request};
use super::{node_id, semantics_of};
use crate::error::FsError;
use crate::format::dinode::Dinode;
use crate::format::receipt::{CallId, Finding, Outcome};
use crate::fs::Fs;
use crate::glock::calls::IncomingCall;
use crate::glock::interrupt::with_lock_timeout;
use crate::glock::served::{self, ServedChange};
use crate::glock::service::{Mode, Name};
use crate::inode::refs::RefGuard;
use crate::journal::entries::EntryHash;
use crate::ops::create::NewInode;
use crate::ops::data::WriteRequest;
use crate::ops::lookup::{check_directory, check_target, find};
use crate::ops::rename::{EntryLocation, Rename};
use crate::ops::{self, glimpse};
use crate::prefetch::scan;
use crate::types::{Attr, Caller, DirEntry, FileKind, InodeNo, RenameMode, WriteFlags};

/// The most calls that run at once. Further ones wait in the channel, which has its own limit.
const CALLS_MAX: usize = 64;
/// How long a call waits for each glock, unless the operation has its own limit. The requester cannot be killed
/// meanwhile. It must outlast a demotion on a saturated disk, or the refused requesters move the glock even more often.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a peer's change.
enum Applied<'a> {
    /// The reply carries the size in the place of a formal number, so that the requester can pass it to the kernels.
    Written {
        size_bytes: u64,
    },
    /// The new file, with its reference.
    Created(Attr, RefGuard<'a>),
    Other,
}

impl Fs {
    /// Serves calls until it is dropped.
    pub(in crate::fs) async fn serve_calls(&self) {
        let Some(channel) = self.volume.glocks.service.calls() else { return };
        let calls = futures_util::stream::repeat(()).then(|()| channel.next_call());
        let serve = |call: Box<dyn IncomingCall>| {
            Box::pin(async move {
                let call: Arc<dyn IncomingCall> = Arc::from(call);
                let reply = match self.serve_watch_call(call.request()).await {
                    Some(reply) => reply,
                    None => {
                        let reply = self.execute(&call).await;
                        trace_reply(call.request(), &reply);
                        reply.encode()
                    }
                };
                call.reply(&reply);
            })
        };
        calls.for_each_concurrent(CALLS_MAX, serve).await;
    }

    async fn execute(&self, call: &Arc<dyn IncomingCall>) -> Reply {
        let (volume, glocks) = (&self.volume, &self.volume.glocks);
        // A freeze and an unmount wait for the permit.
        let Some(_permit) = volume.gate.try_pass() else { return refuse("the volume is frozen") };
        if *self.stopped.borrow() || !glocks.service.is_lease_valid() {
            return refuse("the node is stopping or has no lease");
        }
        let Some(request) = Request::decode(call.request()) else { return refuse("unknown request") };
        let result = match request {
            Request::Offer { ino, semantics } => self.consider_offer(ino, semantics).await,
            Request::Query { ino, query } => self.answer(ino, query).await,
            Request::Change { ino, id, caller, change } => return self.apply(call, (ino, change), id, caller).await,
            Request::Receipt { jid, id } => self.show_receipt(&**call, jid, id).await,
            Request::Pin { ino, id } => self.bounded(self.pin_new_file(ino, id)).await,
        };
        self.reply_or_refusal(result)
    }

    /// The reply to a call that has changed nothing. Without a lease, the result may be stale.
    fn reply_or_refusal(&self, result: Result<Reply, FsError>) -> Reply {
        // The requester meets corruption again, if it is not the effect of a race.
        if matches!(result, Err(FsError::Device(_))) {
            self.handle_error(&result);
        }
        let is_valid = self.volume.glocks.service.is_lease_valid() && self.volume.disk.health.check().is_ok();
        match result {
            Ok(reply) if is_valid => reply,
            Ok(_) => refuse("the node has withdrawn or has no lease"),
            // The step that has given up has logged its reason.
            Err(FsError::Unanswered) => Reply::Refused,
            Err(error) => refuse(error),
        }
    }

    /// Runs `operation` with a timeout on each of its lock waits.
    pub(super) async fn bounded<T>(&self, operation: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
        with_lock_timeout(&self.volume.env, LOCK_TIMEOUT, operation).await?.ok_or_else(|| {
            tracing::debug!(reason = "a glock was not granted in time", "call refused");
            FsError::Unanswered
        })
    }

    /// Whether this node holds the glock of `ino` in `mode`, after a demotion in progress.
    async fn holds(&self, ino: InodeNo, mode: Mode) -> Result<bool, FsError> {
        let guard = self.bounded(self.volume.glocks.lock_uncommitted_if_granted(Name::inode(ino))).await?;
        Ok(guard.is_some_and(|guard| guard.granted().covers(mode)))
    }

    async fn holds_any(&self, inodes: &[InodeNo]) -> Result<bool, FsError> {
        for ino in inodes {
            if self.holds(*ino, Mode::Shared).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn consider_offer(&self, ino: InodeNo, semantics: u64) -> Result<Reply, FsError> {
        self.volume.check_writable()?;
        if semantics != semantics_of(&self.volume) {
            return Ok(refuse("the options acl, quota or suiddir differ"));
        }
        let is_holder = self.holds(ino, Mode::Exclusive).await?;
        Ok(if is_holder { Reply::Accepted { jid: self.volume.journal.jid() } } else { Reply::Moved })
    }

    async fn answer(&self, ino: InodeNo, query: Query<'_>) -> Result<Reply, FsError> {
        if !self.holds(ino, Mode::Shared).await? {
            return Ok(Reply::Moved);
        }
        let shows_entries = matches!(query, Query::Lookup(_) | Query::Links(_) | Query::Readdir { .. });
        let (reply, transaction) = self.bounded(self.run_query(ino, query)).await?;
        if shows_entries {
            // As in a demotion to shared: the reply may show a local change that the kernel has not applied yet.
            let mut invalidation = self.volume.glocks.begin_invalidation(Name::inode(ino), Mode::Shared);
            invalidation.run().await;
            if !invalidation.is_complete() {
                return Ok(refuse("the kernel has cached more"));
            }
        }
        if !mutant!(ShippedLookupBeforeCommit) {
            self.volume.journal.make_recoverable(transaction).await?;
        }
        Ok(reply)
    }

    /// The reply to a query, and the transaction that must be durable before it.
    async fn run_query(&self, ino: InodeNo, query: Query<'_>) -> Result<(Reply, u64), FsError> {
        let (volume, journal) = (&self.volume, &self.volume.journal);
        let last_change_of = |name: &[u8]| journal.entry_changes.last(EntryHash::of(ino, name));
        Ok(match query {
            Query::Getattr => {
                let Some(guard) = volume.glocks.lock_uncommitted_if_granted(Name::inode(ino)).await? else {
                    return Ok((Reply::Moved, 0));
                };
                let dinode = volume.dinode(ino).await?;
                let transaction = if dinode.kind == FileKind::Directory { 0 } else { guard.served_transaction() };
                (Reply::Bytes(glimpse::encode(volume, &dinode)), transaction)
            }
            Query::Delegate => (self.delegate(ino).await?, journal.entry_changes.last(EntryHash::of_attributes(ino))),
            Query::Getxattr(name) => {
                let reply = match ops::xattrs::getxattr(volume, ino, name).await {
                    Ok(value) if value.len() > DATA_BYTES_MAX => refuse("the value is too long"),
                    Err(FsError::NoAttribute) => Reply::NotFound,
                    value => Reply::Bytes(value?),
                };
                (reply, journal.entry_changes.last(EntryHash::of_attributes(ino)))
            }
            Query::Lookup(name) => {
                let (reply, of_attributes) = self.look_up(ino, name).await?;
                (reply, last_change_of(name).max(of_attributes))
            }
            Query::Links(names) => {
                let links = ops::lookup::links(volume, ino, &names).await?;
                (Reply::Links(links), names.into_iter().map(last_change_of).max().unwrap_or(0))
            }
            Query::Readdir { after } => {
                let (_guard, dir) = volume.lock_inode(ino, Mode::Shared).await?;
                let entries = self.list(&dir, after).await?;
                (Reply::Entries { stat: glimpse::encode(volume, &dir), entries }, journal.last_change(ino))
            }
            Query::Read { offset, len } => (Box::pin(self.serve_read(ino, offset, len)).await?, 0),
            // Only a demotion writes back the kernel's dirty pages.
            Query::Sync if volume.glocks.has_cached_pages(Name::inode(ino)) => {
                (refuse("the kernel has cached pages"), 0)
            }
            Query::Sync => {
                journal.sync_inode(ino).await?;
                (Reply::Done(Outcome::default()), 0)
            }
        })
    }

    /// Returns fewer than `ENTRIES_MAX` entries only at the end of the directory.
    async fn list(&self, dir: &Dinode, mut after: u64) -> Result<Vec<DirEntry>, FsError> {
        check_directory(dir)?;
        let mut entries = Vec::new();
        while entries.len() < ENTRIES_MAX {
            let batch = scan::list(&self.volume, dir, after, ENTRIES_MAX).await?;
            let Some(last) = batch.last() else { break };
            after = last.cookie;
            entries.extend(batch);
        }
        entries.truncate(ENTRIES_MAX);
        Ok(entries)
    }

    /// Also returns the transaction on which the attributes in the reply depend.
    async fn look_up(&self, parent: InodeNo, name: &[u8]) -> Result<(Reply, u64), FsError> {
        let volume = &self.volume;
        let Some(_guard) = volume.glocks.lock_uncommitted_if_granted(Name::inode(parent)).await? else {
            return Ok((Reply::Moved, 0));
        };
        let dir = volume.dinode(parent).await?;
        check_directory(&dir)?;
        let link = match find(volume, &dir, name).await {
            Err(FsError::NotFound) => return Ok((Reply::NotFound, 0)),
            found => found?,
        };
        let Some(guard) = volume.glocks.lock_uncommitted_if_granted(Name::inode(link.ino)).await? else {
            return Ok((Reply::Entry { link, stat: Vec::new() }, 0));
        };
        let dinode = volume.dinode(link.ino).await?;
        check_target(&link, &dinode)?;
        guard.mark_known_to_peer();
        Ok((Reply::Entry { link, stat: glimpse::encode(volume, &dinode) }, guard.served_transaction()))
    }

    async fn apply(
        &self,
        call: &Arc<dyn IncomingCall>,
        (ino, change): (InodeNo, Change<'_>),
        id: CallId,
        caller: Caller,
    ) -> Reply {
        let volume = &self.volume;
        let slot = id.file(volume.block_size()).and_then(|_| self.shipping.served.claim(id.slot));
        let Some(_slot) = slot else { return refuse("its receipt slot is in use or invalid") };
        tracing::debug!(inode = %ino, call = %change, node = %node_id(id.requester()), "serving");
        let served = Arc::new(ServedChange {
            call: Arc::clone(call),
            id,
            target: Name::inode(ino),
            uid: caller.uid,
            cached_source: if let Change::Rename { cached_source, .. } = change { cached_source } else { None },
            outcome: OnceLock::new(),
            transaction: OnceLock::new(),
        });
        let inodes = change.inodes(ino);
        match self.holds_any(&inodes).await {
            Ok(true) => {}
            Ok(false) => return Reply::Moved,
            Err(_) => return Reply::Refused,
        }
        let attempts = self.bounded(volume.restart_if_contended(|| Box::pin(self.run_shipped(ino, change, caller))));
        let result = served::serving(&served, pin!(attempts)).await;
        let Some(outcome) = served.outcome.get() else {
            return self.reply_or_refusal(self.confirm_failure(&inodes, result.map(drop)).await);
        };
        self.handle_error(&result);
        let Some(&transaction) = served.transaction.get() else { return Reply::Unknown };
        let done = match result {
            Ok(Applied::Written { size_bytes }) => Outcome { formal: size_bytes, ..*outcome },
            _ => *outcome,
        };
        let pinned_file = async {
            let Ok(Applied::Created(attr, _held)) = result else { return None };
            self.has_requester_pinned(&**call, attr.ino, id).await.then_some(attr)
        };
        match join(self.commit_served(transaction), pinned_file).await {
            (false, _) => Reply::Unknown,
            (true, None) => Reply::Done(done),
            (true, Some(attr)) => {
                Reply::Created { outcome: *outcome, stat: glimpse::encode_attr(outcome.formal, &attr) }
            }
        }
    }

    /// Returns whether the transaction has become recoverable.
    async fn commit_served(&self, transaction: u64) -> bool {
        let awaited = if mutant!(ShippedChangeBeforeCommit) { 0 } else { transaction };
        let committed = self.volume.journal.make_recoverable(awaited).await;
        self.volume.glocks.end_served_commit(transaction, committed.is_ok());
        self.handle_error(&committed);
        committed.is_ok()
    }

    async fn run_shipped(&self, ino: InodeNo, change: Change<'_>, caller: Caller) -> Result<Applied<'_>, FsError> {
        let volume = &self.volume;
        match change {
            Change::Write { offset, data } => {
                let flags = WriteFlags { append: offset.is_none(), ..WriteFlags::default() };
                let request = WriteRequest { ino, flags, caller, is_cached: false };
                let written = ops::data::write(volume, request, offset.unwrap_or(0), data).await?;
                return Ok(Applied::Written { size_bytes: written.size_bytes });
            }
            Change::Create { name, permissions } => {
                let attr = ops::create::create(volume, ino, name, NewInode::file(permissions, caller)).await?;
                return Ok(Applied::Created(attr, volume.refs.adopt(attr.ino)));
            }
            Change::Unlink { name } => ops::unlink::unlink(volume, ino, name).await?,
            Change::Rename { from, name, new_name, replaces, .. } => {
                let (from, to) = (EntryLocation { dir: from, name }, EntryLocation { dir: ino, name: new_name });
                let mode = if replaces { RenameMode::Replace } else { RenameMode::NoReplace };
                ops::rename::rename(volume, Rename { from, to, mode, whiteout: false, caller }).await?;
            }
        }
        Ok(Applied::Other)
    }

    /// The reply to a change that has had no effect. The directory entries that have made it fail are durable first.
    async fn confirm_failure(&self, inodes: &[InodeNo], result: Result<(), FsError>) -> Result<Reply, FsError> {
        let reply = match result {
            Err(FsError::NotFound) => Reply::NotFound,
            Err(FsError::Exists) => Reply::Exists,
            result => return result.map(|()| Reply::Refused),
        };
        let journal = &self.volume.journal;
        journal.make_recoverable(inodes.iter().map(|ino| journal.last_change(*ino)).max().unwrap_or(0)).await?;
        Ok(reply)
    }

    /// The change has had its reply, or its session has ended. Unless it holds its slot now, it can no longer take
    /// effect.
    async fn show_receipt(&self, call: &dyn IncomingCall, jid: u32, id: CallId) -> Result<Reply, FsError> {
        let is_final = jid == self.volume.journal.jid() && call.is_current() && call.is_sender_or_gone(id.requester());
        let slot = is_final.then(|| self.shipping.served.claim(id.slot));
        let Some(_slot) = slot.flatten() else { return Ok(Reply::Unknown) };
        Ok(match self.own_receipt(id).await? {
            Finding::Applied(outcome) => Reply::Done(outcome),
            Finding::Absent => Reply::NotFound,
            Finding::Reused => Reply::Exists,
        })
    }
}

/// Logs the reason for a refusal. The call itself is logged with its reply.
pub(super) fn refuse(reason: impl Display) -> Reply {
    tracing::debug!(reason = reason.to_string(), "call refused");
    Reply::Refused
}

fn trace_reply(request: &[u8], reply: &Reply) {
    if tracing::enabled!(tracing::Level::DEBUG)
        && let Some(call) = Request::decode(request)
    {
        tracing::debug!(inode = call.inode().map(InodeNo::get), %call, %reply, "call served");
    }
}
