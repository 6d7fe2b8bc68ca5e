//! Connections that others make, until they have proved that they have the key.
//!
//! Who is not known yet gets a fixed number of bytes of memory and a bounded time. Where too many wait, the oldest one of the address
//! that has the most is closed: nodes take a few milliseconds, so whoever sits here for long is none.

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

/// How long to wait where the system has no descriptor or memory for a connection.
const PAUSE: Duration = Duration::from_millis(100);

const HELLO_RECORD_BYTES: usize = HELLO_BYTES + RECORD_OVERHEAD_BYTES;

/// Those who have not proved anything yet, in the order in which they came.
#[derive(Default)]
struct Waiting {
    next: u64,
    strangers: BTreeMap<u64, (IpAddr, AbortHandle)>,
}

/// A place among those who wait; given back at its end, whatever that is.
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
    // Without it those who wait would stay when this task is aborted.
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

/// The oldest one of the address with the most; of several such addresses, the oldest of all.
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
    // Not louder: anybody can cause it, as often as they like.
    debug!(address = %from, reason = %why, "closed unauthenticated connection");
}

fn offer(mesh: &Mesh, connection: Connection, from: SocketAddr) {
    match mesh.peer(connection.peer) {
        Ok(peer) => peer.offer(connection),
        Err(error) => warn!(node = %connection.peer, address = %from, %error, "rejected connection"),
    }
}

/// The handshake, from the first byte to the first record, which proves that the request was made now.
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
