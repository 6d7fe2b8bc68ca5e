//! Makes outgoing connections and performs their handshake.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use super::connection::SecureConnection;
use crate::secure::{ANSWER_BYTES, Credentials, Initiator, SecureError};

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{address}: {source}")]
    Io { address: SocketAddr, source: io::Error },
    #[error("{0}: connection timed out")]
    TimedOut(SocketAddr),
    #[error(
        "{0}: connection closed during authentication; the peer may have a different volume key, or too many pending \
         connections"
    )]
    Closed(SocketAddr),
    #[error("{address}: {source}")]
    Refused { address: SocketAddr, source: SecureError },
}

/// The delay between the attempts at successive addresses, so that a dead address does not hold up the next for long.
const STAGGER: Duration = Duration::from_millis(100);

/// Tries each address for up to `limit`, and returns the first connection. Without addresses it never returns.
pub(super) async fn dial(
    credentials: &Credentials,
    slot: u16,
    addresses: &[SocketAddr],
    limit: Duration,
) -> Result<SecureConnection, DialError> {
    if addresses.is_empty() {
        return std::future::pending().await;
    }
    let attempts = (0..).zip(addresses.iter().copied()).map(|(index, address)| {
        Box::pin(async move {
            sleep(STAGGER * index).await;
            timeout(limit, dial_one(credentials, slot, address)).await.unwrap_or(Err(DialError::TimedOut(address)))
        })
    });
    select_ok(attempts).await.map(|(connection, _)| connection)
}

async fn dial_one(credentials: &Credentials, slot: u16, address: SocketAddr) -> Result<SecureConnection, DialError> {
    let io = |source| DialError::Io { address, source };
    let refused = |source| DialError::Refused { address, source };
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.map_err(io)?;
    super::limit_segments(&socket).map_err(io)?;
    let mut stream = socket.connect(address).await.map_err(io)?;
    stream.set_nodelay(true).map_err(io)?;
    let (initiator, request) = Initiator::start(credentials, slot).map_err(refused)?;
    stream.write_all(&request).await.map_err(io)?;
    let mut response = [0; ANSWER_BYTES];
    stream.read_exact(&mut response).await.map_err(|source| match source.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => DialError::Closed(address),
        _ => io(source),
    })?;
    let (channel, peer) = initiator.finish(&response).map_err(refused)?;
    Ok(SecureConnection { stream, channel, peer, key: credentials.key.clone(), outgoing: true, hello: None })
}
