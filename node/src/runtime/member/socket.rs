//! The one port of a node: TCP for messages of members, UDP for hints.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, UdpSocket};

use crate::linux::ports;

/// How often another port is tried when the one that TCP has got is taken for UDP.
const TRIES: usize = 20;

/// Sockets that last over all lives of the node, so that its address stays.
#[derive(Debug)]
pub(super) struct Sockets {
    listener: TcpListener,
    datagrams: tokio::net::UdpSocket,
    is_v6: bool,
}

/// How an address stands on the disk: always as IPv6.
pub(super) fn published(address: IpAddr, port: u16) -> SocketAddrV6 {
    let ip = match address {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    SocketAddrV6::new(ip, port, 0, 0)
}

/// The same as an address to connect to.
pub(super) fn reachable(address: &SocketAddrV6) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl Sockets {
    /// Listens on `port`. If that is 0, takes the first free default port, or else any free port. A single-node mount
    /// (`is_sole`) listens only on the loopback interface and leaves the default ports to other mounts.
    ///
    /// The port of a dead node can be reused at once: connections and datagrams name the node that they are meant for.
    pub(super) fn bind(port: u16, is_sole: bool) -> io::Result<Self> {
        let mut last = io::Error::from(io::ErrorKind::AddrInUse);
        // A machine without IPv6 has IPv4 only, and one without any network not even a loopback address.
        let all = [IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4(Ipv4Addr::UNSPECIFIED)];
        let inside = is_sole.then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let wants_default = port == 0 && !is_sole;
        let mut candidates = if wants_default { ports::candidates() } else { Vec::new() };
        candidates.extend(std::iter::repeat_n(port, if port == 0 { TRIES } else { 1 }));
        for ip in inside.into_iter().chain(all) {
            for &candidate in &candidates {
                match Self::bind_at(SocketAddr::new(ip, candidate)) {
                    Ok(sockets) => {
                        if wants_default && candidate == 0 {
                            crate::linux::progress::warn(&format!(
                                "all default ports are in use; listening on port {}, which a firewall may block. \
                                 Choose a port with -o port=N",
                                sockets.port()
                            ));
                        }
                        return Ok(sockets);
                    }
                    Err(error) => last = error,
                }
            }
        }
        Err(last)
    }

    fn bind_at(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let datagrams = UdpSocket::bind(listener.local_addr()?)?;
        datagrams.set_nonblocking(true)?;
        let datagrams = tokio::net::UdpSocket::from_std(datagrams)?;
        Ok(Self { listener, datagrams, is_v6: address.is_ipv6() })
    }

    pub(super) fn port(&self) -> u16 {
        self.listener.local_addr().map_or(0, |address| address.port())
    }

    /// The listening socket, for one more life.
    pub(super) fn listener(&self) -> io::Result<tokio::net::TcpListener> {
        tokio::net::TcpListener::from_std(self.listener.try_clone()?)
    }

    pub(super) const fn datagrams(&self) -> &tokio::net::UdpSocket {
        &self.datagrams
    }

    /// Sends a hint to all addresses of a node. One that cannot be sent is lost, as it may be anywhere else.
    pub(super) fn send(&self, datagram: &[u8], addresses: &[SocketAddrV6]) {
        for address in addresses {
            let to = if self.is_v6 { SocketAddr::V6(*address) } else { reachable(address) };
            if let Err(error) = self.datagrams.try_send_to(datagram, to) {
                tracing::trace!(address = %to, %error, "cannot send membership datagram");
            }
        }
    }
}
