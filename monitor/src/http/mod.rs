//! The HTTP server. It is read-only, and serves one request for each connection.

mod access;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::convert::Infallible;
use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};

pub use self::access::Token;
use self::routes::Routes;
use crate::collector::Collector;

const CONNECTIONS_MAX: usize = 64;
/// Keeps one host from taking the connections of all others.
const CONNECTIONS_PER_HOST_MAX: usize = 16;
const HEADER_BYTES_MAX: usize = 16 << 10;
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Includes the wait for a hung daemon, and a client that does not read.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(12);
/// The pause after a failed accept, for example for lack of descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const BUSY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\nconnection: close\r\n\
                      content-length: 21\r\n\r\ntoo many connections\n";

/// Serves on the calling thread until the process ends.
///
/// # Errors
/// The runtime cannot be started, or `listener` is not a socket.
pub fn serve(
    listener: std::net::TcpListener,
    collector: Arc<Collector>,
    token: Option<Token>,
) -> io::Result<Infallible> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let routes = Arc::new(Routes { collector, token });
    let connections = Arc::<Connections>::default();
    listener.set_nonblocking(true)?;
    runtime.block_on(async {
        let listener = TcpListener::from_std(listener)?;
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            let peer = peer.ip().to_canonical();
            match connections.admit(peer) {
                Some(permit) => _ = tokio::spawn(converse(stream, Arc::clone(&routes), Arc::new(permit))),
                // The send buffer of a new connection is empty, so this does not block.
                None => _ = stream.into_std().and_then(|mut stream| stream.write_all(BUSY)),
            }
        }
    })
}

async fn converse(stream: TcpStream, routes: Arc<Routes>, permit: Arc<Permit>) {
    let service = service_fn(|request: hyper::Request<_>| {
        // The permit also limits the threads that clients leave behind when they disconnect.
        let routes = Arc::clone(&routes);
        let permit = Arc::clone(&permit);
        let (request, _) = request.into_parts();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            routes.respond(&request)
        })
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(false)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service);
    // hyper has answered a malformed request itself; any other failure concerns only that client.
    tokio::time::timeout(CONNECTION_TIMEOUT, connection).await.ok();
}

/// Open connections by host.
#[derive(Default)]
struct Connections(Mutex<HashMap<IpAddr, usize>>);

struct Permit {
    connections: Arc<Connections>,
    peer: IpAddr,
}

impl Connections {
    fn admit(self: &Arc<Self>, peer: IpAddr) -> Option<Permit> {
        let mut open = self.0.lock();
        let is_full = open.values().sum::<usize>() >= CONNECTIONS_MAX;
        if is_full || open.get(&peer).is_some_and(|count| *count >= CONNECTIONS_PER_HOST_MAX) {
            return None;
        }
        *open.entry(peer).or_default() += 1;
        Some(Permit { connections: Arc::clone(self), peer })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.connections.0.lock().retain(|peer, count| {
            *count -= usize::from(*peer == self.peer);
            *count > 0
        });
    }
}
