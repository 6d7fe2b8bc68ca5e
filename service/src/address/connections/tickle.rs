//! Tickle ACKs: TCP segments with a wrong sequence number.
//!
//! The client replies with an ACK that has the right numbers. This host has no such connection, so its kernel replies
//! with a reset that the client accepts. A connection that this host does have is not affected.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

use super::Connection;

const TCP_HEADER_BYTES: u8 = 20;

/// Sends one tickle ACK for each connection. Connections with the same local address should be adjacent.
pub(super) fn send(connections: &[Connection]) -> io::Result<()> {
    for group in connections.chunk_by(|one, other| one.local.ip() == other.local.ip()) {
        let mut socket = None;
        for connection in group {
            let open = match socket.take() {
                Some(open) => open,
                None => open(connection.local.ip())?,
            };
            let sent = open.send_to(&segment(*connection), &SocketAddr::new(connection.remote.ip(), 0).into());
            // Segments for absent neighbours fill the send buffer, so a failure is followed by a new socket.
            socket = sent.is_ok().then_some(open);
        }
    }
    Ok(())
}

fn open(local: IpAddr) -> io::Result<Socket> {
    let local = SocketAddr::new(local, 0);
    let socket = Socket::new(Domain::for_address(local), Type::RAW, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    // A raw socket also receives a copy of each incoming segment.
    socket.set_recv_buffer_size(0)?;
    socket.bind(&local.into())?;
    Ok(socket)
}

fn segment(Connection { local, remote }: Connection) -> Vec<u8> {
    const ACK: u8 = 0x10;
    const WINDOW: u16 = 1024;
    let header = |checksum: u16| {
        let ports = [local.port(), remote.port()].map(u16::to_be_bytes);
        let numbers = [0; 8];
        let offset_and_flags = [(TCP_HEADER_BYTES / 4) << 4, ACK];
        [ports.as_flattened(), &numbers, &offset_and_flags, &WINDOW.to_be_bytes(), &checksum.to_be_bytes(), &[0; 2]]
            .concat()
    };
    // The pseudo-headers of IPv4 and IPv6 have the same sum: both addresses, the protocol and the length.
    let summed = [super::octets(local.ip()), super::octets(remote.ip()), vec![0, 6, 0, TCP_HEADER_BYTES], header(0)];
    let add = |sum: u16, word: &[u8; 2]| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    };
    header(!summed.concat().as_chunks().0.iter().fold(0, add))
}
