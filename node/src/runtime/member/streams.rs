//! Maintains the streams to the other members, and passes the messages that arrive on them to the node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddrV6;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::id::{NodeId, Span, Tick};
use transport::identity::VolumeId;
use transport::link::{PeerEvent, Reason};
use transport::mesh;
use transport::secure::{Credentials, PreSharedKey};

use super::backlog::{self, Backlog};
use super::{Member, State, WeakMember, address};
use crate::engine::frame::{CALL, REPLY};
use crate::engine::io::{Input, Output};
use crate::runtime::platform::Mesh;

/// The interval between frames on an idle stream. Release 0.1.0 reconnects after 1 s without one.
const KEEPALIVE: Duration = Duration::from_millis(400);

/// A connection is unstable if it has broken twice within this time, or has been down for half of it.
const UNSTABLE: Span = Span::ms(8000);

/// The streams of one incarnation.
#[derive(Default)]
pub(super) struct PeerStreams {
    mesh: Option<Arc<dyn Mesh>>,
    pub(super) backlog: Backlog,
    /// The peers that need a stream, with their addresses.
    peers: Vec<(dlm::NodeId, Vec<SocketAddrV6>)>,
    /// The nodes with a connection. A new member may connect before this node learns of its admission.
    up: BTreeSet<dlm::NodeId>,
    /// Peers without a connection, and since when.
    down: BTreeMap<dlm::NodeId, Tick>,
    /// The times of the last two broken connections to each peer.
    breaks: BTreeMap<dlm::NodeId, [Option<Tick>; 2]>,
    /// The peers that have caused the end of their own stream, each with the reason.
    blamed: BTreeMap<dlm::NodeId, String>,
}

impl PeerStreams {
    pub(super) fn begin(&mut self, mesh: Arc<dyn Mesh>) {
        self.mesh = Some(mesh);
    }

    pub(super) fn set_keys(&self, current: PreSharedKey, other: Option<PreSharedKey>) {
        if let Some(mesh) = &self.mesh {
            mesh.set_keys(current, other);
        }
    }

    /// Closes all streams, because this incarnation has ended.
    pub(super) fn end(&mut self) {
        if let Some(mesh) = self.mesh.take() {
            mesh.stop();
        }
        self.backlog.clear();
        self.up.clear();
        self.down.clear();
        self.blamed.clear();
    }

    /// Records that `peer` has caused the end of its stream. Each further message from it is rejected with `why`.
    pub(super) fn blame(&mut self, peer: dlm::NodeId, why: String) {
        self.blamed.insert(peer, why);
    }

    pub(super) fn is_blamed(&self, peer: dlm::NodeId) -> bool {
        self.blamed.contains_key(&peer)
    }

    /// Whether `peer` has had no connection for at least `time`.
    pub(super) fn is_down_for(&self, peer: dlm::NodeId, time: Span, now: Tick) -> bool {
        self.down.get(&peer).is_some_and(|since| now.since(*since) >= time)
    }

    fn set_connected(&mut self, peer: dlm::NodeId, is_connected: bool, now: Tick) {
        if is_connected {
            self.up.insert(peer);
            self.down.remove(&peer);
            return;
        }
        self.up.remove(&peer);
        if self.peers.iter().any(|(node, _)| *node == peer) {
            self.down.entry(peer).or_insert(now);
        }
    }

    pub(super) fn is_current(&self, node: transport::identity::NodeId) -> bool {
        self.mesh.as_ref().is_some_and(|current| current.node() == node)
    }

    /// Sends a message, in order. A peer whose backlog overflows loses its stream, and so has to leave. Otherwise the
    /// other nodes would wait for it indefinitely, or run out of memory.
    pub(super) fn send(&mut self, member: &Member, to: dlm::NodeId, message: Bytes) {
        let Some(mesh) = self.mesh.as_ref().filter(|_| !self.is_blamed(to)) else { return };
        if self.backlog.send(member, mesh, to, message).is_err() {
            let mesh = Arc::clone(mesh);
            self.disconnect(&*mesh, to);
        }
    }

