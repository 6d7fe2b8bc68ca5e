//! Accepts incoming connections and authenticates them.
//!
//! An unauthenticated connection gets a fixed amount of memory and a bounded time. If too many are pending, the oldest
//! one from the address with the most is closed. A real node authenticates within milliseconds, so an old connection is
//! unlikely to be one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::Mesh;
use super::connection::SecureConnection;
use crate::link::HELLO_BYTES;
use crate::secure::{LENGTH_BYTES, RECORD_OVERHEAD_BYTES, REQUEST_BYTES};

/// The delay after a failed accept, as when the system is out of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

const HELLO_RECORD_BYTES: usize = HELLO_BYTES + RECORD_OVERHEAD_BYTES;

/// The unauthenticated connections, numbered in order of arrival.
#[derive(Default)]
struct PendingHandshakes {
    next: u64,
    tasks: BTreeMap<u64, (IpAddr, AbortHandle)>,
}

/// Removes a connection from `PendingHandshakes` when its handshake ends in any way.
struct PendingGuard {
    number: u64,
    pending: Arc<Mutex<PendingHandshakes>>,
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        self.pending.lock().tasks.remove(&self.number);
    }
}

pub(super) async fn run(mesh: Mesh, listener: TcpListener) {
    let pending = Arc::new(Mutex::new(PendingHandshakes::default()));
    // Otherwise the handshake tasks would outlive an abort of this task.
    let _abort_on_drop = AbortOnDrop(Arc::clone(&pending));
    loop {
        match listener.accept().await {
            Ok((stream, from)) => start_handshake(&mesh, &pending, stream, from),
            Err(error) => {
                warn!(%error, "cannot accept connections from other nodes");
                sleep(PAUSE).await;
            }
        }
    }
}

struct AbortOnDrop(Arc<Mutex<PendingHandshakes>>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        for (_, task) in self.0.lock().tasks.values() {
            task.abort();
        }
    }
}

fn start_handshake(mesh: &Mesh, pending: &Arc<Mutex<PendingHandshakes>>, stream: TcpStream, from: SocketAddr) {
    let mut table = pending.lock();
    if table.tasks.len() >= mesh.0.config.unauthenticated_max
        && let Some((_, task)) = choose_to_close(&table.tasks).and_then(|number| table.tasks.remove(&number))
    {
        task.abort();
        mesh.0.failed_handshakes.fetch_add(1, Ordering::Relaxed);
    }
    let number = table.next;
    table.next += 1;
    let guard = PendingGuard { number, pending: Arc::clone(pending) };
    let task = tokio::spawn(handle_incoming(mesh.clone(), stream, from, guard)).abort_handle();
    table.tasks.insert(number, (from.ip(), task));
}

/// Chooses the connection to close: the oldest from the address with the most. Among tied addresses, the oldest
/// overall.
fn choose_to_close(tasks: &BTreeMap<u64, (IpAddr, AbortHandle)>) -> Option<u64> {
    let mut by_address = BTreeMap::new();
    for (number, (address, _)) in tasks {
        by_address.entry(address).or_insert((0_usize, *number)).0 += 1;
    }
    by_address.values().max_by_key(|(count, oldest)| (*count, Reverse(*oldest))).map(|(_, oldest)| *oldest)
}

async fn handle_incoming(mesh: Mesh, stream: TcpStream, from: SocketAddr, guard: PendingGuard) {
    let authenticated = timeout(mesh.0.config.handshake_limit, authenticate(&mesh, stream)).await;
    drop(guard);
    let why = match authenticated {
        Ok(Ok(connection)) => return offer(&mesh, connection, from),
        Ok(Err(why)) => why,
        Err(_) => "handshake timed out".to_owned(),
    };
    mesh.0.failed_handshakes.fetch_add(1, Ordering::Relaxed);
    // Only at debug level, because any host can cause this at will.
    debug!(address = %from, reason = %why, "closed unauthenticated connection");
}

fn offer(mesh: &Mesh, connection: SecureConnection, from: SocketAddr) {
    match mesh.peer(connection.peer) {
        Ok(peer) => peer.offer(connection),
        Err(error) => warn!(node = %connection.peer, address = %from, %error, "rejected connection"),
    }
}

/// Performs the handshake, and reads the first record, which shows that the request is not a replay.
async fn authenticate(mesh: &Mesh, mut stream: TcpStream) -> Result<SecureConnection, String> {
    let describe = |error: std::io::Error| error.to_string();
    stream.set_nodelay(true).map_err(describe)?;
    let mut request = [0; REQUEST_BYTES];
    stream.read_exact(&mut request).await.map_err(describe)?;
    let (response, key) = mesh.respond(&request).map_err(|error| error.to_string())?;
    stream.write_all(&response.bytes).await.map_err(describe)?;
    let (mut channel, peer) = response.outcome.map_err(|error| error.to_string())?;

    let mut record = [0; HELLO_RECORD_BYTES];
    stream.read_exact(&mut record).await.map_err(describe)?;
    let (length, sealed) = record.split_first_chunk::<LENGTH_BYTES>().ok_or("truncated handshake record")?;
    if usize::from(u16::from_le_bytes(*length)) != sealed.len() {
        return Err("the first record is not a hello".to_owned());
    }
    let hello = channel.open(sealed).map_err(|error| error.to_string())?;
    Ok(SecureConnection { stream, channel, peer, key, outgoing: false, hello: Some(hello) })
}
