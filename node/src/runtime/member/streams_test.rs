//! Tests of a member's streams, with real sockets on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr};

use block::mem::MemDevice;
use cluster::area::{Area, Seal};
use cluster::engine::io as membership;
use cluster::times::Lease;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use transport::link::PeerEvent;
use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};

use super::*;
use crate::linux::clock::now;
use crate::runtime::member::{Client, Settings};

const SEAL: Seal = Seal { cluster: [5; 16], key: [6; 32] };

struct EventForwarder(UnboundedSender<Output>);

impl Client for EventForwarder {
    fn handle_event(&self, _: &Member, event: Output) {
        // The test may have ended.
        let _: Result<(), _> = self.0.send(event);
    }
}

/// A peer that stops reading after its first message, until the test wakes it.
struct StalledPeer {
    wake: Mutex<std::sync::mpsc::Receiver<()>>,
    events: UnboundedSender<PeerEvent>,
}

impl Handler for StalledPeer {
    fn message(&self, _: transport::identity::NodeId, _: &Bytes) -> Result<(), ProtocolViolation> {
        // An error means that the test has dropped the sender, which wakes the peer for good.
        let _: Result<(), _> = self.wake.lock().recv();
        Ok(())
    }

    fn event(&self, event: PeerEvent) {
        let _: Result<(), _> = self.events.send(event);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn peer_that_stops_reading_loses_its_stream_and_the_sender_stays() {
    let area = Area::create(Arc::new(MemDevice::new(256 << 20)), SEAL, Lease::MIN, &[]).await.unwrap();
    let (sender, mut outputs) = unbounded_channel();
    let settings = Settings {
        area,
        name: "busy".to_owned(),
        port: 0,
        addresses: vec![Ipv4Addr::LOCALHOST.into()],
        is_single_node: false,
        has_private_layer: false,
    };
    let member = Member::join(settings, Arc::new(EventForwarder(sender))).unwrap();
    let me = loop {
        if let Output::Membership(membership::Output::Joined { node, .. }) = outputs.recv().await.unwrap() {
            break crate::engine::lock_node(node);
        }
    };

    let stalled = dlm::NodeId { slot: me.slot + 1, generation: 1 };
    let credentials =
        Credentials { key: PreSharedKey(SEAL.key), volume: VolumeId(SEAL.cluster), node: transport_node(stalled) };
    let (wake, sleep) = std::sync::mpsc::channel();
    let (events, mut peer_events) = unbounded_channel();
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let handler = Arc::new(StalledPeer { wake: Mutex::new(sleep), events });
    let mesh = Mesh::start(Config::new(credentials, 1), any_port, handler).await.unwrap();
    let port = member.port();
    mesh.set_peer(transport_node(me), vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))]).unwrap();
    member.update(|state| state.streams.set_peers(vec![(stalled, Vec::new())], now()));
    while !matches!(peer_events.recv().await.unwrap(), PeerEvent::Up { .. }) {}

    // All clones share one buffer.
    let message = Bytes::from(vec![0; 60_000]);
    let fits = backlog::BYTES_MAX / (message.len() + 64);
    let send =
        |count| member.update(|state| (0..count).for_each(|_| state.streams.send(&member, stalled, message.clone())));
    // The reports on millions of locks come in one step, and again if the next epoch cuts this one short.
    send(2 * fits);
    send(2 * fits);
    assert!(!member.0.state.lock().streams.is_blamed(stalled), "so much may wait");
    assert!(member.wait_for_backlog().now_or_never().is_none(), "what can wait should not be added");
    (0..2 * backlog::BURSTS_MAX).for_each(|_| send(fits));
    assert!(member.0.state.lock().streams.is_blamed(stalled));
    member.wait_for_backlog().await;

    // The peer reads again, and finds that messages are missing.
    drop(wake);
    while !matches!(peer_events.recv().await.unwrap(), PeerEvent::Ended { .. }) {}
    mesh.stop();
    member.input(membership::Input::Leave { clean: true });
    loop {
        match outputs.recv().await.unwrap() {
            Output::StreamLost { peer } => panic!("{peer} is to blame, and this node would leave"),
            Output::Membership(membership::Output::Left { clean }) => break assert!(clean),
            _ => {}
        }
    }
}

