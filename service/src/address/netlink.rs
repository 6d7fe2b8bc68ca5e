//! Address and route requests to the kernel (rtnetlink).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::ControlFlow;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::LinkFlags;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use socket2::Socket;

use super::request::{self, HEADER_BYTES, attribute, field};
use super::{LIFETIME_MAX_S, host_prefix};
use crate::definition::Address;

/// The metric of a subnet route that belongs to a floating address. The host's own routes take precedence.
const FLOATING_METRIC: u32 = 65_000;
const DUMP_ATTEMPTS: usize = 3;
/// The size of `struct ifinfomsg`.
const LINK_HEADER_BYTES: usize = 16;
const IFLA_IFNAME: u16 = 3;
const IFLA_CARRIER_CHANGES: u16 = 35;

/// An address that the host has.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalAddress {
    pub(super) address: Address,
    pub(super) interface: u32,
    /// The remaining lifetime; `u32::MAX` if it is permanent.
    pub(super) lifetime_s: u32,
    pub(super) is_link_local: bool,
    /// Duplicate address detection is in progress.
    pub(super) is_tentative: bool,
    /// Duplicate address detection has failed.
    pub(super) is_duplicate: bool,
}

impl LocalAddress {
    pub(super) const fn is_floating(&self) -> bool {
        self.lifetime_s <= LIFETIME_MAX_S
    }
}

/// How the host would send to an address.
pub(super) struct Route {
    pub(super) interface: u32,
    pub(super) has_gateway: bool,
}

/// The state of an interface.
#[derive(Debug, Clone)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) is_up: bool,
    pub(super) has_carrier: bool,
    pub(super) carrier_changes: u32,
}

