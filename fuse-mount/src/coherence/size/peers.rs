//! Exchanges watches and sizes with the other members.
//!
//! A call waits for its reply or for the end of its session, so an unresponsive member delays it until its eviction.
//! The receiver needs no glock for its reply.

use std::sync::{Arc, Weak};

use cluster::epoch::Epoch;
use fs_core::glock::calls::{CallChannel, Delivery, IncomingCall, Session};
use fs_core::glock::service::{Kind, Name};
use fuse::{FuseNodeId, Requester};
use futures_util::future::{OptionFuture, join, join_all};
use futures_util::{FutureExt, StreamExt};
use node::runtime::writer;

use super::wire::{FILES_MAX, Message, decode_words, encode_words};
use crate::coherence::cache::{KernelCache, POLL};
use crate::coherence::file::{CallKind, Sample, Task};
use crate::coherence::table::CacheTable;
use crate::coherence::timeouts::CALL_MAX;

/// How many files are refreshed at once. Each can wait for a glock, and the probes of requests must still run.
const REFRESHES_MAX: usize = 8;

impl KernelCache {
    /// Called when the node has become a member.
    pub(crate) fn on_joined(self: &Arc<Self>, channel: Weak<dyn CallChannel>) {
        self.channel.set(channel).ok();
        self.list_watches();
    }

    /// `is_resumed`: this node has become a new incarnation. `has_lost_member`: a member has left or failed.
    pub(crate) fn on_epoch(self: &Arc<Self>, epoch: &Epoch, is_resumed: bool, has_lost_member: bool) {
        let is_member = |node| epoch.members.iter().any(|member| writer(*member) == node);
        let exists = |session: Session| is_member(session.own) && is_member(session.peer);
        let is_refresh_due = {
            let watches = &mut self.table.lock().watches;
            if is_resumed {
                watches.restart();
            }
            watches.keep_sessions(exists);
            watches.may_have_missed |= has_lost_member;
            // Before the recovery of a failed node, its files cannot be read.
            epoch.victims.is_empty() && std::mem::take(&mut watches.may_have_missed)
        };
        self.lift_floors(exists);
        if is_resumed {
            self.list_watches();
            self.send_watches();
        }
        if is_refresh_due && !mutant!(KeepSizeAfterFailure) {
            let cache = Arc::clone(self);
            self.clock.spawn(async move {
                let nodes: Vec<_> = cache.table.lock().watches.own_after(0).collect();
                futures_util::stream::iter(nodes).for_each_concurrent(REFRESHES_MAX, |node| cache.refresh(node)).await;
            });
        }
    }

    /// Lifts the floors of the sessions that have ended.
    fn lift_floors(self: &Arc<Self>, exists: impl Fn(Session) -> bool) {
        let table = self.table.lock();
        for node in table.watches.truncated.iter().copied() {
            for session in table.file(node).truncating_peers().filter(|session| !exists(*session)) {
                let cache = Arc::clone(self);
                self.clock.spawn(async move { cache.lift(node, session, None).await });
            }
        }
    }

    /// The sessions with all other members, once the epoch is settled. `None`: this node has stopped for good.
    async fn sessions(&self) -> Option<Vec<Session>> {
        loop {
            if let Some(members) = self.channel.get()?.upgrade()?.members() {
                return Some(members.peers);
            }
            self.lease.get()?.wait_for_lease().await.ok()?;
            self.clock.sleep(POLL).await;
        }
    }

    /// Returns the peer's reply, or `None` if the session or the mount has ended.
    pub(super) async fn call(&self, session: Session, message: &Message) -> Option<Vec<u8>> {
        let (request, name) = (message.encode(), Name { kind: Kind::Inode, number: message.file() });
        let call = async {
            loop {
                match self.channel.get()?.upgrade()?.call(session, name, &request).await {
                    Delivery::Reply(reply) => return Some(reply),
                    Delivery::Unsent if self.sessions().await?.contains(&session) => self.clock.sleep(POLL).await,
                    Delivery::Unsent | Delivery::Lost => return None,
                }
            }
        };
        self.while_serving(call).await?
    }

