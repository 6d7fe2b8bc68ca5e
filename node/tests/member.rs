//! Tests of members with real sockets, on a disk in memory.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use block::device::Operation;
use block::faulty::FaultyDevice;
use block::mem::MemDevice;
use bytes::Bytes;
use cluster::area::{Area, AreaError, Flaw, Seal};
use cluster::engine::io as membership;
use cluster::times::Lease;
use node::engine::io::Output;
use node::runtime::member::{Client, Member, Settings};
use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use transport::identity::{NodeId, VolumeId};
use transport::link::PeerEvent;
use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};
use transport::secure::{Credentials, PreSharedKey};

const SEAL: Seal = Seal { cluster: [3; 16], key: [4; 32] };

struct EventForwarder(UnboundedSender<Output>);

impl Client for EventForwarder {
    fn handle_event(&self, _: &Member, event: Output) {
        // The test may have ended.
        let _: Result<(), _> = self.0.send(event);
    }
}

/// Waits for the first event for which `wanted` returns a value.
async fn wait_for_event<T>(outputs: &mut UnboundedReceiver<Output>, wanted: impl Fn(&Output) -> Option<T>) -> T {
    loop {
        if let Some(found) = wanted(&outputs.recv().await.expect("the member lives")) {
            return found;
        }
    }
}

/// A node that has the key but is not a member. It forwards the events of its connection to the test.
struct FaultyPeer(UnboundedSender<PeerEvent>);

impl Handler for FaultyPeer {
    fn message(&self, _: NodeId, _: &Bytes) -> Result<(), ProtocolViolation> {
        Ok(())
    }

    fn event(&self, event: PeerEvent) {
        let _: Result<(), _> = self.0.send(event);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protocol_violation_disconnects_the_peer_and_the_member_stays() {
    let device = Arc::new(MemDevice::new(256 << 20));
    let area = Area::create(device, SEAL, Lease::MIN, &[]).await.unwrap();
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
    let (sender, mut outputs) = unbounded_channel();
    let settings = Settings {
        area,
        name: "honest".to_owned(),
        port,
        addresses: vec![Ipv4Addr::LOCALHOST.into()],
        is_single_node: false,
        has_private_layer: false,
    };
    let member = Member::join(settings, Arc::new(EventForwarder(sender))).unwrap();
    let me = wait_for_event(&mut outputs, |outputs| match outputs {
        Output::Membership(membership::Output::Joined { node, .. }) => Some(node::engine::lock_node(*node)),
        _ => None,
    })
    .await;

    let faulty_peer = NodeId { slot: me.slot + 1, generation: 7 };
    let credentials = Credentials { key: PreSharedKey(SEAL.key), volume: VolumeId(SEAL.cluster), node: faulty_peer };
    let (sender, mut events) = unbounded_channel();
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mesh = Mesh::start(Config::new(credentials, 1), any_port, Arc::new(FaultyPeer(sender))).await.unwrap();
    let to = NodeId { slot: me.slot, generation: u64::from(me.generation) };
    mesh.set_peer(to, vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))]).unwrap();
    mesh.send(to, Bytes::from_static(b"nothing that anybody knows\xff")).unwrap();

    let reported = wait_for_event(&mut outputs, |outputs| match outputs {
        Output::ProtocolViolation { peer, .. } => Some((peer.slot, u64::from(peer.generation))),
        _ => None,
    });
    assert_eq!(reported.await, (faulty_peer.slot, faulty_peer.generation));
    let told = loop {
        if let PeerEvent::Down { reason, .. } = events.recv().await.unwrap() {
            break format!("{reason:?}");
        }
    };
    assert!(told.contains("unknown or malformed message"), "{told}");
    mesh.stop();

    member.input(membership::Input::Leave { clean: true });
    let clean = wait_for_event(&mut outputs, |outputs| match outputs {
        Output::Membership(membership::Output::Left { clean }) => Some(*clean),
        _ => None,
    });
    assert!(clean.await);
}

/// Blocks once in its event handler, until the test releases it.
struct BlockingClient {
    release: Mutex<Option<mpsc::Receiver<()>>>,
    /// The name of the thread to block. Without one, the first event blocks.
    thread: Option<&'static str>,
    forwarder: EventForwarder,
}

impl Client for BlockingClient {
    fn handle_event(&self, member: &Member, event: Output) {
        let is_chosen = self.thread.is_none() || self.thread == std::thread::current().name();
        if let Some(release) = self.release.lock().take_if(|_| is_chosen) {
            // A test that fails drops the sender.
            release.recv().ok();
        }
        self.forwarder.handle_event(member, event);
    }
}

