//! Messages that the stream to a member has no room for at present. They wait here, in order, up to a bound.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use dlm::NodeId;
use tokio::sync::watch;
use transport::link::SendError;

use super::Member;
use super::streams::transport_node;
use crate::runtime::platform::Mesh;

/// So much waits for one member beside what its stream holds. Who has much to send that nobody waits for stops long before that ([`LONG_BYTES`]), so
/// only who does not read at all, or is about to be evicted, comes to it.
pub(super) const BYTES_MAX: usize = 256 << 20;
/// So many of the largest bursts may wait in addition. After a change of membership the lock manager reports all its
/// locks in one step, before the peer can read any. Its backup records follow, and the next epoch can repeat both.
/// A burst is smaller than the lock table that it describes, so that bounds the memory.
pub(super) const BURSTS_MAX: usize = 4;
/// More than this is no moment to add what can wait.
const LONG_BYTES: usize = 1 << 20;
/// What a message costs beside its bytes.
const OVERHEAD_BYTES: usize = 64;

/// More than [`BYTES_MAX`] and [`BURSTS_MAX`] allow would wait for a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Overflow;

#[derive(Debug, Default)]
struct Waiting {
    messages: VecDeque<Bytes>,
    bytes: usize,
    /// The bytes that the node's current step has added, and the most that one step has.
    burst_bytes: usize,
    burst_bytes_max: usize,
}

impl Waiting {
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

/// Messages by receiver. Each list has a task that waits for room.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    waiting: BTreeMap<NodeId, Waiting>,
    is_long: watch::Sender<bool>,
}

impl Backlog {
    /// Whether more than a little waits for somebody.
    pub(super) fn is_long(&self) -> watch::Receiver<bool> {
        self.is_long.subscribe()
    }

    fn measure(&self) {
        let is_long = self.waiting.values().any(|waiting| waiting.bytes > LONG_BYTES);
        self.is_long.send_if_modified(|was_long| std::mem::replace(was_long, is_long) != is_long);
    }

    /// Sends a message, or keeps it until there is room.
    pub(super) fn send(
        &mut self,
        member: &Member,
        mesh: &Arc<dyn Mesh>,
        to: NodeId,
        message: Bytes,
    ) -> Result<(), Overflow> {
        if let Some(waiting) = self.waiting.get_mut(&to) {
            waiting.push(message)?;
            self.measure();
            return Ok(());
        }
        match mesh.send(transport_node(to), message.clone()) {
            Ok(()) => {}
            Err(SendError::Full) => {
                let mut waiting = Waiting::default();
                waiting.push(message)?;
                self.waiting.insert(to, waiting);
                member.clock().spawn(send_rest(member.clone(), Arc::clone(mesh), to));
            }
            // The next epoch will be without it.
            Err(error) => tracing::debug!(node = %to, %error, "dropped message to peer"),
        }
        Ok(())
    }

    /// The node has sent all messages of one step.
    pub(super) fn end_burst(&mut self) {
        self.waiting.values_mut().for_each(|waiting| waiting.burst_bytes = 0);
    }

    /// What waits for this member is lost.
    pub(super) fn forget(&mut self, to: NodeId) {
        self.waiting.remove(&to);
        self.measure();
    }

    /// Nobody will get them.
    pub(super) fn clear(&mut self) {
        self.waiting.clear();
        self.measure();
    }
}

/// Sends what waits for `to`, as room comes.
async fn send_rest(member: Member, mesh: Arc<dyn Mesh>, to: NodeId) {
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
            // Another life has its own.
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
            state.streams.backlog.forget(to);
            return;
        }
        state.streams.backlog.measure();
    }
    // Nobody is there any more. What was for an earlier life went with it.
    let mut state = member.0.state.lock();
    if state.streams.is_current(mesh.node()) {
        state.streams.backlog.forget(to);
    }
}
