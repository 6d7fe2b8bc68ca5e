//! Streams to the other members, and what comes over them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddrV6;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::id::{NodeId, Span, Tick};
use transport::identity::VolumeId;
use transport::link::Reason;
use transport::mesh;
use transport::secure::{Credentials, PreSharedKey};

use super::backlog::{self, Backlog};
use super::{Member, State, WeakMember, address};
use crate::engine::io::{Input, Output};
use crate::runtime::platform::{Mesh, StreamHandler};

/// The interval between frames on an idle stream. Release 0.1.0 reconnects after 1 s without one.
const KEEPALIVE: Duration = Duration::from_millis(400);

/// A connection is unstable if it has broken twice within this time, or has been down for half of it.
const UNSTABLE: Span = Span::ms(8000);

/// The network of one life.
#[derive(Default)]
pub(super) struct Streams {
    mesh: Option<Arc<dyn Mesh>>,
    pub(super) backlog: Backlog,
    /// To whom streams are needed.
    peers: Vec<(dlm::NodeId, Vec<SocketAddrV6>)>,
    /// Who has one: a new member may connect before this node hears that it is one.
    up: BTreeSet<dlm::NodeId>,
    /// Peers without a connection, and since when.
    down: BTreeMap<dlm::NodeId, Tick>,
    /// The times of the last two broken connections to each peer.
    breaks: BTreeMap<dlm::NodeId, [Option<Tick>; 2]>,
    /// Who is to blame for the end of its stream, and why.
    blamed: BTreeMap<dlm::NodeId, String>,
}

impl Streams {
    pub(super) fn begin(&mut self, mesh: Arc<dyn Mesh>) {
        self.mesh = Some(mesh);
    }

    pub(super) fn set_keys(&self, current: PreSharedKey, other: Option<PreSharedKey>) {
        if let Some(mesh) = &self.mesh {
            mesh.set_keys(current, other);
        }
    }

    /// This life is over.
    pub(super) fn end(&mut self) {
        if let Some(mesh) = self.mesh.take() {
            mesh.stop();
        }
        self.backlog.clear();
        self.up.clear();
        self.down.clear();
        self.blamed.clear();
    }

    /// From now on, whatever this peer sends is answered with the reason why its stream is over.
    pub(super) fn blame(&mut self, peer: dlm::NodeId, why: String) {
        self.blamed.insert(peer, why);
    }

    pub(super) fn is_blamed(&self, peer: dlm::NodeId) -> bool {
        self.blamed.contains_key(&peer)
    }

    /// It has had no connection for so long.
    pub(super) fn is_down_for(&self, peer: dlm::NodeId, time: Span, now: Tick) -> bool {
        self.down.get(&peer).is_some_and(|since| now.since(*since) >= time)
    }