/// A member with a [`BlockingClient`], the sender that releases it, and its events.
async fn join_blocking(thread: Option<&'static str>) -> (Member, mpsc::Sender<()>, UnboundedReceiver<Output>) {
    let area = Area::create(Arc::new(MemDevice::new(256 << 20)), SEAL, Lease::MIN, &[]).await.unwrap();
    let (sender, events) = unbounded_channel();
    let (release, released) = mpsc::channel();
    let client = BlockingClient { release: Mutex::new(Some(released)), thread, forwarder: EventForwarder(sender) };
    let addresses = vec![Ipv4Addr::LOCALHOST.into()];
    let settings =
        Settings { area, name: "slow".to_owned(), port: 0, addresses, is_single_node: false, has_private_layer: false };
    (Member::join(settings, Arc::new(client)).unwrap(), release, events)
}

fn joined(event: &Output) -> Option<()> {
    matches!(event, Output::Membership(membership::Output::Joined { .. })).then_some(())
}

/// The log output of this process.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Log {
    fn capture() -> Self {
        static LOG: OnceLock<Log> = OnceLock::new();
        let install = || {
            let log = Self::default();
            let writer = log.clone();
            tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).init();
            log
        };
        LOG.get_or_init(install).clone()
    }

    /// Needs no runtime, because the client may have blocked it.
    fn wait_for(&self, part: &str, times: usize) {
        let began = Instant::now();
        while String::from_utf8_lossy(&self.0.lock()).matches(part).count() < times {
            assert!(began.elapsed() < Duration::from_secs(60), "the log does not have {part:?} {times} times");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn a_handler_that_blocks_the_whole_runtime_is_logged() {
    let log = Log::capture();
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (_member, release, mut events) = runtime.block_on(join_blocking(None));
    log.wait_for("lock grants are delayed elapsed_ms=", 2);
    release.send(()).unwrap();
    log.wait_for("cluster event handler was slow", 1);
    let joining = async { tokio::time::timeout(Duration::from_secs(60), wait_for_event(&mut events, joined)).await };
    runtime.block_on(joining).expect("the node joins afterwards");
}

#[test]
fn the_lease_is_renewed_while_a_handler_blocks_another_thread() {
    let log = Log::capture();
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (member, release, mut events) = runtime.block_on(join_blocking(Some("requester")));
    runtime.block_on(wait_for_event(&mut events, joined));

    // The thread that causes an event delivers it, unless another thread is delivering at that moment.
    let is_done = Arc::new(AtomicBool::new(false));
    let name = dlm::ResourceName { class: dlm::Class(2), number: 1, generation: 0 };
    let request_locks = {
        let member = member.clone();
        let is_done = Arc::clone(&is_done);
        move || {
            while !is_done.load(Ordering::SeqCst) {
                member.new_glimpse(|glimpse| dlm::Input::Glimpse { glimpse, name }).unwrap();
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    };
    let requester = std::thread::Builder::new().name("requester".to_owned()).spawn(request_locks).unwrap();

    // The second line comes after two leases.
    log.wait_for("lock grants are delayed elapsed_ms=", 2);
    let began = Instant::now();
    while !member.inspect(|node| node.membership().has_lease()) {
        assert!(began.elapsed() < Duration::from_secs(60), "the lease is not renewed");
        std::thread::sleep(Duration::from_millis(5));
    }
    is_done.store(true, Ordering::SeqCst);
    release.send(()).unwrap();
    requester.join().unwrap();
    log.wait_for("cluster event handler was slow", 1);
}

#[tokio::test]
async fn area_opens_with_either_header_but_not_on_a_copied_device() {
    use block::device::{BlockDevice, Durability, IoBuf};

    for (size, header_b) in [(256_u64 << 20, 928_u64 << 10), (2 << 30, 3968 << 10)] {
        let device = Arc::new(MemDevice::new(size));
        assert!(matches!(Area::open(device.clone(), b"one").await, Err(AreaError::Header(Flaw::Empty))));
        let made = Area::create(device.clone(), SEAL, Lease::DEFAULT, b"one").await.unwrap();
        assert!(matches!(Area::open(device.clone(), b"other").await, Err(AreaError::Copied)));
        // An unreadable header is skipped like an invalid one.
        let faulty = Arc::new(FaultyDevice::new(device.clone()));
        faulty.fail_nth(Operation::Read, 0);
        assert_eq!(Area::open(faulty, b"one").await.unwrap().header(), made.header());
        for offset in [128 << 10, header_b] {
            assert_eq!(Area::open(device.clone(), b"one").await.unwrap().header(), made.header());
            device.write(offset, IoBuf::zeroed(4096), Durability::Durable).await.unwrap();
        }
        assert!(matches!(Area::open(device, b"one").await, Err(AreaError::Header(_))));
    }
    assert!(matches!(Area::open(Arc::new(MemDevice::new(100 << 20)), &[]).await, Err(AreaError::TooSmall)));
}
