//! Tests real connections through a relay that breaks them at random bytes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use test_kit::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::sleep;
use transport::identity::NodeId;
use transport::link::PeerEvent;
use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};

use crate::nodes::{any_port, config, start};

/// Forwards connections to one address, and breaks them while `faults` is set.
struct Relay {
    address: SocketAddr,
    random: Mutex<Rng>,
    faults: AtomicBool,
    breaks: AtomicU64,
    alive: AtomicUsize,
}

/// How a connection fails after a random number of bytes.
#[derive(Clone, Copy)]
enum Fault {
    /// Both sides are closed.
    Closed,
    /// Both sides stay open, and no more data is forwarded.
    Hanging,
}

impl Relay {
    async fn start(target: SocketAddr, seed: u64) -> Arc<Self> {
        let listener = TcpListener::bind(any_port()).await.unwrap();
        let relay = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            random: Mutex::new(Rng::new(seed)),
            faults: AtomicBool::new(seed != 0),
            breaks: AtomicU64::new(0),
            alive: AtomicUsize::new(0),
        });
        let accepting = Arc::clone(&relay);
        tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                tokio::spawn(Arc::clone(&accepting).pass(client, target));
            }
        });
        relay
    }

    async fn pass(self: Arc<Self>, client: TcpStream, target: SocketAddr) {
        let Ok(server) = TcpStream::connect(target).await else { return };
        self.alive.fetch_add(1, Relaxed);
        let (fault, mut left) = {
            let mut random = self.random.lock();
            let fault = if random.below(10) == 0 { Fault::Hanging } else { Fault::Closed };
            let bound = [200, 5_000, 500_000][usize::try_from(random.below(3)).unwrap()];
            (fault, random.below(bound))
        };
        let (mut client_in, mut client_out) = client.into_split();
        let (mut server_in, mut server_out) = server.into_split();
        let (mut up, mut down) = ([0; 1500], [0; 1500]);
        loop {
            let (bytes, out) = tokio::select! {
                n = client_in.read(&mut up) => (&up[..n.unwrap_or(0)], &mut server_out),
                n = server_in.read(&mut down) => (&down[..n.unwrap_or(0)], &mut client_out),
            };
            let faulty = self.faults.load(Relaxed);
            let passed = if faulty { bytes.len().min(usize::try_from(left).unwrap()) } else { bytes.len() };
            if bytes.is_empty() || out.write_all(&bytes[..passed]).await.is_err() {
                break;
            }
            left = left.saturating_sub(u64::try_from(passed).unwrap());
            if faulty && left == 0 {
                self.breaks.fetch_add(1, Relaxed);
                if matches!(fault, Fault::Hanging) {
                    // Discard data until both nodes have closed their ends.
                    tokio::join!(discard_input(&mut client_in), discard_input(&mut server_in));
                }
                break;
            }
        }
        self.alive.fetch_sub(1, Relaxed);
    }
}

async fn discard_input(from: &mut (impl AsyncReadExt + Unpin)) {
    let mut bytes = [0; 1500];
    while from.read(&mut bytes).await.is_ok_and(|n| n > 0) {}
}

/// A handler that checks that the messages are numbered consecutively.
struct SequenceChecker {
    next: AtomicU64,
    changed: Notify,
    /// The latest violation of the delivery guarantee.
    wrong: Mutex<Option<String>>,
}

impl SequenceChecker {
    fn wrong(&self, what: String) {
        *self.wrong.lock() = Some(what);
        self.changed.notify_one();
    }

    async fn wait_for_violation(&self) {
        while self.wrong.lock().is_none() {
            self.changed.notified().await;
        }
    }
}

impl Handler for SequenceChecker {
    fn message(&self, _: NodeId, message: &Bytes) -> Result<(), ProtocolViolation> {
        let number = u64::from_le_bytes(*message.first_chunk().unwrap());
        let expected = self.next.fetch_add(1, Relaxed);
        if number != expected {
            self.wrong(format!("message {number} came where {expected} should"));
        }
        self.changed.notify_one();
        Ok(())
    }

    fn event(&self, event: PeerEvent) {
        if matches!(event, PeerEvent::Ended { .. }) {
            self.wrong(format!("{event:?}"));
        }
    }
}

