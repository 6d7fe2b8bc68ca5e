//! Carries the filesystem's calls between members, and matches the replies to them.
//!
//! A message consists of the filesystem's bytes, a tag (u64, little-endian) and the type of the frame.
//!
//! An *inquiry* is a call for the operator's commands. The frontend answers it from memory, so the reply does not wait
//! for the filesystem. A node that is still mounting sends an empty reply.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster::epoch::Epoch;
use cluster::id::{NodeId, Tick};
use fs_core::format::log::Writer;
use fs_core::glock::calls::{CallChannel, Delivery, IncomingCall, MESSAGE_BYTES_MAX, Members, Session};
use fs_core::glock::service::Name;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::locks::{ClusterLocks, WARN_INTERVAL, writer};
use super::member::{Member, WeakMember};
use super::{ClusterHandle, Frontend};
use crate::engine::frame::{CALL, REPLY};

/// The most calls of peers that wait for the filesystem. Further ones get an empty reply.
const QUEUED_MAX: usize = 128;

/// The first byte of an inquiry. No call of the filesystem starts with it.
const INQUIRY: u8 = 255;
/// The first byte of a call between frontends. The filesystem of the previous release refuses it as unknown.
pub const FRONTEND_CALL: u8 = 31;

type InquiryHandler = Arc<dyn Fn(&[u8]) -> Vec<u8> + Send + Sync>;

const _: () = assert!(MESSAGE_BYTES_MAX + size_of::<u64>() < transport::link::MESSAGE_BYTES_MAX);

/// The calls in flight, in both directions.
#[derive(Default)]
pub(super) struct Calls {
    state: Mutex<State>,
    arrived: Notify,
    inquiry_handler: OnceLock<InquiryHandler>,
}

#[derive(Default)]
struct State {
    last_tag: u64,
    pending: BTreeMap<u64, PendingCall>,
    queued: VecDeque<PeerCall>,
    is_refusing: bool,
    has_ended: bool,
}

struct PendingCall {
    session: Session,
    /// `None` for an inquiry.
    name: Option<Name>,
    since: Tick,
    reply: oneshot::Sender<Vec<u8>>,
}

struct PeerCall {
    member: WeakMember,
    session: Session,
    tag: u64,
    request: Vec<u8>,
}

/// Forgets a call when its requester stops waiting.
struct PendingGuard<'a>(&'a Calls, u64);

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().pending.remove(&self.1);
    }
}

fn encode(bytes: &[u8], tag: u64, kind: u8) -> Vec<u8> {
    [bytes, &tag.to_le_bytes(), &[kind]].concat()
}

fn writer_of(node: dlm::NodeId) -> Writer {
    Writer { slot: node.slot.into(), generation: node.generation }
}

fn node_of(writer: Writer) -> dlm::NodeId {
    dlm::NodeId { slot: writer.slot.try_into().unwrap_or(u16::MAX), generation: writer.generation }
}

fn is_member(node: Writer, epoch: &Epoch) -> bool {
    epoch.members.iter().any(|member| writer(*member) == node)
}

fn exists_in(session: Session, epoch: &Epoch) -> bool {
    is_member(session.own, epoch) && is_member(session.peer, epoch)
}

fn exists(session: Session, member: &Member) -> bool {
    member.inspect(|node| exists_in(session, node.membership().epoch()))
}

