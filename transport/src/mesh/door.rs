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
use super::connection::Connection;
use crate::link::HELLO_BYTES;
use crate::secure::{LENGTH_BYTES, RECORD_OVERHEAD_BYTES, REQUEST_BYTES};

/// The delay after a failed accept, as when the system is out of descriptors or memory.
const PAUSE: Duration = Duration::from_millis(100);

const HELLO_RECORD_BYTES: usize = HELLO_BYTES + RECORD_OVERHEAD_BYTES;

/// The unauthenticated connections, numbered in order of arrival.
#[derive(Default)]
struct Waiting {
    next: u64,
    strangers: BTreeMap<u64, (IpAddr, AbortHandle)>,
}

/// Removes a connection from `PendingHandshakes` when its handshake ends in any way.
struct Ticket {
    number: u64,
    waiting: Arc<Mutex<Waiting>>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.waiting.lock().strangers.remove(&self.number);
    }
}

pub(super) async fn run(mesh: Mesh, listener: TcpListener) {
    let waiting = Arc::new(Mutex::new(Waiting::default()));
    // Otherwise the handshake tasks would outlive an abort of this task.
    let _all_leave = AllLeave(Arc::clone(&waiting));
    loop {
        match listener.accept().await {
            Ok((stream, from)) => admit(&mesh, &waiting, stream, from),
            Err(error) => {
                warn!(%error, "cannot accept connections from other nodes");
                sleep(PAUSE).await;
            }
        }
    }
}

struct AllLeave(Arc<Mutex<Waiting>>);

impl Drop for AllLeave {
    fn drop(&mut self) {
        self.0.lock().strangers.values().for_each(|(_, task)| task.abort());
    }
}

fn admit(mesh: &Mesh, waiting: &Arc<Mutex<Waiting>>, stream: TcpStream, from: SocketAddr) {
    let mut places = waiting.lock();
    if places.strangers.len() >= mesh.0.config.strangers_max
        && let Some((_, task)) = unwelcome(&places.strangers).and_then(|number| places.strangers.remove(&number))
    {
        task.abort();
        mesh.0.strangers_refused.fetch_add(1, Ordering::Relaxed);
    }
    let number = places.next;
    places.next += 1;
    let ticket = Ticket { number, waiting: Arc::clone(waiting) };
    let task = tokio::spawn(greet(mesh.clone(), stream, from, ticket)).abort_handle();
    places.strangers.insert(number, (from.ip(), task));
}

/// Chooses the connection to close: the oldest from the address with the most. Among tied addresses, the oldest
/// overall.
fn unwelcome(strangers: &BTreeMap<u64, (IpAddr, AbortHandle)>) -> Option<u64> {
    let mut by_address = BTreeMap::new();
    for (number, (address, _)) in strangers {
        by_address.entry(address).or_insert((0_usize, *number)).0 += 1;
    }
    by_address.values().max_by_key(|(count, oldest)| (*count, Reverse(*oldest))).map(|(_, oldest)| *oldest)
}

async fn greet(mesh: Mesh, stream: TcpStream, from: SocketAddr, ticket: Ticket) {
    let proved = timeout(mesh.0.config.handshake_limit, prove(&mesh, stream)).await;
    drop(ticket);
    let why = match proved {
        Ok(Ok(connection)) => return offer(&mesh, connection, from),
        Ok(Err(why)) => why,
        Err(_) => "handshake timed out".to_owned(),
    };
    mesh.0.strangers_refused.fetch_add(1, Ordering::Relaxed);
    // Only at debug level, because any host can cause this at will.
    debug!(address = %from, reason = %why, "closed unauthenticated connection");
}

fn offer(mesh: &Mesh, connection: Connection, from: SocketAddr) {
    match mesh.peer(connection.peer) {
        Ok(peer) => peer.offer(connection),
        Err(error) => warn!(node = %connection.peer, address = %from, %error, "rejected connection"),
    }
}

/// Performs the handshake, and reads the first record, which shows that the request is not a replay.
async fn prove(mesh: &Mesh, mut stream: TcpStream) -> Result<Connection, String> {
    let words = |error: std::io::Error| error.to_string();
    stream.set_nodelay(true).map_err(words)?;
    let mut request = [0; REQUEST_BYTES];
    stream.read_exact(&mut request).await.map_err(words)?;
    let (answer, key) = mesh.answer(&request).map_err(|error| error.to_string())?;
    stream.write_all(&answer.bytes).await.map_err(words)?;
    let (mut channel, peer) = answer.outcome.map_err(|error| error.to_string())?;

    let mut record = [0; HELLO_RECORD_BYTES];
    stream.read_exact(&mut record).await.map_err(words)?;
    let (length, sealed) = record.split_first_chunk::<LENGTH_BYTES>().ok_or("truncated handshake record")?;
    if usize::from(u16::from_le_bytes(*length)) != sealed.len() {
        return Err("the first record is not a hello".to_owned());
    }
    let hello = channel.open(sealed).map_err(|error| error.to_string())?;
    Ok(Connection { stream, channel, peer, key, outgoing: false, hello: Some(hello) })
}
