//! The streams of one incarnation: the real [`Link`] for each peer, over simulated connections without encryption.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use node::runtime::platform::Mesh;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use transport::identity::NodeId;
use transport::link::{Input, Link, Output, SendError};
use transport::mesh::{Config, Handler, PeerError};

use super::executor::{MS, Micros};
use super::network::machine_at;
use super::process::Process;

/// The interval at which links get the time and peers are dialled.
const TICK: Duration = Duration::from_millis(100);

pub(super) struct Streams {
    process: Arc<Process>,
    config: Config,
    state: Mutex<State>,
    work: Notify,
}

#[derive(Default)]
struct State {
    peers: BTreeMap<u16, Peer>,
    inbox: VecDeque<(Origin, Packet)>,
    next_session: u64,
    is_stopped: bool,
}

struct Peer {
    link: Link,
    machine: Option<usize>,
    connection: Option<Connection>,
    dial_at: Micros,
}

/// One end of a connection. Dropping it closes the connection.
struct Connection {
    id: u64,
    sender: mpsc::UnboundedSender<(Micros, Packet)>,
}

#[derive(Clone, Copy)]
struct Origin {
    node: NodeId,
    connection: u64,
}

enum Packet {
    Open(Connection),
    Frame(Bytes),
    Close,
}

impl Streams {
    pub(super) fn start(process: Arc<Process>, config: Config, handler: Arc<dyn Handler>) -> Arc<Self> {
        let state = Mutex::new(State { next_session: config.session_first, ..State::default() });
        let streams = Arc::new(Self { process, config, state, work: Notify::new() });
        streams.process.clock.spawn(Arc::clone(&streams).serve(handler));
        streams
    }

    /// Breaks all connections, as a reset by a firewall does.
    pub(super) fn reset(&self) {
        for peer in self.state.lock().peers.values_mut() {
            self.disconnect(peer);
        }
        self.work.notify_one();
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.process.clock.now().0)
    }

    async fn serve(self: Arc<Self>, handler: Arc<dyn Handler>) {
        while !self.state.lock().is_stopped {
            self.receive();
            while let Some(output) = self.next_output() {
                match output {
                    Output::Message { from, bytes } => {
                        if let Err(violation) = handler.message(from, &bytes) {
                            self.process.sim.fail(format!("node {from} violated the protocol: {}", violation.why));
                        }
                    }
                    Output::Event(event) => handler.event(event),
                    Output::Close { .. } => {}
                }
            }
            self.state.lock().peers.values_mut().for_each(|peer| self.transmit(peer));
            self.process.clock.timeout(TICK, self.work.notified()).await;
        }
    }

    fn receive(self: &Arc<Self>) {
        let state = &mut *self.state.lock();
        if let Some((origin, packet)) = state.inbox.pop_front() {
            self.work.notify_one();
            let peer = state.peers.get_mut(&origin.node.slot);
            let peer = peer.filter(|peer| peer.connection.as_ref().is_some_and(|known| known.id == origin.connection));
            match (packet, peer) {
                (Packet::Open(connection), _) => self.connect(self.peer(state, origin.node), origin.node, connection),
                (Packet::Frame(frame), Some(peer)) => peer.link.handle(Input::Frame(frame), self.now()),
                (Packet::Close, Some(peer)) => self.disconnect(peer),
                _ => {}
            }
            return;
        }
        for peer in state.peers.values_mut() {
            peer.link.handle(Input::DeadlinePassed, self.now());
            if peer.connection.is_none() && peer.dial_at <= self.process.sim.now() {
                self.dial(peer);
            }
        }
    }

    fn next_output(&self) -> Option<Output> {
        self.state.lock().peers.values_mut().find_map(|peer| {
            let output = peer.link.poll_output()?;
            if matches!(output, Output::Close { .. }) {
                self.transmit(peer);
                self.disconnect(peer);
            }
            Some(output)
        })
    }

    fn transmit(&self, peer: &mut Peer) {
        let (Some(connection), mut frame) = (&peer.connection, Vec::new()) else { return };
        while peer.link.poll_frame(self.now(), &mut frame) {
            connection.sender.send((self.arrival(), Packet::Frame(std::mem::take(&mut frame).into()))).ok();
        }
    }

    fn arrival(&self) -> Micros {
        let sim = &self.process.sim;
        sim.now() + sim.between(20, if sim.chance(3) { 10 * MS } else { 300 })
    }

    fn peer<'a>(&self, state: &'a mut State, node: NodeId) -> &'a mut Peer {
        state.peers.entry(node.slot).or_insert_with(|| Peer {
            link: Link::new(self.config.link.clone(), state.next_session, node),
            machine: None,
            connection: None,
            dial_at: self.next_dial(node),
        })
    }

    /// The node with the lower slot dials first.
    fn next_dial(&self, node: NodeId) -> Micros {
        let sim = &self.process.sim;
        sim.now() + if self.node().slot < node.slot { sim.between(0, 1) * MS } else { sim.between(100 * MS, 400 * MS) }
    }

    fn dial(self: &Arc<Self>, peer: &mut Peer) {
        let (sim, own) = (&self.process.sim, self.process.machine);
        let machine = peer.machine.filter(|&to| sim.reaches(own, to) && sim.reaches(to, own));
        let listener = machine.and_then(|machine| sim.process(machine)?.port.listener.lock().upgrade());
        let is_wanted =
            |listener: &Arc<Self>| listener.node().slot == peer.link.peer().slot && !Arc::ptr_eq(listener, self);
        let Some(listener) = listener.filter(is_wanted) else { return };
        let id = sim.rng().next_u64();
        let connection = self.wire(&listener, id);
        connection.sender.send((self.arrival(), Packet::Open(listener.wire(self, id)))).ok();
        self.connect(peer, listener.node(), connection);
    }

    fn connect(&self, peer: &mut Peer, node: NodeId, connection: Connection) {
        peer.connection = Some(connection);
        peer.link.handle(Input::Connected { peer: node }, self.now());
    }

    fn disconnect(&self, peer: &mut Peer) {
        if peer.connection.take().is_some() {
            peer.link.handle(Input::Disconnected, self.now());
            peer.dial_at = self.next_dial(peer.link.peer()) + 20 * MS;
        }
    }

    /// One direction of a connection. It holds packets back during a partition, and loses those of a dead sender.
    fn wire(&self, target: &Arc<Self>, id: u64) -> Connection {
        let (sender, mut packets) = mpsc::unbounded_channel::<(Micros, Packet)>();
        let (source, to, target) = (Arc::clone(&self.process), target.process.machine, Arc::downgrade(target));
        let origin = Origin { node: self.node(), connection: id };
        self.process.sim.spawn(async move {
            let sim = &source.sim;
            while let Some((arrival, packet)) = packets.recv().await {
                sim.sleep(arrival.saturating_sub(sim.now())).await;
                sim.until(50 * MS, || sim.reaches(source.machine, to)).await;
                if !source.is_running() {
                    break;
                }
                deliver(&target, origin, packet);
            }
            if source.has_power() && sim.reaches(source.machine, to) {
                deliver(&target, origin, Packet::Close);
            }
        });
        Connection { id, sender }
    }
}