    pub(super) async fn call_all(&self, sessions: &[Session], message: &Message) {
        join_all(sessions.iter().map(|session| self.call(*session, message))).await;
    }

    /// Sends `message` to all other members, and waits for their replies.
    pub(in super::super) async fn broadcast(&self, message: &Message) {
        let sessions = self.while_serving(self.sessions()).await.flatten().unwrap_or_default();
        self.call_all(&sessions, message).await;
    }

    /// Asks the earlier members for their watches. Later members announce all of theirs.
    fn list_watches(self: &Arc<Self>) {
        let (cache, incarnation) = (Arc::clone(self), self.table.lock().watches.incarnation);
        self.clock.spawn(async move {
            let sessions = cache.sessions().await.filter(|_| !mutant!(SkipEarlierWatches)).unwrap_or_default();
            join_all(sessions.into_iter().map(|session| cache.list_watches_of(session))).await;
            let watches = &mut cache.table.lock().watches;
            watches.listed = watches.listed.max(Some(incarnation));
            cache.changed.notify_waiters();
        });
    }

    async fn list_watches_of(&self, session: Session) {
        let mut after = 0;
        while let Some(files) = self.call(session, &Message::List { after }).await.as_deref().and_then(decode_words)
            && let Some(last) = files.last().copied().filter(|last| *last > after)
        {
            self.table.lock().watches.note_peer(session, files.into_iter().map(|file| (file, true)));
            after = last;
        }
    }

    /// Starts the task that announces changes of this node's watches, unless it is running. One task keeps them in
    /// order.
    fn send_watches(self: &Arc<Self>) {
        if std::mem::replace(&mut self.table.lock().watches.is_sending, true) {
            return;
        }
        let cache = Arc::clone(self);
        self.clock.spawn(async move {
            loop {
                let changes = {
                    let watches = &mut cache.table.lock().watches;
                    let changes = watches.take_unsent();
                    watches.is_sending = !changes.is_empty();
                    changes
                };
                if changes.is_empty() {
                    return;
                }
                cache.broadcast(&Message::Watch(changes.clone())).await;
                cache.table.lock().watches.note_sent(&changes);
                cache.changed.notify_waiters();
            }
        });
    }

    /// Returns when all members know that this node watches the file, or when the watch has ended again.
    pub(crate) async fn watch(self: &Arc<Self>, node: FuseNodeId) {
        {
            let CacheTable { watches, inodes, .. } = &mut *self.table.lock();
            if watches.is_announced(node) {
                return;
            }
            watches.sweep(inodes.len(), |node| inodes.contains_key(&node));
            watches.watch(node);
        }
        tracing::debug!(inode = node.0, "announcing a watch");
        self.send_watches();
        self.wait_until(|table| table.watches.is_announced(node) || table.watches.own(node).is_none()).await;
    }

    /// Ends the watch of a file that the kernel has evicted. A peer that still counts on it only makes one needless
    /// call, so the next announcement carries that.
    pub(in super::super) fn unwatch_evicted(self: &Arc<Self>, node: FuseNodeId) {
        let mut table = self.table.lock();
        if table.watches.own(node).is_some() && !table.is_known(node) && !table.file(node).is_open() {
            table.watches.unwatch(node);
            let is_full = table.watches.fills_message();
            drop(table);
            if is_full {
                self.send_watches();
            }
        }
    }

    /// Ends the watch of a file that is closed. Returns whether it is open.
    fn keep_watch_if_open(self: &Arc<Self>, node: FuseNodeId) -> bool {
        let mut table = self.table.lock();
        let is_open = table.file(node).is_open() && !table.watches.has_ended;
        if !is_open {
            table.watches.unwatch(node);
            drop(table);
            self.send_watches();
        }
        is_open
    }

