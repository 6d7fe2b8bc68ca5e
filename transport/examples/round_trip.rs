//! Measures the round-trip time of one byte over the transport, compared with bare TCP on the same runtime and machine.
//!
//! `cargo run --release -p transport --example round_trip [ROUNDS]`
//!
//! Each side has its own thread with a single-threaded runtime. Short rounds of both kinds alternate. The median round
//! reflects the machine's current load, the fastest tenth an otherwise idle machine. The goal is a ratio below 2.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use transport::identity::{NodeId, VolumeId};
use transport::link::PeerEvent;
use transport::mesh::{Config, Handler, Mesh, ProtocolViolation};
use transport::secure::{Credentials, PreSharedKey};

/// Round trips per round: few, so that many rounds run undisturbed on a busy machine.
const TRIPS: u32 = 200;

fn config(slot: u16) -> Config {
    let node = NodeId { slot, generation: 1 };
    Config::new(Credentials { key: PreSharedKey([9; 32]), volume: VolumeId([1; 16]), node }, 1)
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Returns each message to its sender.
#[derive(Default)]
struct Echo(OnceLock<Mesh>);

impl Handler for Echo {
    fn message(&self, from: NodeId, message: &Bytes) -> Result<(), ProtocolViolation> {
        let mesh = self.0.wait();
        mesh.send(from, message.clone()).map_err(|error| ProtocolViolation { why: error.to_string() })
    }

    fn event(&self, _: PeerEvent) {}
}

/// Wakes the task that waits for the reply.
struct ReplyNotifier(Notify);

impl Handler for ReplyNotifier {
    fn message(&self, _: NodeId, _: &Bytes) -> Result<(), ProtocolViolation> {
        self.0.notify_one();
        Ok(())
    }

    fn event(&self, _: PeerEvent) {}
}

async fn echo_bare(listener: TcpListener) -> io::Result<()> {
    let (mut stream, _) = listener.accept().await?;
    stream.set_nodelay(true)?;
    let mut byte = [0];
    while stream.read(&mut byte).await? > 0 {
        stream.write_all(&byte).await?;
    }
    Ok(())
}

/// Runs the echo side: one echo over bare TCP, and one over a mesh.
fn serve(addresses: &mpsc::Sender<(SocketAddr, SocketAddr)>) -> Result<(), Box<dyn Error>> {
    runtime()?.block_on(async {
        let listener = TcpListener::bind(any_port()).await?;
        let echo = Arc::new(Echo::default());
        let mesh = Mesh::start(config(2), any_port(), Arc::<Echo>::clone(&echo)).await?;
        echo.0.get_or_init(|| mesh.clone());
        addresses.send((listener.local_addr()?, mesh.local_address()))?;
        Ok(echo_bare(listener).await?)
    })
}

async fn round_bare(stream: &mut TcpStream) -> io::Result<Duration> {
    let started = Instant::now();
    let mut byte = [7];
    for _ in 0..TRIPS {
        stream.write_all(&byte).await?;
        stream.read_exact(&mut byte).await?;
    }
    Ok(started.elapsed() / TRIPS)
}

async fn round_mesh(mesh: &Mesh, replies: &ReplyNotifier) -> Result<Duration, Box<dyn Error>> {
    let to = config(2).credentials.node;
    let byte = Bytes::from_static(&[7]);
    let started = Instant::now();
    for _ in 0..TRIPS {
        mesh.send(to, byte.clone())?;
        replies.0.notified().await;
    }
    Ok(started.elapsed() / TRIPS)
}

/// Prints the `1 / part` quantile of both sorted lists of round times.
fn print(label: &str, part: usize, bare: &[Duration], mesh: &[Duration]) -> Option<()> {
    let microseconds = |times: &[Duration]| times.get(times.len() / part).map(|time| time.as_secs_f64() * 1e6);
    let (bare, mesh) = (microseconds(bare)?, microseconds(mesh)?);
    println!("{label}: bare TCP {bare:.1} µs, transport {mesh:.1} µs, ratio {:.2}", mesh / bare);
    Some(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let rounds: u32 = std::env::args().nth(1).map_or(Ok(200), |argument| argument.parse())?;
    let (sender, addresses) = mpsc::channel();
    // Ends with this process.
    std::thread::spawn(move || serve(&sender).map_err(|error| eprintln!("the other side: {error}")));
    let (bare_address, mesh_address) = addresses.recv()?;

    let (mut bare, mut mesh) = runtime()?.block_on(async {
        let mut stream = TcpStream::connect(bare_address).await?;
        stream.set_nodelay(true)?;
        let replies = Arc::new(ReplyNotifier(Notify::new()));
        let mesh = Mesh::start(config(1), any_port(), Arc::clone(&replies) as Arc<dyn Handler>).await?;
        mesh.set_peer(config(2).credentials.node, vec![mesh_address])?;
        // The first round of each warms up.
        let (mut bare, mut sealed) = (Vec::new(), Vec::new());
        for round in 0..=rounds {
            let times = (round_bare(&mut stream).await?, round_mesh(&mesh, &replies).await?);
            if round > 0 {
                bare.push(times.0);
                sealed.push(times.1);
            }
        }
        Ok::<_, Box<dyn Error>>((bare, sealed))
    })?;
    bare.sort();
    mesh.sort();
    print("median", 2, &bare, &mesh)
        .and_then(|()| print("fastest tenth", 10, &bare, &mesh))
        .ok_or_else(|| "no round".into())
}
