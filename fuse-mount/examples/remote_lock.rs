//! Measures the latency of a lock that a peer masters, and the lock throughput of one node and of five.
//!
//! The latency is compared with a bare TCP round trip in the same run, with the same runtime, machine and message
//! length.
//!
//! `cargo run --release -p fuse-mount --example remote_lock [ROUNDS]`
//!
//! Each node is a single-threaded process. The cluster area is in an image file in the temporary directory.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::area::{Area, Seal};
use cluster::engine::io as membership;
use cluster::times::Lease;
use dlm::{Class, Input, LockId, Mode, RequestFlags, ResourceName};
use node::engine::io::Output;
use node::runtime::member::{Client, Member, Settings};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};

type BoxError = Box<dyn Error>;

/// Round trips in one round. Rounds are short, so that many of them pass undisturbed on a shared machine.
const TRIPS: u64 = 200;
/// The size on the wire of a conversion request and of its reply.
const MESSAGE_BYTES: usize = 64;
/// The number of resources that the peer masters.
const RESOURCES: u64 = 8;
const SECONDS: u64 = 3;

/// Receives grants and membership changes.
#[derive(Default)]
struct EventSink {
    waiters: Mutex<BTreeMap<LockId, oneshot::Sender<()>>>,
    members: AtomicU64,
    changed: Notify,
}

impl Client for EventSink {
    fn handle_event(&self, _: &Member, event: Output) {
        match event {
            Output::Locks(dlm::Output::Granted { lock, .. }) => {
                // The requester may have stopped waiting.
                let _: Option<Result<(), ()>> = self.waiters.lock().remove(&lock).map(|sender| sender.send(()));
            }
            Output::Membership(
                membership::Output::Joined { epoch, .. } | membership::Output::EpochChanged { epoch },
            ) => {
                self.members.store(epoch.members.len() as u64, Ordering::SeqCst);
                self.changed.notify_waiters();
            }
            _ => {}
        }
    }
}

struct Node {
    member: Member,
    events: Arc<EventSink>,
}

fn name(number: u64) -> ResourceName {
    ResourceName { class: Class(1), number, generation: 0 }
}

impl Node {
    async fn join(image: &Path, name: &str) -> Result<Self, BoxError> {
        let device = block::open(image, block::OpenOptions::default())?;
        let area = Area::open(device, &[]).await?;
        let events = Arc::new(EventSink::default());
        let settings = Settings {
            area,
            name: name.to_owned(),
            port: 0,
            addresses: vec![[127, 0, 0, 1].into()],
            is_single_node: false,
            has_private_layer: false,
        };
        let client: Arc<dyn Client> = Arc::<EventSink>::clone(&events);
        Ok(Self { member: Member::join(settings, client)?, events })
    }

