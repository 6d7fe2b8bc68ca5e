//! Compares a new floating address with the network of this host.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use netlink_packet_route::neighbour::NeighbourState;

use super::LIFETIME_MAX_S;
use super::netlink::Netlink;
use crate::definition::Address;

/// How long another host may take to reply to an ARP request or a neighbour solicitation.
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
const REPLY_POLL: Duration = Duration::from_millis(10);

/// Why an address is probably a mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Objection {
    #[error("is already configured on this host; choose an unused address")]
    Local,
    #[error("is in use by another host, which replies to requests for it; choose an unused address")]
    Remote,
    #[error("has another prefix length than its subnet on this host; use /{0}")]
    Prefix(u8),
    #[error("is in no subnet of this host, so clients may not reach it; use an address in the nodes' subnet")]
    OffLink,
}

/// Blocks for up to [`REPLY_TIMEOUT`].
pub(crate) fn objection(address: Address) -> io::Result<Option<Objection>> {
    let (netlink, ip) = (Netlink::open()?, address.ip);
    let local = netlink.addresses_like(ip)?;
    if local.iter().any(|found| found.address.ip == ip) {
        return Ok(Some(Objection::Local));
    }
    let subnets = local.iter().filter(|found| found.lifetime_s > LIFETIME_MAX_S && contains(found.address, ip));
    // A host address adds no route, so it fits any subnet.
    if let Some(prefix) = subnets.map(|found| found.address.prefix).max()
        && ![prefix, bits(ip).1].contains(&address.prefix)
    {
        return Ok(Some(Objection::Prefix(prefix)));
    }
    Ok(match netlink.route(ip) {
        Ok(route) if !route.has_gateway => is_answered(&netlink, ip, route.interface)?.then_some(Objection::Remote),
        _ => Some(Objection::OffLink),
    })
}

fn is_answered(netlink: &Netlink, ip: IpAddr, interface: u32) -> io::Result<bool> {
    // A static entry is the operator's, and says nothing about a host.
    if matches!(netlink.neighbour(ip, interface), Some(NeighbourState::Permanent | NeighbourState::Noarp)) {
        return Ok(false);
    }
    netlink.resolve(ip, interface)?;
    let started = Instant::now();
    while started.elapsed() < REPLY_TIMEOUT {
        std::thread::sleep(REPLY_POLL);
        if netlink.neighbour(ip, interface) == Some(NeighbourState::Reachable) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The address as a number, and its length in bits.
fn bits(ip: IpAddr) -> (u128, u8) {
    match ip {
        IpAddr::V4(ip) => (ip.to_bits().into(), 32),
        IpAddr::V6(ip) => (ip.to_bits(), 128),
    }
}

fn contains(subnet: Address, ip: IpAddr) -> bool {
    let ((network, len), (host, _)) = (bits(subnet.ip), bits(ip));
    (network ^ host).checked_shr(len.saturating_sub(subnet.prefix).into()).unwrap_or(0) == 0
}
