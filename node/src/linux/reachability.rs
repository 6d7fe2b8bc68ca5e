//! Tests whether a node is reachable, and reads its clock, from a process that is no member, such as `lunfs doctor`.
//!
//! A probe is a clock request: a ping under a derived key, whose reply carries the node's time in place of the sequence
//! number. It needs the volume's key, and a reply is no larger than its request, so a node cannot amplify traffic.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, SystemTime};

use cluster::engine::io::Message;
use cluster::id::Nonce;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use crate::engine::datagram::{DATAGRAM_BYTES, MembershipDatagram};
use crate::runtime::member::datagrams::clock_key;

const TCP_TIMEOUT: Duration = Duration::from_secs(2);
const UDP_TIMEOUT: Duration = Duration::from_millis(400);
const UDP_ATTEMPTS: u64 = 5;

/// The result of probing one address.
#[derive(Debug)]
pub struct Reachability {
    /// Whether a TCP connection was accepted. The probe sends nothing on it.
    pub tcp: io::Result<()>,
    /// The node's reply over UDP.
    pub udp: io::Result<Reply>,
}

/// An authenticated reply.
#[derive(Debug, Clone, Copy)]
pub struct Reply {
    /// The node's clock minus this host's, in milliseconds.
    pub clock_offset_ms: i64,
}

/// Probes the node `nonce` at `address`. Takes at most two seconds.
pub async fn check(key: &[u8; 32], nonce: Nonce, address: SocketAddr) -> Reachability {
    let tcp = async { timeout(TCP_TIMEOUT, TcpStream::connect(address)).await.map_err(|_| no_reply())?.map(drop) };
    let (tcp, udp) = tokio::join!(tcp, ping(key, nonce, address));
    Reachability { tcp, udp }
}

fn no_reply() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "no reply")
}

pub(super) async fn ping(key: &[u8; 32], to: Nonce, address: SocketAddr) -> io::Result<Reply> {
    // Not connected: a host with several addresses may reply from another one.
    let socket = match address {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    let key = clock_key(key);
    for _ in 0..UDP_ATTEMPTS {
        // A new sender for each attempt, so that a late reply cannot distort the clock offset.
        let request = MembershipDatagram { from: Nonce(super::random()), to, number: 1, message: Message::Ping };
        let sent_ms = unix_ms();
        let deadline = Instant::now() + UDP_TIMEOUT;
        socket.send_to(&request.encode(&key), address).await?;
        let mut datagram = [0; DATAGRAM_BYTES + 1];
        while let Ok(received) = timeout_at(deadline, socket.recv(&mut datagram)).await {
            let bytes = datagram.get(..received?).unwrap_or_default();
            if let Some(clock) = MembershipDatagram::decode(&key, bytes)
                && (clock.from, clock.to) == (to, request.from)
            {
                let offset = i128::from(clock.number) - i128::from(sent_ms.midpoint(unix_ms()));
                return Ok(Reply { clock_offset_ms: i64::try_from(offset).unwrap_or(i64::MAX) });
            }
        }
    }
    Err(no_reply())
}

fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::member::datagrams::clock_reply;

    const KEY: [u8; 32] = [7; 32];
    const NODE: Nonce = Nonce(5);

    /// Probes a mock node on the loopback interface, which has no TCP listener.
    async fn probe_mock(reply: impl Fn(&[u8]) -> Option<Vec<u8>>) -> io::Result<Reply> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let serve = async {
            let mut datagram = [0; DATAGRAM_BYTES];
            loop {
                let (_, from) = socket.recv_from(&mut datagram).await.unwrap();
                if let Some(bytes) = reply(&datagram) {
                    socket.send_to(&bytes, from).await.unwrap();
                }
            }
        };
        tokio::select! {
            result = ping(&KEY, NODE, socket.local_addr().unwrap()) => result,
            never = serve => never,
        }
    }

    #[tokio::test]
    async fn a_probe_reads_the_clock_of_the_right_node() {
        let pong = |key, number, bytes: &[u8]| {
            let ping = MembershipDatagram::decode(&key, bytes)?;
            Some(MembershipDatagram { from: NODE, to: ping.from, number, message: Message::Pong }.encode(&key))
        };
        let (current, behind, other) = tokio::join!(
            probe_mock(|bytes| clock_reply(&KEY, bytes, unix_ms(), || NODE)),
            probe_mock(|bytes| pong(clock_key(&KEY), unix_ms() - 60_000, bytes)),
            probe_mock(|bytes| clock_reply(&KEY, bytes, unix_ms(), || Nonce(6))),
        );
        assert!(current.unwrap().clock_offset_ms.abs() < 1000);
        assert!((behind.unwrap().clock_offset_ms + 60_000).abs() < 1000);
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn only_clock_requests_are_answered() {
        let request = MembershipDatagram { from: Nonce(1), to: NODE, number: 1, message: Message::Ping };
        let reply = clock_reply(&KEY, &request.encode(&clock_key(&KEY)), unix_ms(), || NODE).unwrap();
        assert_eq!(clock_reply(&KEY, &reply, unix_ms(), || Nonce(1)), None);
        assert_eq!(clock_reply(&KEY, &request.encode(&KEY), unix_ms(), || NODE), None);
    }
}
