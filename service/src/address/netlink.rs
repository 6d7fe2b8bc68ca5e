//! Address and route requests to the kernel (rtnetlink).

use std::io::{self, Read};
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, CacheInfo};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use socket2::{Domain, Protocol, Socket, Type};

use crate::definition::Address;

/// The kernel's datagrams are at most 32 KiB.
const DATAGRAM_MAX_BYTES: usize = 64 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// An address that the host has.
pub(super) struct Found {
    pub(super) address: Address,
    pub(super) interface: u32,
    /// The remaining lifetime; `u32::MAX` if it is permanent.
    pub(super) lifetime_s: u32,
}

/// How the host would send to an address.
pub(super) struct Route {
    pub(super) interface: u32,
    pub(super) has_gateway: bool,
}

pub(super) struct Netlink(Socket);

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(libc::NETLINK_ROUTE)))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Adds an address, or renews its lifetime.
    pub(super) fn set(&self, address: Address, interface: u32, lifetime_s: u32) -> io::Result<()> {
        let mut message = address_message(address, interface);
        let mut lifetimes = CacheInfo::default();
        // A deprecated IPv6 address is not chosen as a source, so the host's own connections survive a move.
        (lifetimes.ifa_valid, lifetimes.ifa_preferred) =
            (lifetime_s, if address.ip.is_ipv6() { 0 } else { lifetime_s });
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        if address.ip.is_ipv6() {
            // The lock excludes duplicates, and detection would delay the start by a second.
            message.header.flags = AddressHeaderFlags::Nodad;
        }
        self.request(RouteNetlinkMessage::NewAddress(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, |_| ())
    }

    /// Succeeds if the address or its interface is already gone.
    pub(super) fn delete(&self, address: Address, interface: u32) -> io::Result<()> {
        match self.request(RouteNetlinkMessage::DelAddress(address_message(address, interface)), NLM_F_ACK, |_| ()) {
            // Without the privilege, the address cannot have been added either.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO | libc::EPERM)
                ) =>
            {
                Ok(())
            }
            deleted => deleted,
        }
    }

    pub(super) fn find(&self, ip: IpAddr) -> io::Result<Option<Found>> {
        Ok(self.addresses_like(ip)?.into_iter().find(|found| found.address.ip == ip))
    }

    /// The host's addresses in the family of `ip`.
    pub(super) fn addresses_like(&self, ip: IpAddr) -> io::Result<Vec<Found>> {
        let mut request = AddressMessage::default();
        request.header.family = family(ip);
        let mut found = Vec::new();
        self.request(RouteNetlinkMessage::GetAddress(request), NLM_F_DUMP, |reply| {
            let RouteNetlinkMessage::NewAddress(reply) = reply else { return };
            let (mut own, mut lifetime_s) = (None, u32::MAX);
            for attribute in reply.attributes {
                match attribute {
                    // On a point-to-point link, `Address` is that of the peer.
                    AddressAttribute::Local(ip) => own = Some(ip),
                    AddressAttribute::Address(ip) => own = own.or(Some(ip)),
                    AddressAttribute::CacheInfo(lifetimes) => lifetime_s = lifetimes.ifa_valid,
                    _ => {}
                }
            }
            let (prefix, interface) = (reply.header.prefix_len, reply.header.index);
            found.extend(own.map(|ip| Found { address: Address { ip, prefix }, interface, lifetime_s }));
        })?;
        Ok(found)
    }

    pub(super) fn route(&self, ip: IpAddr) -> io::Result<Route> {
        let mut request = RouteMessage::default();
        request.header.address_family = family(ip);
        request.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        request.attributes.push(RouteAttribute::Destination(ip.into()));
        let (mut interface, mut has_gateway) = (None, false);
        self.request(RouteNetlinkMessage::GetRoute(request), NLM_F_ACK, |reply| {
            let RouteNetlinkMessage::NewRoute(reply) = reply else { return };
            for attribute in reply.attributes {
                match attribute {
                    RouteAttribute::Oif(index) => interface = Some(index),
                    RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_gateway = true,
                    _ => {}
                }
            }
        })?;
        Ok(Route { interface: interface.ok_or(io::ErrorKind::NetworkUnreachable)?, has_gateway })
    }

    /// The state of the neighbour entry of `ip`, if there is one.
    pub(super) fn neighbour(&self, ip: IpAddr, interface: u32) -> Option<NeighbourState> {
        let mut state = None;
        let found =
            self.request(RouteNetlinkMessage::GetNeighbour(neighbour_message(ip, interface)), NLM_F_ACK, |reply| {
                if let RouteNetlinkMessage::NewNeighbour(reply) = reply {
                    state = Some(reply.header.state);
                }
            });
        found.ok().and(state)
    }

    /// Discards the neighbour entry of `ip`, and makes the kernel resolve it again.
    pub(super) fn resolve(&self, ip: IpAddr, interface: u32) -> io::Result<()> {
        let mut message = neighbour_message(ip, interface);
        self.request(RouteNetlinkMessage::DelNeighbour(message.clone()), NLM_F_ACK, |_| ()).ok();
        message.header.flags = NeighbourFlags::Use;
        self.request(RouteNetlinkMessage::NewNeighbour(message), NLM_F_ACK | NLM_F_CREATE, |_| ())
    }

    /// Sends a request, and passes each reply to `handle` until the acknowledgement or the end of the dump.
    fn request(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
        mut handle: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<()> {
        let mut request = NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(message));
        request.header.flags = NLM_F_REQUEST | flags;
        request.finalize();
        let mut buffer = vec![0; request.buffer_len()];
        request.serialize(&mut buffer);
        self.0.send(&buffer)?;
        buffer.resize(DATAGRAM_MAX_BYTES, 0);
        loop {
            let len = (&self.0).read(&mut buffer)?;
            let mut rest = buffer.get(..len).unwrap_or_default();
            while !rest.is_empty() {
                let reply = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest).map_err(io::Error::other)?;
                match reply.payload {
                    NetlinkPayload::InnerMessage(reply) => handle(reply),
                    NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(()),
                    _ => {}
                }
                rest = rest.get((reply.header.length as usize).max(1).next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

const fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address_message(address: Address, interface: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.ip);
    (message.header.prefix_len, message.header.index) = (address.prefix, interface);
    message.attributes = vec![AddressAttribute::Local(address.ip), AddressAttribute::Address(address.ip)];
    message
}

fn neighbour_message(ip: IpAddr, interface: u32) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    (message.header.family, message.header.ifindex) = (family(ip), interface);
    message.header.state = NeighbourState::None;
    message.attributes.push(NeighbourAttribute::Destination(match ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    }));
    message
}
