//! Provides the sockets of a node, on one port: TCP for message streams, UDP for membership datagrams.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpListener, UdpSocket};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use transport::identity::NodeId;
use transport::link::SendError;
use transport::mesh;
use transport::secure::PreSharedKey;

use super::ports;
use crate::runtime::member;
use crate::runtime::platform::{Mesh, Network};

/// How many ephemeral ports are tried, because one that is free for TCP may be in use for UDP.
const TRIES: usize = 20;

/// The sockets of a node. They outlast its incarnations, so that its address stays the same.
#[derive(Debug)]
pub(super) struct Sockets {
    listener: TcpListener,
    datagrams: tokio::net::UdpSocket,
    is_v6: bool,
    runtime: Handle,
}

impl Sockets {
    /// Listens on `port`. If that is 0, takes the first free default port, or else any free port. A single-node mount
    /// listens only on the loopback interface and leaves the default ports to other mounts.
    ///
    /// The port of a dead node can be reused at once: connections and datagrams name the node that they are meant for.
    pub(super) fn bind(port: u16, is_single_node: bool) -> io::Result<Self> {
        let mut last = io::Error::from(io::ErrorKind::AddrInUse);
        // IPv4 is the fallback on a machine without IPv6. A machine without any network lacks even a loopback address.
        let all = [IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4(Ipv4Addr::UNSPECIFIED)];
        let loopback = is_single_node.then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let wants_default = port == 0 && !is_single_node;
        let mut candidates = if wants_default { ports::candidates() } else { Vec::new() };
        candidates.extend(std::iter::repeat_n(port, if port == 0 { TRIES } else { 1 }));
        for ip in loopback.into_iter().chain(all) {
            for &candidate in &candidates {
                match Self::bind_at(SocketAddr::new(ip, candidate)) {
                    Ok(sockets) => {
                        if wants_default && candidate == 0 {
                            support::progress::warn(&format!(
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
        Ok(Self { listener, datagrams, is_v6: address.is_ipv6(), runtime: Handle::current() })
    }
}

impl Network for Sockets {
    fn port(&self) -> u16 {
        self.listener.local_addr().map_or(0, |address| address.port())
    }

    fn send(&self, datagram: &[u8], addresses: &[SocketAddrV6]) {
        for address in addresses {
            let to = if self.is_v6 { SocketAddr::V6(*address) } else { member::address(address) };
            if let Err(error) = self.datagrams.try_send_to(datagram, to) {
                tracing::trace!(address = %to, %error, "cannot send membership datagram");
            }
        }
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<(usize, SocketAddr)>> {
        Box::pin(self.datagrams.recv_from(buffer))
    }

    fn listen(&self, config: mesh::Config, handler: Arc<dyn mesh::Handler>) -> io::Result<Arc<dyn Mesh>> {
        let _entered = self.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(self.listener.try_clone()?)?;
        let mesh = mesh::Mesh::on(config, listener, handler)?;
        Ok(Arc::new(TcpMesh { mesh, runtime: self.runtime.clone() }))
    }
}

struct TcpMesh {
    mesh: mesh::Mesh,
    runtime: Handle,
}

impl Mesh for TcpMesh {
    fn node(&self) -> NodeId {
        self.mesh.node()
    }

    fn set_peer(&self, node: NodeId, addresses: Vec<SocketAddr>) -> Result<(), mesh::PeerError> {
        // `set_peer` spawns a task, and the caller may be on any thread.
        let _entered = self.runtime.enter();
        self.mesh.set_peer(node, addresses)
    }

    fn remove_peer(&self, slot: u16) {
        self.mesh.remove_peer(slot);
    }

    fn send(&self, to: NodeId, message: Bytes) -> Result<(), SendError> {
        self.mesh.send(to, message)
    }

    fn room(&self, to: NodeId, bytes: usize) -> BoxFuture<'_, Result<(), SendError>> {
        Box::pin(self.mesh.wait_for_space(to, bytes))
    }

    fn peers(&self) -> Vec<(NodeId, bool)> {
        self.mesh.peers()
    }

    fn set_keys(&self, current: PreSharedKey, other: Option<PreSharedKey>) {
        self.mesh.set_keys(current, other);
    }

    fn stop(&self) {
        self.mesh.stop();
    }
}