    /// Waits until the cluster has at least `members` members and the lockspace has settled.
    async fn wait_for(&self, members: u64) {
        loop {
            let changed = self.events.changed.notified();
            if self.events.members.load(Ordering::SeqCst) >= members {
                break;
            }
            changed.await;
        }
        while !self.member.inspect(|node| node.locks().is_some_and(dlm::Lockspace::is_settled)) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Submits `input`, and waits until `lock` is granted.
    async fn submit(&self, lock: LockId, input: Input) -> Result<(), BoxError> {
        let (sender, granted) = oneshot::channel();
        self.events.waiters.lock().insert(lock, sender);
        self.member.lock(input)?;
        Ok(granted.await?)
    }

    async fn acquire(&self, resource: u64, mode: Mode) -> Result<LockId, BoxError> {
        let (sender, granted) = oneshot::channel();
        let mut taken = None;
        self.member.new_lock(|lock| {
            taken = Some(lock);
            self.events.waiters.lock().insert(lock, sender);
            Input::Request { lock, name: name(resource), mode, flags: RequestFlags::default() }
        })?;
        granted.await?;
        Ok(taken.ok_or("no lock was asked for")?)
    }

    fn convert(lock: LockId, mode: Mode) -> Input {
        Input::Convert { lock, mode, flags: RequestFlags::default(), value: None, payload: None }
    }
}

/// Runs a peer process. Node 1 first masters some resources and echoes bare messages. Every node then measures its
/// throughput.
async fn serve(image: &Path, number: u64) -> Result<(), BoxError> {
    let node = Node::join(image, &format!("node {number}")).await?;
    node.wait_for(1).await;
    if number == 1 {
        for resource in 0..RESOURCES {
            node.acquire(resource, Mode::ConcurrentRead).await?;
        }
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        println!("{}", listener.local_addr()?);
        let (mut stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let mut message = [0; MESSAGE_BYTES];
        while stream.read_exact(&mut message).await.is_ok() {
            stream.write_all(&message).await?;
        }
    }
    println!("{}", measure_throughput(&node, number, 5).await?);
    std::future::pending().await
}

/// Locks and unlocks uncontended resources, one at a time. Returns the locks per second.
async fn measure_throughput(node: &Node, number: u64, members: u64) -> Result<u64, BoxError> {
    node.wait_for(members).await;
    let (started, mut count) = (Instant::now(), 0);
    while started.elapsed() < Duration::from_secs(SECONDS) {
        for _ in 0..100 {
            let lock = node.acquire(((number + 1) << 32) + count, Mode::Exclusive).await?;
            node.member.lock(Input::Unlock { lock, value: None, payload: None })?;
            count += 1;
        }
        tokio::task::yield_now().await;
    }
    Ok(count / SECONDS)
}

/// Returns the mean times of bare round trips and of grants, which alternate. The peer grants each up-conversion. The
/// down-conversion needs no reply, and reaches the peer before the next request.
async fn measure_round(
    stream: &mut TcpStream,
    node: &Node,
    locks: &[LockId],
) -> Result<(Duration, Duration), BoxError> {
    let mut message = [7; MESSAGE_BYTES];
    let (mut bare, mut granted) = (Duration::ZERO, Duration::ZERO);
    for lock in locks.iter().cycle().take(usize::try_from(TRIPS)?) {
        let started = Instant::now();
        stream.write_all(&message).await?;
        stream.read_exact(&mut message).await?;
        bare += started.elapsed();
        let started = Instant::now();
        node.submit(*lock, Node::convert(*lock, Mode::ProtectedRead)).await?;
        granted += started.elapsed();
        node.member.lock(Node::convert(*lock, Mode::ConcurrentRead))?;
    }
    let count = u32::try_from(TRIPS)?;
    Ok((bare / count, granted / count))
}

fn start(image: &Path, number: u64) -> Result<(Child, BufReader<std::process::ChildStdout>), BoxError> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("node")
        .arg(image)
        .arg(number.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(child.stdout.take().ok_or("no output")?);
    Ok((child, lines))
}

fn line(lines: &mut impl BufRead) -> Result<String, BoxError> {
    let mut line = String::new();
    lines.read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

fn print(label: &str, quantile_divisor: usize, bare: &[Duration], locks: &[Duration]) -> Option<()> {
    let microseconds =
        |times: &[Duration]| times.get(times.len() / quantile_divisor).map(|time| time.as_secs_f64() * 1e6);
    let (bare, locks) = (microseconds(bare)?, microseconds(locks)?);
    println!("{label}: bare TCP {bare:.1} µs, a lock {locks:.1} µs, ratio {:.2}", locks / bare);
    Some(())
}

async fn measure(image: &Path, rounds: u64, children: &mut Vec<Child>) -> Result<(), BoxError> {
    let device = block::open(image, block::OpenOptions::default())?;
    let seal = Seal { cluster: *uuid::Uuid::new_v4().as_bytes(), key: [7; 32] };
    Area::create(device, seal, Lease::DEFAULT, &[]).await?;

    let (child, mut other) = start(image, 1)?;
    children.push(child);
    let address = line(&mut other)?;
    let node = Node::join(image, "node 0").await?;
    node.wait_for(2).await;
    let mut stream = TcpStream::connect(&address).await?;
    stream.set_nodelay(true)?;
    let mut held = Vec::new();
    for resource in 0..RESOURCES {
        held.push(node.acquire(resource, Mode::ConcurrentRead).await?);
    }
    let (mut bare, mut locks) = (Vec::new(), Vec::new());
    // The first round is a warm-up.
    for round in 0..=rounds {
        let times = measure_round(&mut stream, &node, &held).await?;
        if round > 0 {
            bare.push(times.0);
            locks.push(times.1);
        }
    }
    bare.sort();
    locks.sort();
    print("median", 2, &bare, &locks).and_then(|()| print("fastest tenth", 10, &bare, &locks)).ok_or("no round")?;

    drop(stream);
    println!("one of two nodes, each lock on a new name: {} locks a second", measure_throughput(&node, 0, 2).await?);
    let mut all = vec![other];
    for number in 2..5 {
        let (child, lines) = start(image, number)?;
        children.push(child);
        all.push(lines);
    }
    let mut sum = measure_throughput(&node, 9, 5).await?;
    for mut lines in all {
        // A node that blocks its only thread loses its lease and is fenced.
        let line = tokio::task::spawn_blocking(move || line(&mut lines).map_err(|error| error.to_string()));
        sum += line.await??.parse::<u64>()?;
    }
    println!("five nodes together: {sum} locks a second");
    Ok(())
}

fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if let [command, image, number] = arguments.as_slice()
        && command == "node"
    {
        return runtime.block_on(serve(Path::new(image), number.parse()?));
    }
    let rounds = arguments.first().map_or(Ok(100), |word| word.parse())?;
    let image = std::env::temp_dir().join(format!("lunfs-locks-{}", std::process::id()));
    std::fs::File::create(&image)?.set_len(256 << 20)?;
    let mut children = Vec::new();
    let result = runtime.block_on(measure(&image, rounds, &mut children));
    for child in &mut children {
        child.kill()?;
        child.wait()?;
    }
    std::fs::remove_file(&image)?;
    std::io::stdout().flush()?;
    result
}