/// A firewall may pass datagrams and block streams.
#[test]
fn peer_without_a_connection_is_reported_as_down() {
    let (peer, other) = (dlm::NodeId { slot: 1, generation: 3 }, dlm::NodeId { slot: 2, generation: 1 });
    let (mut streams, began, long) = (PeerStreams::default(), now(), Span::ms(1000));
    streams.set_peers(vec![(peer, Vec::new())], now());
    let later = now().after(long);
    assert!(!streams.is_down_for(peer, long, began) && streams.is_down_for(peer, long, later));
    [peer, other].into_iter().for_each(|node| streams.set_connected(node, true, now()));
    streams.set_peers(vec![(peer, Vec::new()), (other, Vec::new())], now());
    assert!(
        [peer, other].iter().all(|node| !streams.is_down_for(*node, long, later)),
        "it was connected before it was named"
    );
    streams.set_connected(peer, false, now());
    assert!(streams.is_down_for(peer, long, now().after(long)));
    streams.set_peers(vec![(other, Vec::new())], now());
    streams.set_connected(peer, false, now());
    assert!(!streams.is_down_for(peer, long, now().after(long)), "nobody needs it any more");
}

/// A node that rejoins in the same slot may connect before a lagging member learns that its previous incarnation has
/// ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn early_connection_of_a_new_incarnation_loses_no_stream() {
    let area = Area::create(Arc::new(MemDevice::new(256 << 20)), SEAL, Lease::MIN, &[]).await.unwrap();
    let (sender, mut outputs) = unbounded_channel();
    let addresses = vec![Ipv4Addr::LOCALHOST.into()];
    let settings = Settings {
        area,
        name: "behind".to_owned(),
        port: 0,
        addresses,
        is_single_node: false,
        has_private_layer: false,
    };
    let member = Member::join(settings, Arc::new(EventForwarder(sender))).unwrap();
    let me = loop {
        if let Output::Membership(membership::Output::Joined { node, .. }) = outputs.recv().await.unwrap() {
            break crate::engine::lock_node(node);
        }
    };
    let port = member.port();
    let incarnation = |generation| dlm::NodeId { slot: me.slot + 1, generation };
    let connect = async |generation| {
        let node = transport_node(incarnation(generation));
        let credentials = Credentials { key: PreSharedKey(SEAL.key), volume: VolumeId(SEAL.cluster), node };
        let (events, peer_events) = unbounded_channel();
        let handler = Arc::new(StalledPeer { wake: Mutex::new(std::sync::mpsc::channel().1), events });
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mesh = Mesh::start(Config::new(credentials, 1), any_port, handler).await.unwrap();
        mesh.set_peer(transport_node(me), vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))]).unwrap();
        (mesh, peer_events)
    };
    member.update(|state| state.streams.set_peers(vec![(incarnation(1), Vec::new())], now()));
    let (first, mut peer_events) = connect(1).await;
    while !matches!(peer_events.recv().await.unwrap(), PeerEvent::Up { .. }) {}
    first.stop();
    let (second, mut peer_events) = connect(2).await;
    while !matches!(peer_events.recv().await.unwrap(), PeerEvent::Up { .. }) {}
    while !member.0.state.lock().streams.up.contains(&incarnation(2)) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // The member learns of the two epochs one after the other.
    member.update(|state| state.streams.set_peers(Vec::new(), now()));
    member.update(|state| state.streams.set_peers(vec![(incarnation(2), Vec::new())], now()));
    let peers = member.0.state.lock().streams.mesh.as_ref().unwrap().peers();
    assert_eq!(peers, [(transport_node(incarnation(2)), true)]);
    while let Ok(output) = outputs.try_recv() {
        assert!(!matches!(output, Output::StreamLost { .. }), "{output:?}");
    }
    second.stop();
}