impl Calls {
    /// Handles a call or a reply from the peer `from`.
    pub(super) fn receive(
        &self,
        member: &Member,
        frontend: &dyn Frontend,
        (own, from): (dlm::NodeId, dlm::NodeId),
        message: &[u8],
    ) {
        let Some((&kind, rest)) = message.split_last() else { return };
        let Some((bytes, tag)) = rest.split_last_chunk() else { return };
        let (session, tag) = (Session::new(writer_of(own), writer_of(from)), u64::from_le_bytes(*tag));
        let mut state = self.state.lock();
        if kind == REPLY {
            let is_expected = state.pending.get(&tag).is_some_and(|call| call.session == session);
            if let Some(call) = is_expected.then(|| state.pending.remove(&tag)).flatten() {
                drop(state);
                call.reply.send(bytes.to_vec()).ok();
            }
            return;
        }
        let call = PeerCall { member: member.downgrade(), session, tag, request: bytes.to_vec() };
        if bytes.first() == Some(&FRONTEND_CALL) {
            drop(state);
            return frontend.on_call(Box::new(call));
        }
        if bytes.first() == Some(&INQUIRY) {
            drop(state);
            let Some(handler) = self.inquiry_handler.get().cloned() else { return call.reply(&[]) };
            // A task, because the handler inspects the member.
            return member
                .clock()
                .spawn(async move { call.reply(&handler(call.request.get(1..).unwrap_or_default())) });
        }
        if state.queued.len() >= QUEUED_MAX || state.is_refusing {
            let reason = if state.is_refusing { "the node is stopping" } else { "too many calls are queued" };
            drop(state);
            tracing::debug!(node = %from, reason, "call refused");
            return call.reply(&[]);
        }
        state.queued.push_back(call);
        drop(state);
        self.arrived.notify_one();
    }

    /// Ends the waits of the sessions that `epoch` has ended.
    pub(super) fn enter_epoch(&self, epoch: &Epoch) {
        self.state.lock().pending.retain(|_, call| exists_in(call.session, epoch));
    }

    /// Ends all waits, because this incarnation has been evicted.
    pub(super) fn end_sessions(&self) {
        self.state.lock().pending.clear();
    }

    /// As `end_sessions`, and refuses all further calls.
    pub(super) fn end(&self) {
        self.stop_serving();
        self.state.lock().has_ended = true;
        self.end_sessions();
    }

    fn stop_serving(&self) {
        let queued = {
            let mut state = self.state.lock();
            state.is_refusing = true;
            std::mem::take(&mut state.queued)
        };
        queued.iter().for_each(|call| call.reply(&[]));
    }

    /// The glock and the start of each call that waits for its reply.
    pub(super) fn waits(&self) -> Vec<(Name, Tick)> {
        self.state.lock().pending.values().filter_map(|call| Some((call.name?, call.since))).collect()
    }

    async fn call(&self, member: &Member, session: Session, name: Option<Name>, request: &[u8]) -> Delivery {
        let (sender, mut reply) = oneshot::channel();
        let tag = {
            let mut state = self.state.lock();
            if state.has_ended {
                return Delivery::Unsent;
            }
            state.last_tag += 1;
            let tag = state.last_tag;
            state.pending.insert(tag, PendingCall { session, name, since: member.now(), reply: sender });
            tag
        };
        let _pending = PendingGuard(self, tag);
        // An epoch that ends the session after this check finds the call.
        let is_sendable = request.len() <= MESSAGE_BYTES_MAX && exists(session, member);
        if !is_sendable || !member.send_call(node_of(session.own), node_of(session.peer), encode(request, tag, CALL)) {
            return Delivery::Unsent;
        }
        let lock = name.map(tracing::field::display);
        tracing::trace!(lock, kind = request.first(), "call sent");
        loop {
            if let Some(reply) = member.clock().timeout(WARN_INTERVAL, &mut reply).await {
                tracing::trace!(lock, kind = reply.as_ref().ok().and_then(|it| it.first()), "call ended");
                return reply.map_or(Delivery::Lost, Delivery::Reply);
            }
            let node = node_of(session.peer);
            tracing::warn!(lock, %node, "the holder of a lock has not replied; see 'lunfs status'");
        }
    }
}

impl ClusterHandle {
    /// Answers the inquiries of peers from now on. `handler` must not wait for a glock, the disk or a peer.
    pub fn answer_inquiries(&self, handler: impl Fn(&[u8]) -> Vec<u8> + Send + Sync + 'static) {
        self.core.locks.calls.inquiry_handler.set(Arc::new(handler)).ok();
    }

