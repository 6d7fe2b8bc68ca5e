//! Queues messages for a peer whose stream is full. They wait here in order, up to a limit.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use dlm::NodeId;
use tokio::sync::watch;
use transport::link::SendError;

use super::Member;
use super::streams::transport_node;
use crate::runtime::platform::Mesh;

/// The most bytes that wait for one peer, in addition to those in its stream. Senders of bulk traffic that is not
/// urgent pause at [`LONG_BYTES`], so only a peer that reads nothing, or is about to be evicted, reaches this limit.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// This many of the largest bursts may wait in addition. After a change of membership the lock manager reports all its
/// locks in one step, before the peer can read any. Its backup records follow, and the next epoch can repeat both. A
/// burst is smaller than the lock table that it describes, so that bounds the memory.
pub(super) const BURSTS_MAX: usize = 4;
/// Above this length of a backlog, traffic that is not urgent should pause.
const LONG_BYTES: usize = 1 << 20;
/// The memory that a message takes in addition to its bytes.
const OVERHEAD_BYTES: usize = 64;

/// A peer's backlog would exceed what [`BYTES_MAX`] and [`BURSTS_MAX`] allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Overflow;

#[derive(Debug, Default)]
struct PeerBacklog {
    messages: VecDeque<Bytes>,
    bytes: usize,
    /// The bytes that the node's current step has added, and the most that any one step has added.
    burst_bytes: usize,
    burst_bytes_max: usize,
}

impl PeerBacklog {
    fn push(&mut self, message: Bytes) -> Result<(), Overflow> {
        let cost = message.len().saturating_add(OVERHEAD_BYTES);
        self.burst_bytes = self.burst_bytes.saturating_add(cost);
        self.burst_bytes_max = self.burst_bytes_max.max(self.burst_bytes);
        let bytes = self.bytes.saturating_add(cost);
        if bytes > BYTES_MAX.saturating_add(self.burst_bytes_max.saturating_mul(BURSTS_MAX)) {
            return Err(Overflow);
        }
        self.bytes = bytes;
        self.messages.push_back(message);
        Ok(())
    }

    fn pop(&mut self) {
        if let Some(message) = self.messages.pop_front() {
            self.bytes = self.bytes.saturating_sub(message.len() + OVERHEAD_BYTES);
        }
    }
}

/// The waiting messages, by receiver. Each queue has a task that waits for space in the stream.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    waiting: BTreeMap<NodeId, PeerBacklog>,
    is_long: watch::Sender<bool>,
}

impl Backlog {
    /// Follows whether the backlog of any peer exceeds [`LONG_BYTES`].
    pub(super) fn is_long(&self) -> watch::Receiver<bool> {
        self.is_long.subscribe()
    }

    fn update_is_long(&self) {
        let is_long = self.waiting.values().any(|waiting| waiting.bytes > LONG_BYTES);
        self.is_long.send_if_modified(|was_long| std::mem::replace(was_long, is_long) != is_long);
    }

    /// Sends a message, or queues it until the stream has space.
    pub(super) fn send(
        &mut self,
        member: &Member,
        mesh: &Arc<dyn Mesh>,
        to: NodeId,
        message: Bytes,
    ) -> Result<(), Overflow> {
        if let Some(waiting) = self.waiting.get_mut(&to) {
            waiting.push(message)?;
            self.update_is_long();
            return Ok(());
        }
        match mesh.send(transport_node(to), message.clone()) {
            Ok(()) => {}
            Err(SendError::Full) => {
                let mut waiting = PeerBacklog::default();
                waiting.push(message)?;
                self.waiting.insert(to, waiting);
                member.clock().spawn(send_backlog(member.clone(), Arc::clone(mesh), to));
            }
            // The peer is gone, and the next epoch will omit it.
            Err(error) => tracing::debug!(node = %to, %error, "dropped message to peer"),
        }
        Ok(())
    }

    /// The node has sent all messages of one step.
    pub(super) fn end_burst(&mut self) {
        for waiting in self.waiting.values_mut() {
            waiting.burst_bytes = 0;
        }
    }

    /// Discards the messages for one peer.
    pub(super) fn discard(&mut self, to: NodeId) {
        self.waiting.remove(&to);
        self.update_is_long();
    }

    /// Discards all messages.
    pub(super) fn clear(&mut self) {
        self.waiting.clear();
        self.update_is_long();
    }
}

/// Sends the backlog of `to` as its stream gets space.
async fn send_backlog(member: Member, mesh: Arc<dyn Mesh>, to: NodeId) {
    loop {
        let first = member
            .0
            .state
            .lock()
            .streams
            .backlog
            .waiting
            .get(&to)
            .and_then(|waiting| waiting.messages.front().cloned());
        let Some(first) = first else { return };
        if mesh.room(transport_node(to), first.len()).await.is_err() {
            break;
        }
        let mut state = member.0.state.lock();
        if !state.streams.is_current(mesh.node()) {
            // The backlog now belongs to a later incarnation of this node.
            return;
        }
        let Some(waiting) = state.streams.backlog.waiting.get_mut(&to) else { return };
        while let Some(message) = waiting.messages.front() {
            if mesh.send(transport_node(to), message.clone()).is_err() {
                break;
            }
            waiting.pop();
        }
        if waiting.messages.is_empty() {
            state.streams.backlog.discard(to);
            return;
        }
        state.streams.backlog.update_is_long();
    }
    // The stream has ended. If this incarnation has ended too, its backlog was discarded then.
    let mut state = member.0.state.lock();
    if state.streams.is_current(mesh.node()) {
        state.streams.backlog.discard(to);
    }
}