async fn node(slot: u16) -> (Mesh, Arc<SequenceChecker>) {
    let mut config: Config = config(slot, 1);
    config.link.keepalive = Duration::from_millis(20);
    config.link.silence = Duration::from_millis(200);
    config.link.queue_bytes_max = 0; // the smallest
    config.handshake_limit = Duration::from_millis(200);
    config.backoff = (Duration::from_millis(1), Duration::from_millis(20));
    let checker =
        Arc::new(SequenceChecker { next: AtomicU64::new(0), changed: Notify::new(), wrong: Mutex::new(None) });
    let mesh = Mesh::start(config, any_port(), Arc::clone(&checker) as Arc<dyn Handler>).await.unwrap();
    (mesh, checker)
}

async fn send_all(mesh: Mesh, to: NodeId, count: u64, seed: u64) {
    let mut random = Rng::new(seed);
    for number in 0..count {
        let bound = if random.below(50) == 0 { 60_000 } else { 100 };
        let mut message = number.to_le_bytes().to_vec();
        message.resize(8 + usize::try_from(random.below(bound)).unwrap(), 0);
        mesh.wait_for_space(to, message.len()).await.unwrap();
        mesh.send(to, Bytes::from(message)).unwrap();
    }
}

async fn each_message_arrives_once(seed: u64, count: u64) -> u64 {
    let ((a, seen_a), (b, seen_b)) = (node(1).await, node(2).await);
    let to_a = Relay::start(a.local_address(), seed * 2 + 1).await;
    let to_b = Relay::start(b.local_address(), seed * 2 + 2).await;
    a.set_peer(b.node(), vec![to_b.address]).unwrap();
    b.set_peer(a.node(), vec![to_a.address]).unwrap();
    let senders = [
        tokio::spawn(send_all(a.clone(), b.node(), count, seed)),
        tokio::spawn(send_all(b.clone(), a.node(), count, seed)),
    ];
    for sender in senders {
        tokio::select! {
            sent = sender => sent.unwrap(),
            () = seen_a.wait_for_violation() => {}
            () = seen_b.wait_for_violation() => {}
        }
    }
    for relay in [&to_a, &to_b] {
        relay.faults.store(false, Relaxed);
    }
    for seen in [&seen_a, &seen_b] {
        while seen.next.load(Relaxed) < count && seen.wrong.lock().is_none() {
            seen.changed.notified().await;
        }
        assert_eq!(*seen.wrong.lock(), None, "seed {seed}");
        assert_eq!(seen.next.load(Relaxed), count, "seed {seed}");
    }
    a.stop();
    b.stop();
    to_a.breaks.load(Relaxed) + to_b.breaks.load(Relaxed)
}

#[tokio::test(flavor = "current_thread")]
async fn each_message_arrives_once_however_often_the_connection_breaks() {
    let mut breaks = 0;
    for seed in 1..=4 {
        breaks += each_message_arrives_once(seed, 3_000).await;
    }
    assert!(breaks >= 40, "the relay broke only {breaks} connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_message_arrives_once_on_several_threads() {
    let mut breaks = 0;
    for seed in 101..=104 {
        breaks += each_message_arrives_once(seed, 3_000).await;
    }
    assert!(breaks >= 40, "the relay broke only {breaks} connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn two_nodes_that_dial_each_other_end_with_one_connection() {
    for _ in 0..20 {
        let ((a, seen_a), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
        let (to_a, to_b) = (Relay::start(a.local_address(), 0).await, Relay::start(b.local_address(), 0).await);
        a.set_peer(b.node(), vec![to_b.address]).unwrap();
        b.set_peer(a.node(), vec![to_a.address]).unwrap();
        a.send(b.node(), Bytes::from("to b")).unwrap();
        b.send(a.node(), Bytes::from("to a")).unwrap();
        seen_a.wait(|seen| seen.texts() == ["to a"]).await;
        seen_b.wait(|seen| seen.texts() == ["to b"]).await;
        while to_a.alive.load(Relaxed) + to_b.alive.load(Relaxed) != 1 {
            sleep(Duration::from_millis(1)).await;
        }
        a.stop();
        b.stop();
    }
}