    /// Serves a peer's message. Watches, holds and floors begin before this returns, so that they keep their order.
    pub(crate) fn on_call(self: &Arc<Self>, call: Box<dyn IncomingCall>) {
        let (cache, session) = (Arc::clone(self), call.session());
        let work = match Message::decode(call.request()) {
            None => return call.reply(&[]),
            Some(Message::Watch(changes)) => {
                self.table.lock().watches.note_peer(session, changes);
                return call.reply(&[]);
            }
            Some(Message::List { after }) => {
                let files = encode_words(self.table.lock().watches.own_after(after).take(FILES_MAX).map(|it| it.0));
                return call.reply(&files);
            }
            Some(Message::Raise { file, size }) => {
                let node = FuseNodeId(file);
                if !self.keep_watch_if_open(node) {
                    return call.reply(&[]);
                }
                self.with_file(node, |file| file.grow(size));
                async move { cache.raise(Requester::none(), node).await }.boxed()
            }
            Some(Message::Hold { file, waits }) => {
                let node = FuseNodeId(file);
                self.keep_watch_if_open(node);
                self.update_floors(node, |file| file.add_hold(session, self.now() + CALL_MAX));
                let reply = move |is_held| call.reply(if is_held { &[] } else { &[1] });
                return self.clock.spawn(async move { cache.hold(node, session, waits).await }.map(reply));
            }
            Some(Message::Lower { file, size }) => {
                let node = FuseNodeId(file);
                self.update_floors(node, |file| file.set_floor(session, size));
                async move { cache.lower(node, size).await }.boxed()
            }
            Some(Message::Settle { file }) => {
                let node = FuseNodeId(file);
                async move { _ = cache.clock.timeout(CALL_MAX, cache.await_end(node, Task::ApplyingProbe)).await }
                    .boxed()
            }
            Some(Message::Moved { directory, parent, generation, name }) => {
                async move { cache.follow_move(directory, (parent, generation), name).await }.boxed()
            }
            Some(Message::Lift { file, size }) => {
                async move { cache.lift(FuseNodeId(file), session, size).await }.boxed()
            }
        };
        self.clock.spawn(work.map(move |()| call.reply(&[])));
    }

    /// The peers that watch a file. Complete if this node has just changed that file.
    async fn watchers(&self, node: FuseNodeId) -> Vec<Session> {
        self.wait_until(|table| table.watches.is_listed()).await;
        self.table.lock().watches.watchers(node)
    }

    /// Has all kernels raise `i_size` after a change that has left the file with at least `size`. This node's kernel
    /// raises it to `end` when it applies the reply.
    pub(in super::super) async fn spread_growth(
        self: &Arc<Self>,
        requester: &Requester,
        node: FuseNodeId,
        (kind, before): (Option<CallKind>, Sample),
        end: u64,
        size: u64,
    ) {
        let (has_grown, is_watched) = {
            let mut table = self.table.lock();
            // No floor limits this size: the local kernel applies the write in any case.
            table.with_file(node, |file| file.size.grow(size));
            (size > table.file(node).size.high_since(before), table.watches.own(node).is_some())
        };
        // After a FALLOCATE, the kernel zeroes the pages from its own size on. It ignores the end of a write without
        // the inode lock, which it considers an overwrite.
        let needs_store = size > end || is_watched && matches!(kind, None | Some(CallKind::Allocate));
        let raise_own = OptionFuture::from(needs_store.then(|| self.raise(requester, node)));
        if has_grown {
            self.await_growable(node).await;
            join(raise_own, self.raise_peers(node, size)).await;
        }
    }

    pub(super) async fn raise_peers(&self, node: FuseNodeId, size: u64) {
        let watchers = self.watchers(node).await;
        if !watchers.is_empty() && !mutant!(SkipRaise) {
            self.call_all(&watchers, &Message::Raise { file: node.0, size }).await;
        }
    }
}