    fn disconnect(&mut self, mesh: &dyn Mesh, to: dlm::NodeId) {
        let why = format!("node {to} is not reading its messages (over {} MiB queued)", backlog::BYTES_MAX >> 20);
        tracing::error!(node = %to, reason = %why, "disconnecting peer; it will leave the cluster");
        self.blame(to, why);
        self.backlog.discard(to);
        // The next connection begins a new stream, which shows the peer that it has lost messages.
        mesh.remove_peer(to.slot);
        if let Some((_, addresses)) = self.peers.iter().find(|(node, _)| *node == to) {
            add_peer(mesh, to, addresses);
        }
    }

    pub(super) fn set_peers(&mut self, peers: Vec<(dlm::NodeId, Vec<SocketAddrV6>)>, now: Tick) {
        let before = std::mem::replace(&mut self.peers, peers);
        self.breaks.retain(|node, _| self.peers.iter().any(|(peer, _)| peer == node));
        self.down.retain(|node, _| self.peers.iter().any(|(peer, _)| peer == node));
        for (peer, _) in self.peers.iter().filter(|(peer, _)| !self.up.contains(peer)) {
            self.down.entry(*peer).or_insert(now);
        }
        let Some(mesh) = self.mesh.as_deref() else { return };
        // Only former peers are removed. Any other connected node may have learned of its admission before this node
        // has.
        for (gone, _) in before.iter().filter(|(node, _)| !self.peers.iter().any(|(peer, _)| peer.slot == node.slot)) {
            // The next incarnation in the slot may have connected already, before this node learns of its admission.
            if !is_replaced(mesh, transport_node(*gone)) {
                mesh.remove_peer(gone.slot);
            }
        }
        for (node, addresses) in &self.peers {
            add_peer(mesh, *node, addresses);
        }
    }
}

/// Whether a later incarnation has connected from the slot of `peer`. `peer` has then ended, even if no epoch here says
/// so yet.
fn is_replaced(mesh: &dyn Mesh, peer: transport::identity::NodeId) -> bool {
    mesh.peers().iter().any(|(now, _)| now.slot == peer.slot && now.generation > peer.generation)
}

fn add_peer(mesh: &dyn Mesh, node: dlm::NodeId, addresses: &[SocketAddrV6]) {
    let addresses = addresses.iter().map(address).collect();
    if let Err(error) = mesh.set_peer(transport_node(node), addresses) {
        tracing::warn!(%node, %error, "cannot add peer");
    }
}

impl State {
    /// Handles the end of a stream. No message may be lost between two live members, so the locks of one of them are
    /// now void: those of the peer if it is to blame, otherwise those of this node.
    fn stream_ended(&mut self, own: transport::identity::NodeId, peer: transport::identity::NodeId) {
        if self.streams.mesh.as_deref().is_none_or(|mesh| mesh.node() != own || is_replaced(mesh, peer)) {
            return;
        }
        let streams = &self.streams;
        let lost = streams.peers.iter().map(|(node, _)| *node).find(|node| transport_node(*node) == peer);
        if let Some(peer) = lost.filter(|peer| !streams.is_blamed(*peer)) {
            self.queue.push_event(Output::StreamLost { peer });
        }
    }
}

impl Member {
    pub(crate) fn is_unstable(&self, peer: NodeId) -> bool {
        let streams = &self.0.state.lock().streams;
        let peer = crate::engine::lock_node(peer);
        let now = self.now();
        // Connections that replace each other within a moment have not timed out.
        let breaks = streams.breaks.get(&peer).and_then(|[first, last]| first.zip(*last));
        let keeps_breaking =
            breaks.is_some_and(|(first, last)| now.since(first) < UNSTABLE && last.since(first) > UNSTABLE.part(1, 8));
        keeps_breaking || streams.is_down_for(peer, UNSTABLE.part(1, 2), now)
    }

    /// Sends a call or a reply, unless the incarnation `own` has ended. Returns whether it has been sent.
    pub(crate) fn send_call(&self, own: dlm::NodeId, to: dlm::NodeId, message: Vec<u8>) -> bool {
        let streams = &mut self.0.state.lock().streams;
        let is_current = streams.is_current(transport_node(own));
        if is_current {
            streams.send(self, to, Bytes::from(message));
            streams.backlog.end_burst();
        }
        is_current
    }