fn deliver(target: &Weak<Streams>, origin: Origin, packet: Packet) {
    let Some(target) = target.upgrade() else { return };
    let mut state = target.state.lock();
    if !state.is_stopped {
        state.inbox.push_back((origin, packet));
        target.work.notify_one();
    }
}

impl Mesh for Streams {
    fn node(&self) -> NodeId {
        self.config.credentials.node
    }

    fn set_peer(&self, node: NodeId, addresses: Vec<SocketAddr>) -> Result<(), PeerError> {
        let mut state = self.state.lock();
        let peer = self.peer(&mut state, node);
        peer.link.handle(Input::Expected { peer: node }, self.now());
        self.work.notify_one();
        if peer.link.peer() != node {
            return Err(PeerError::Older(peer.link.peer()));
        }
        peer.machine = addresses.first().map(|address| machine_at(address.ip()));
        Ok(())
    }

    fn remove_peer(&self, slot: u16) {
        let mut state = self.state.lock();
        if let Some(peer) = state.peers.remove(&slot) {
            state.next_session = state.next_session.max(peer.link.session() + 1);
        }
    }

    fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        self.work.notify_one();
        self.state.lock().peers.get_mut(&to.slot).ok_or(SendError::Gone)?.link.send(to, message)
    }

    fn room(&self, to: NodeId, bytes: usize) -> BoxFuture<'_, Result<(), SendError>> {
        let has_room = move || {
            let state = self.state.lock();
            let peer = state.peers.get(&to.slot).filter(|peer| peer.link.peer() == to);
            peer.map(|peer| peer.link.has_space(bytes)).ok_or(SendError::Gone)
        };
        Box::pin(async move {
            while !has_room()? {
                self.process.clock.sleep(TICK).await;
            }
            Ok(())
        })
    }

    fn peers(&self) -> Vec<(NodeId, bool)> {
        self.state.lock().peers.values().map(|peer| (peer.link.peer(), peer.link.is_up())).collect()
    }

    fn stop(&self) {
        *self.state.lock() = State { is_stopped: true, ..State::default() };
        *self.process.port.listener.lock() = Weak::new();
        self.work.notify_one();
    }
}