pub(super) struct Netlink(Socket);

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        request::open(libc::NETLINK_ROUTE).map(Self)
    }

    /// Adds an address, or renews its lifetime. Only an IPv6 address that is shorter than /128 gets a route.
    pub(super) fn set(&self, address: Address, interface: u32, lifetime_s: u32) -> io::Result<()> {
        let mut message = address_message(address, interface);
        let mut lifetimes = AddressCacheInfo::default();
        // A deprecated IPv6 address is not chosen as a source, so the host's own connections survive a move.
        lifetimes.ifa_valid = lifetime_s;
        lifetimes.ifa_preferred = if address.ip.is_ipv6() { 0 } else { lifetime_s };
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        let mut flags = AddressFlags::empty();
        // The lock excludes duplicates, and detection would delay the start by a second.
        flags.set(AddressFlags::NoDad, address.ip.is_ipv6());
        if address.prefix == host_prefix(address.ip) {
            flags |= AddressFlags::NoPrefixRoute;
        } else {
            // With the metric of the host's route, the kernel would give that route this address's lifetime.
            message.attributes.push(AddressAttribute::RoutePriority(FLOATING_METRIC));
        }
        message.attributes.push(AddressAttribute::Flags(flags));
        self.change(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Adds a route to the subnet of a floating IPv4 address. The kernel deletes the route with the address.
    pub(super) fn add_subnet_route(&self, source: Ipv4Addr, prefix: u8, interface: u32) -> io::Result<()> {
        let mask = !u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family = AddressFamily::Inet;
        header.destination_prefix_length = prefix;
        header.table = RouteHeader::RT_TABLE_MAIN;
        header.protocol = RouteProtocol::Kernel;
        header.scope = RouteScope::Link;
        header.kind = RouteType::Unicast;
        message.attributes = vec![
            RouteAttribute::Destination(IpAddr::V4(Ipv4Addr::from_bits(source.to_bits() & mask)).into()),
            RouteAttribute::PrefSource(IpAddr::V4(source).into()),
            RouteAttribute::Oif(interface),
            RouteAttribute::Priority(FLOATING_METRIC),
        ];
        match self.change(RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_APPEND) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENETDOWN)) => Ok(()),
            added => added,
        }
    }

    /// Succeeds if the address or its interface is already gone.
    pub(super) fn delete(&self, address: Address, interface: u32) -> io::Result<()> {
        let is_gone = |errno| matches!(errno, libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO | libc::EPERM);
        match self.change(RouteNetlinkMessage::DelAddress(address_message(address, interface)), 0) {
            // Without the privilege, the address cannot have been added either.
            Err(error) if error.raw_os_error().is_some_and(is_gone) => Ok(()),
            deleted => deleted,
        }
    }

    pub(super) fn find(&self, ip: IpAddr) -> io::Result<Option<LocalAddress>> {
        Ok(self.addresses_like(ip)?.into_iter().find(|found| found.address.ip == ip))
    }

    /// The host's addresses in the family of `ip`, in the kernel's order.
    pub(super) fn addresses_like(&self, ip: IpAddr) -> io::Result<Vec<LocalAddress>> {
        let mut request = AddressMessage::default();
        request.header.family = family(ip);
        let mut found = Vec::new();
        for _ in 0..DUMP_ATTEMPTS {
            found.clear();
            let is_consistent =
                self.request(RouteNetlinkMessage::GetAddress(request.clone()), NLM_F_DUMP, |reply| {
                    if let RouteNetlinkMessage::NewAddress(reply) = reply {
                        found.extend(describe_address(reply));
                    }
                })?;
            if is_consistent {
                break;
            }
        }
        Ok(found)
    }

    /// `None`: there is no such interface.
    pub(super) fn interface(&self, index: u32) -> io::Result<Option<Interface>> {
        // Parsed here, because a parser of all link attributes fails when a kernel extends one of them.
        let describe = |reply: &[u8]| {
            let flags = LinkFlags::from_bits_retain(u32::from_ne_bytes(field(reply, HEADER_BYTES + 8).ok()?));
            let attributes = reply.get(HEADER_BYTES + LINK_HEADER_BYTES..)?;
            let name = attribute(attributes, IFLA_IFNAME)?.split(|byte| *byte == 0).next()?;
            let changes = attribute(attributes, IFLA_CARRIER_CHANGES).and_then(|value| field(value, 0).ok());
            Some(Interface {
                name: name.escape_ascii().to_string(),
                is_up: flags.contains(LinkFlags::Up),
                has_carrier: flags.contains(LinkFlags::LowerUp) && !flags.contains(LinkFlags::Dormant),
                carrier_changes: changes.map_or(0, u32::from_ne_bytes),
            })
        };
        let payload = [&[0; 4][..], &index.to_ne_bytes(), &[0; 8]].concat();
        let mut interface = None;
        let replied = request::exchange(&self.0, (libc::RTM_GETLINK, NLM_F_ACK), &payload, |reply| {
            interface = describe(reply);
            ControlFlow::Continue(())
        });
        match replied {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            replied => replied.map(|_| interface),
        }
    }

    pub(super) fn route(&self, ip: IpAddr) -> io::Result<Route> {
        let mut interface = None;
        let mut has_gateway = false;
        for attribute in self.look_up(ip, RouteFlags::empty())?.attributes {
            match attribute {
                RouteAttribute::Oif(index) => interface = Some(index),
                RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => has_gateway = true,
                _ => {}
            }
        }
        Ok(Route { interface: interface.ok_or(io::ErrorKind::NetworkUnreachable)?, has_gateway })
    }

    /// The prefix length of the route to `ip`. `None`: the route belongs to a floating address.
    pub(super) fn route_prefix(&self, ip: IpAddr) -> io::Result<Option<u8>> {
        let route = self.look_up(ip, RouteFlags::FibMatch)?;
        let is_floating = route.attributes.contains(&RouteAttribute::Priority(FLOATING_METRIC));
        Ok((!is_floating).then_some(route.header.destination_prefix_length))
    }

    fn look_up(&self, ip: IpAddr, flags: RouteFlags) -> io::Result<RouteMessage> {
        let mut request = RouteMessage::default();
        request.header.address_family = family(ip);
        request.header.flags = flags;
        request.header.destination_prefix_length = host_prefix(ip);
        request.attributes.push(RouteAttribute::Destination(ip.into()));
        let mut route = None;
        self.request(RouteNetlinkMessage::GetRoute(request), NLM_F_ACK, |reply| {
            if let RouteNetlinkMessage::NewRoute(reply) = reply {
                route = Some(reply);
            }
        })?;
        route.ok_or_else(|| io::ErrorKind::NetworkUnreachable.into())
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
        self.change(RouteNetlinkMessage::DelNeighbour(message.clone()), 0).ok();
        message.header.flags = NeighbourFlags::Use;
        self.change(RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE)
    }

    /// Sends a request whose only reply is the acknowledgement.
    fn change(&self, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.request(message, NLM_F_ACK | flags, |_| ()).map(drop)
    }

    /// [`request::exchange`] with parsed messages.
    fn request(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
        mut handle: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<bool> {
        let mut payload = Vec::new();
        message.emit(&mut payload).map_err(io::Error::other)?;
        let mut malformed = None;
        let is_consistent = request::exchange(&self.0, (message.message_type(), flags), &payload, |reply| {
            match NetlinkMessage::<RouteNetlinkMessage>::deserialize(reply).map(|reply| reply.payload) {
                Ok(NetlinkPayload::InnerMessage(reply)) => handle(reply),
                Ok(_) => {}
                Err(error) => malformed = Some(io::Error::other(error)),
            }
            ControlFlow::Continue(())
        })?;
        malformed.map_or(Ok(is_consistent), Err)
    }
}

fn describe_address(message: AddressMessage) -> Option<LocalAddress> {
    let mut own = None;
    let mut lifetime_s = u32::MAX;
    let header = message.header;
    for attribute in message.attributes {
        match attribute {
            // On a point-to-point link, `Address` is that of the peer.
            AddressAttribute::Local(ip) => own = Some(ip),
            AddressAttribute::Address(ip) => own = own.or(Some(ip)),
            AddressAttribute::CacheInfo(lifetimes) => lifetime_s = lifetimes.ifa_valid,
            _ => {}
        }
    }
    Some(LocalAddress {
        address: Address { ip: own?, prefix: header.prefix_len },
        interface: header.index,
        lifetime_s,
        is_link_local: header.scope == AddressScope::Link,
        is_tentative: header.flags.contains(AddressHeaderFlags::Tentative),
        is_duplicate: header.flags.contains(AddressHeaderFlags::DadFailed),
    })
}

const fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address_message(address: Address, interface: u32) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.ip);
    message.header.prefix_len = address.prefix;
    message.header.index = interface;
    message.attributes = vec![AddressAttribute::Local(address.ip), AddressAttribute::Address(address.ip)];
    message
}

fn neighbour_message(ip: IpAddr, interface: u32) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(ip);
    message.header.ifindex = interface;
    message.header.state = NeighbourState::empty();
    message.attributes.push(NeighbourAttribute::Destination(match ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    }));
    message
}