    /// Begins to accept streams for a new incarnation.
    pub(super) fn connect(&self, node: NodeId, key: [u8; 32]) -> io::Result<Arc<dyn Mesh>> {
        let seal = &self.0.area.header().seal;
        let name = crate::engine::lock_node(node);
        let credentials =
            Credentials { key: PreSharedKey(key), volume: VolumeId(seal.cluster), node: transport_node(name) };
        let mut config = mesh::Config::new(credentials, self.now().0);
        config.link.keepalive = KEEPALIVE;
        config.link.silence = KEEPALIVE * 5;
        self.0.network.listen(config, Arc::new(StreamReceiver { member: self.downgrade(), node: transport_node(name) }))
    }
}

pub(super) fn transport_node(node: dlm::NodeId) -> transport::identity::NodeId {
    transport::identity::NodeId { slot: node.slot, generation: u64::from(node.generation) }
}

/// The reverse of [`transport_node`]. `None` if the generation is out of range.
fn lock_manager_node(node: transport::identity::NodeId) -> Option<dlm::NodeId> {
    Some(dlm::NodeId { slot: node.slot, generation: node.generation.try_into().ok()? })
}

/// Receives the streams of the incarnation `node`.
struct StreamReceiver {
    member: WeakMember,
    node: transport::identity::NodeId,
}

impl StreamReceiver {
    fn note_connection(&self, peer: transport::identity::NodeId, is_up: bool) {
        if let (Some(member), Some(peer)) = (self.member.upgrade(), lock_manager_node(peer)) {
            member.update(|state| {
                if state.streams.is_current(self.node) {
                    state.streams.set_connected(peer, is_up, member.now());
                }
            });
        }
    }
}

impl mesh::Handler for StreamReceiver {
    fn message(&self, from: transport::identity::NodeId, message: &Bytes) -> Result<(), mesh::ProtocolViolation> {
        let Some(member) = self.member.upgrade() else { return Ok(()) };
        let Some(from) = lock_manager_node(from) else {
            return Err(mesh::ProtocolViolation { why: "invalid generation number".to_owned() });
        };
        // Ignores a message to an earlier incarnation, and one that follows lost messages.
        let is_accepted = |state: &State| state.streams.is_current(self.node) && !state.streams.is_blamed(from);
        if !matches!(message.last(), Some(&(CALL | REPLY))) {
            member.update(|state| {
                if is_accepted(state) {
                    state.node.handle(Input::Frame { from, bytes: message.to_vec() }, member.now());
                }
            });
        } else if is_accepted(&member.0.state.lock())
            && let Some(own) = lock_manager_node(self.node)
        {
            member.0.client.on_call(&member, own, from, message);
        }
        let why = member.0.state.lock().streams.blamed.get(&from).cloned();
        why.map_or(Ok(()), |why| Err(mesh::ProtocolViolation { why }))
    }

    /// A machine that was reverted has outdated lock tables, from which it must grant nothing. Its connections are
    /// broken, and it makes no new ones until it has checked its slot.
    fn admits_connections(&self) -> bool {
        self.member.upgrade().is_some_and(|member| !member.has_unchecked_pause() && !member.is_reverted())
    }

    fn event(&self, event: PeerEvent) {
        match event {
            PeerEvent::Up { peer, .. } => {
                tracing::debug!(node = %peer, "connected to peer");
                self.note_connection(peer, true);
            }
            PeerEvent::Down { peer, reason } => {
                tracing::debug!(node = %peer, %reason, "disconnected from peer");
                self.note_connection(peer, false);
                if let (Some(member), Some(peer)) = (self.member.upgrade(), lock_manager_node(peer))
                    && reason != Reason::Replaced
                {
                    let mut state = member.0.state.lock();
                    let breaks = state.streams.breaks.entry(peer).or_default();
                    *breaks = [breaks[1], Some(member.now())];
                }
            }
            PeerEvent::Ended { peer, unacknowledged } => {
                tracing::warn!(node = %peer, lost_messages = unacknowledged, "session with peer ended");
                if let Some(member) = self.member.upgrade() {
                    member.update(|state| state.stream_ended(self.node, peer));
                }
            }
            PeerEvent::Unreachable { peer, why } => {
                tracing::info!(node = %peer, reason = %why, "peer is unreachable");
            }
        }
    }
}

#[cfg(test)]
#[path = "streams_test.rs"]
mod tests;