    fn has_connection(&mut self, peer: dlm::NodeId, has: bool, now: Tick) {
        if has {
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

    /// Sends a message, in order. Whoever does not take what is sent loses its stream, and so has to leave: the others would wait for it
    /// for ever, or run out of memory.
    pub(super) fn send(&mut self, member: &Member, to: dlm::NodeId, message: Bytes) {
        let Some(mesh) = self.mesh.as_ref().filter(|_| !self.is_blamed(to)) else { return };
        if self.backlog.send(member, mesh, to, message).is_err() {
            let mesh = Arc::clone(mesh);
            self.cut_off(&*mesh, to);
        }
    }

    fn cut_off(&mut self, mesh: &dyn Mesh, to: dlm::NodeId) {
        let why = format!("node {to} is not reading its messages (over {} MiB queued)", backlog::BYTES_MAX >> 20);
        tracing::error!(node = %to, reason = %why, "disconnecting peer; it will leave the cluster");
        self.blame(to, why);
        self.backlog.forget(to);
        // The next connection begins a new stream, by which it sees that it has lost something.
        mesh.remove_peer(to.slot);
        if let Some((_, addresses)) = self.peers.iter().find(|(node, _)| *node == to) {
            introduce(mesh, to, addresses);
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
        // Who was never named may have heard earlier than this node that it is a member.
        for (gone, _) in before.iter().filter(|(node, _)| !self.peers.iter().any(|(peer, _)| peer.slot == node.slot)) {
            // The next life in its slot may have connected already, before this node hears that it is a member.
            if !is_replaced(mesh, transport_node(*gone)) {
                mesh.remove_peer(gone.slot);
            }
        }
        for (node, addresses) in &self.peers {
            introduce(mesh, *node, addresses);
        }
    }
}

/// A later life has connected from its slot: this one is over, whether or not this node has heard of it.
fn is_replaced(mesh: &dyn Mesh, peer: transport::identity::NodeId) -> bool {
    mesh.peers().iter().any(|(now, _)| now.slot == peer.slot && now.generation > peer.generation)
}

fn introduce(mesh: &dyn Mesh, node: dlm::NodeId, addresses: &[SocketAddrV6]) {
    let addresses = addresses.iter().map(address).collect();
    if let Err(error) = mesh.set_peer(transport_node(node), addresses) {
        tracing::warn!(%node, %error, "cannot add peer");
    }
}

impl State {
    /// Between two members that live nothing may be lost. If it was, the locks of one of them are worth nothing: of the one that is to
    /// blame, else of this one.
    fn stream_ended(&mut self, own: transport::identity::NodeId, peer: transport::identity::NodeId) {
        if self.streams.mesh.as_deref().is_none_or(|mesh| mesh.node() != own || is_replaced(mesh, peer)) {
            return;
        }
        let streams = &self.streams;
        let lost = streams.peers.iter().map(|(node, _)| *node).find(|node| transport_node(*node) == peer);
        if let Some(peer) = lost.filter(|peer| !streams.is_blamed(*peer)) {
            self.queue.tell(Output::StreamLost { peer });
        }
    }
}

impl Member {
    pub(crate) fn is_unstable(&self, peer: NodeId) -> bool {
        let (streams, peer, now) = (&self.0.state.lock().streams, crate::engine::lock_node(peer), self.now());
        // Connections that replace each other within a moment have not timed out.
        let breaks = streams.breaks.get(&peer).and_then(|[first, last]| first.zip(*last));
        let keeps_breaking =
            breaks.is_some_and(|(first, last)| now.since(first) < UNSTABLE && last.since(first) > UNSTABLE.part(1, 8));
        keeps_breaking || streams.is_down_for(peer, UNSTABLE.part(1, 2), now)
    }

    /// The network of a new life.
    pub(super) fn connect(&self, node: NodeId, key: [u8; 32]) -> io::Result<Arc<dyn Mesh>> {
        let seal = &self.0.area.header().seal;
        let name = crate::engine::lock_node(node);
        let credentials =
            Credentials { key: PreSharedKey(key), volume: VolumeId(seal.cluster), node: transport_node(name) };
        let mut config = mesh::Config::new(credentials, self.now().0);
        (config.link.keepalive, config.link.silence) = (KEEPALIVE, KEEPALIVE * 5);
        self.0.network.listen(config, Arc::new(Inbox { member: self.downgrade(), node: transport_node(name) }))
    }
}

pub(super) fn transport_node(node: dlm::NodeId) -> transport::identity::NodeId {
    transport::identity::NodeId { slot: node.slot, generation: u64::from(node.generation) }
}

/// Receives the streams of the incarnation `node`.
struct Inbox {
    member: WeakMember,
    node: transport::identity::NodeId,
}

impl Inbox {
    fn note(&self, peer: transport::identity::NodeId, is_up: bool) {
        if let (Some(member), Ok(generation)) = (self.member.upgrade(), u32::try_from(peer.generation)) {
            let peer = dlm::NodeId { slot: peer.slot, generation };
            member.with(|state| {
                if state.streams.is_current(self.node) {
                    state.streams.has_connection(peer, is_up, member.now());
                }
            });
        }
    }
}

impl StreamHandler for Inbox {
    fn message(&self, from: transport::identity::NodeId, message: &Bytes) -> Result<(), mesh::Nonsense> {
        let Some(member) = self.member.upgrade() else { return Ok(()) };
        let Ok(generation) = u32::try_from(from.generation) else {
            return Err(mesh::Nonsense { why: "invalid generation number".to_owned() });
        };
        let from = dlm::NodeId { slot: from.slot, generation };
        member.with(|state| {
            // Not a message to an earlier life, nor one that follows others that were lost.
            if state.streams.is_current(self.node) && !state.streams.is_blamed(from) {
                state.node.handle(Input::Frame { from, bytes: message.to_vec() }, member.now());
            }
        });
        let why = member.0.state.lock().streams.blamed.get(&from).cloned();
        why.map_or(Ok(()), |why| Err(mesh::Nonsense { why }))
    }

    fn event(&self, event: mesh::Event) {
        match event {
            mesh::Event::Up { peer, .. } => {
                tracing::debug!(node = %peer, "connected to peer");
                self.note(peer, true);
            }
            mesh::Event::Down { peer, reason } => {
                tracing::debug!(node = %peer, %reason, "disconnected from peer");
                self.note(peer, false);
                if let (Some(member), Ok(generation)) = (self.member.upgrade(), u32::try_from(peer.generation))
                    && reason != Reason::Replaced
                {
                    let mut state = member.0.state.lock();
                    let breaks = state.streams.breaks.entry(dlm::NodeId { slot: peer.slot, generation }).or_default();
                    *breaks = [breaks[1], Some(member.now())];
                }
            }
            mesh::Event::Ended { peer, unacknowledged } => {
                tracing::warn!(node = %peer, lost_messages = unacknowledged, "session with peer ended");
                if let Some(member) = self.member.upgrade() {
                    member.with(|state| state.stream_ended(self.node, peer));
                }
            }
            mesh::Event::Unreachable { peer, why } => {
                tracing::info!(node = %peer, reason = %why, "peer is unreachable");
            }
        }
    }
}

#[cfg(test)]
#[path = "streams_test.rs"]
mod tests;
