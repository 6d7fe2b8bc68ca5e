//! Members with real sockets on a disk in memory.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use block::device::Operation;
use block::faulty::FaultyDevice;
use block::mem::MemDevice;
use bytes::Bytes;
use cluster::area::{Area, AreaError, Flaw, Seal};
use cluster::engine::io as membership;
use cluster::times::Lease;
use node::io::{Input, Output};
use node::runtime::member::{Client, Member, Settings};
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use transport::identity::{NodeId, VolumeId};
use transport::mesh::{Config, Event, Handler, Mesh, Nonsense};
use transport::secure::{Credentials, PreSharedKey};

const SEAL: Seal = Seal { cluster: [3; 16], key: [4; 32] };

struct Ears(UnboundedSender<Output>);

impl Client for Ears {
    fn hear(&self, _: &Member, news: Output) {
        // The test may be over.
        let _: Result<(), _> = self.0.send(news);
    }
}

/// Waits for the news that `wanted` takes.
async fn hear<T>(news: &mut UnboundedReceiver<Output>, wanted: impl Fn(&Output) -> Option<T>) -> T {
    loop {
        if let Some(found) = wanted(&news.recv().await.expect("the member lives")) {
            return found;
        }
    }
}

/// A node that is not a member, but has the key: it says what it hears of its connection.
struct Liar(UnboundedSender<Event>);

impl Handler for Liar {
    fn message(&self, _: &Mesh, _: NodeId, _: &Bytes) -> Result<(), Nonsense> {
        Ok(())
    }

    fn event(&self, _: &Mesh, event: Event) {
        let _: Result<(), _> = self.0.send(event);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_sends_nonsense_is_named_and_cut_off_and_the_member_goes_on() {
    let device = Arc::new(MemDevice::new(256 << 20));
    let area = Area::create(device, SEAL, Lease::MIN, &[]).await.unwrap();
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
    let (sender, mut news) = unbounded_channel();
    let settings =
        Settings { area, name: "honest".to_owned(), port, addresses: vec![Ipv4Addr::LOCALHOST.into()], is_sole: false };
    let member = Member::join(settings, Arc::new(Ears(sender))).unwrap();
    let me = hear(&mut news, |news| match news {
        Output::Membership(membership::Output::Joined { node, .. }) => Some(node::lock_node(*node)),
        _ => None,
    })
    .await;

    let liar = NodeId { slot: me.slot + 1, generation: 7 };
    let credentials = Credentials { key: PreSharedKey(SEAL.key), volume: VolumeId(SEAL.cluster), node: liar };
    let (sender, mut events) = unbounded_channel();
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mesh = Mesh::start(Config::new(credentials, 1), any_port, Arc::new(Liar(sender))).await.unwrap();
    let to = NodeId { slot: me.slot, generation: u64::from(me.generation) };
    mesh.set_peer(to, vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))]).unwrap();
    mesh.send(to, Bytes::from_static(b"nothing that anybody knows\xff")).unwrap();

    let named = hear(&mut news, |news| match news {
        Output::Nonsense { peer, .. } => Some((peer.slot, u64::from(peer.generation))),
        _ => None,
    });
    assert_eq!(named.await, (liar.slot, liar.generation));
    let told = loop {
        if let Event::Down { reason, .. } = events.recv().await.unwrap() {
            break format!("{reason:?}");
        }
    };
    assert!(told.contains("unknown or malformed message"), "{told}");
    mesh.stop();

    member.tell(Input::Membership(membership::Input::Leave { clean: true }));
    let clean = hear(&mut news, |news| match news {
        Output::Membership(membership::Output::Left { clean }) => Some(*clean),
        _ => None,
    });
    assert!(clean.await);
}

/// Comes back from hearing something only when it is told to.
struct Slow {
    go_on: Mutex<std::sync::mpsc::Receiver<()>>,
    is_slow: AtomicBool,
    ears: Ears,
}

impl Client for Slow {
    fn hear(&self, member: &Member, news: Output) {
        if self.is_slow.swap(false, Ordering::SeqCst) {
            self.go_on.lock().recv().unwrap();
        }
        self.ears.hear(member, news);
    }
}

/// What is logged in this process.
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
    async fn wait_for(&self, part: &str) {
        while !String::from_utf8_lossy(&self.0.lock()).contains(part) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_does_not_come_back_is_named_in_the_log_and_the_node_goes_on() {
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).init();
    let area = Area::create(Arc::new(MemDevice::new(256 << 20)), SEAL, Lease::MIN, &[]).await.unwrap();
    let (sender, mut news) = unbounded_channel();
    let (go_on, wait) = std::sync::mpsc::channel();
    let client = Slow { go_on: Mutex::new(wait), is_slow: AtomicBool::new(true), ears: Ears(sender) };
    let settings = Settings {
        area,
        name: "slow".to_owned(),
        port: 0,
        addresses: vec![Ipv4Addr::LOCALHOST.into()],
        is_sole: false,
    };
    let member = Member::join(settings, Arc::new(client)).unwrap();
    log.wait_for("lock grants are delayed elapsed_ms=1").await;
    log.wait_for("lock grants are delayed elapsed_ms=2").await;
    assert!(member.look(|node| node.membership().has_lease()), "its lease is renewed meanwhile");
    go_on.send(()).unwrap();
    log.wait_for("cluster event handler was slow").await;
    let joined = |news: &Output| matches!(news, Output::Membership(membership::Output::Joined { .. })).then_some(());
    hear(&mut news, joined).await;
}

#[tokio::test]
async fn an_area_is_found_by_either_header_and_on_no_copy_of_its_device() {
    use block::device::{BlockDevice, Durability, IoBuf};

    for (size, header_b) in [(256_u64 << 20, 928_u64 << 10), (2 << 30, 3968 << 10)] {
        let device = Arc::new(MemDevice::new(size));
        assert!(matches!(Area::open(device.clone(), b"one").await, Err(AreaError::Header(Flaw::Empty))));
        let made = Area::create(device.clone(), SEAL, Lease::DEFAULT, b"one").await.unwrap();
        assert!(matches!(Area::open(device.clone(), b"other").await, Err(AreaError::Copied)));
        // One that cannot be read is as good as one that does not count.
        let faulty = Arc::new(FaultyDevice::new(device.clone()));
        faulty.fail_nth(Operation::Read, 0);
        assert_eq!(Area::open(faulty, b"one").await.unwrap().header(), made.header());
        for place in [128 << 10, header_b] {
            assert_eq!(Area::open(device.clone(), b"one").await.unwrap().header(), made.header());
            device.write(place, IoBuf::zeroed(4096), Durability::Durable).await.unwrap();
        }
        assert!(matches!(Area::open(device, b"one").await, Err(AreaError::Header(_))));
    }
    assert!(matches!(Area::open(Arc::new(MemDevice::new(100 << 20)), &[]).await, Err(AreaError::TooSmall)));
}