    /// Sends an inquiry to all other members and victims, and returns their names and replies. A peer has no reply if
    /// it is silent for `limit`, has failed, or runs a release before 0.4.0.
    pub async fn inquire(&self, request: &[u8], limit: Duration) -> Vec<(String, Option<Vec<u8>>)> {
        let (_, present, Some(own)) = self.present() else { return Vec::new() };
        let peers = present.into_iter().filter(|it| it.node != own);
        join_all(peers.map(async |peer| (peer.name, self.inquire_of(peer.node, request, limit).await))).await
    }

    /// As [`ClusterHandle::inquire`], for one peer.
    pub async fn inquire_of(&self, peer: NodeId, request: &[u8], limit: Duration) -> Option<Vec<u8>> {
        let (own, peer) = (self.member.inspect(|node| node.membership().member())?, writer(peer));
        self.member.inspect(|node| node.locks()?.is_settled_with(node_of(peer)).then_some(()))?;
        let request = [&[INQUIRY], request].concat();
        let call = self.core.locks.calls.call(&self.member, Session::new(writer(own), peer), None, &request);
        match self.core.clock.timeout(limit, call).await? {
            Delivery::Reply(reply) => Some(reply),
            _ => None,
        }
    }
}

impl CallChannel for ClusterLocks {
    fn epoch(&self) -> u64 {
        self.member().map_or(0, |member| member.inspect(|node| node.membership().epoch().number))
    }

    fn members(&self) -> Option<Members> {
        self.member().ok()?.inspect(|node| {
            let (epoch, locks) = (node.membership().epoch(), node.locks()?);
            let own = writer_of(locks.me());
            let peers = epoch.members.iter().map(|member| writer(*member)).filter(|peer| *peer != own);
            let session = |peer| locks.is_settled_with(node_of(peer)).then_some(Session::new(own, peer));
            Some(Members::new(epoch.number, peers.map(session).collect::<Option<_>>()?))
        })
    }

    fn holder(&self, name: Name) -> BoxFuture<'_, Option<Session>> {
        Box::pin(async move {
            let &[holder] = self.holders(name).await.as_slice() else { return None };
            self.member().ok()?.inspect(|node| {
                let locks = node.locks().filter(|locks| locks.is_settled_with(holder))?;
                Some(Session::new(writer_of(locks.me()), writer_of(holder)))
            })
        })
    }

    fn call<'a>(&'a self, session: Session, name: Name, request: &'a [u8]) -> BoxFuture<'a, Delivery> {
        Box::pin(async move {
            match self.member() {
                Ok(member) => self.calls.call(&member, session, Some(name), request).await,
                Err(_) => Delivery::Unsent,
            }
        })
    }

    fn next_call(&self) -> BoxFuture<'_, Box<dyn IncomingCall>> {
        Box::pin(async move {
            loop {
                let next = self.calls.state.lock().queued.pop_front();
                if let Some(call) = next {
                    return Box::new(call) as Box<dyn IncomingCall>;
                }
                self.calls.arrived.notified().await;
            }
        })
    }

    fn stop_serving(&self) {
        self.calls.stop_serving();
    }
}

impl IncomingCall for PeerCall {
    fn request(&self) -> &[u8] {
        &self.request
    }

    fn is_current(&self) -> bool {
        self.member.upgrade().is_some_and(|member| exists(self.session, &member))
    }

    fn session(&self) -> Session {
        self.session
    }

    fn is_sender_or_gone(&self, node: Writer) -> bool {
        let is_gone = |member: Member| member.inspect(|own| !is_member(node, own.membership().epoch()));
        node == self.session.peer || self.member.upgrade().is_some_and(is_gone)
    }

    fn reply(&self, reply: &[u8]) {
        if let Some(member) = self.member.upgrade() {
            member.send_call(node_of(self.session.own), node_of(self.session.peer), encode(reply, self.tag, REPLY));
        }
    }
}
