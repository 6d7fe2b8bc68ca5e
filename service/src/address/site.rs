//! Chooses the interface for a floating address, from the host's own addresses and routes.

use std::io;

use super::netlink::{Interface, LocalAddress, Netlink};
use super::{contains, host_prefix};
use crate::definition::Address;

/// How the host reaches a floating address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// It has an address of its own in the subnet, with this prefix length.
    Subnet(u8),
    /// It has a route without a gateway.
    OnLink,
    /// Through a gateway, usually that of the default route.
    Routed,
}

/// The *site* of a floating address: the interface that carries it on this host, and how the host reaches its subnet.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub(super) index: u32,
    pub(super) interface: Interface,
    reach: Reach,
    /// The host has no route of its own to the address's subnet.
    pub(super) needs_route: bool,
    /// The interface has an address of the host.
    is_configured: bool,
}

/// A site, or the reason why there is none.
pub(super) type Located = Result<Site, String>;

impl Site {
    pub(super) fn is_routed(&self) -> bool {
        self.reach == Reach::Routed
    }

    /// Why no client can reach the interface.
    pub(super) fn link_problem(&self) -> Option<String> {
        let Interface { name, is_up, has_carrier, .. } = &self.interface;
        match (is_up, has_carrier) {
            (false, _) => Some(format!("interface {name} is down")),
            (true, false) => Some(format!("interface {name} has no carrier")),
            (true, true) => None,
        }
    }
}

/// Finds the site of `address`, given the host's addresses in its family.
///
/// The default route matches every address while the proper interface is down or unconfigured. Therefore the result is
/// never less direct than `previous`, the last site that was found.
pub(super) fn locate(
    netlink: &Netlink,
    address: Address,
    local: &[LocalAddress],
    previous: Option<&Site>,
) -> io::Result<Located> {
    let ip = address.ip;
    let own = || local.iter().filter(|found| found.address.ip != ip && !found.is_floating() && !found.is_duplicate);
    let present = local.iter().find(|found| found.address.ip == ip && found.is_floating()).map(|found| found.interface);
    // The route to a local address says nothing about its link.
    let route = present.is_none().then(|| netlink.route(ip));
    let current = present.or_else(|| Some(route.as_ref()?.as_ref().ok()?.interface));
    let site = |index, reach, needs_route| -> io::Result<Option<Site>> {
        let is_configured = own().any(|found| found.interface == index && !found.is_link_local);
        Ok(netlink.interface(index)?.map(|interface| Site { index, interface, reach, needs_route, is_configured }))
    };

    let reach = previous.map(|previous| previous.reach);
    let prefix_min = if let Some(Reach::Subnet(prefix)) = reach { prefix } else { 0 };
    let mut subnets = Vec::new();
    for found in own().filter(|found| found.address.prefix >= prefix_min && contains(found.address, ip)) {
        let prefix = found.address.prefix;
        subnets.extend(site(found.interface, Reach::Subnet(prefix), false)?.map(|site| (prefix, site)));
    }
    let rank = |(prefix, site): &(u8, Site)| (*prefix, site.link_problem().is_none(), Some(site.index) == current);
    if let Some((_, site)) = subnets.into_iter().max_by_key(rank) {
        return Ok(Ok(site));
    }

    let found = match (reach, present, route) {
        (Some(Reach::Subnet(_)), ..) => None,
        (_, Some(index), _) => {
            site(index, reach.unwrap_or(Reach::Routed), previous.is_some_and(|previous| previous.needs_route))?
        }
        (_, None, Some(Ok(route))) => {
            let on_link = if route.has_gateway { None } else { netlink.route_prefix(ip)? };
            let needs_route = address.prefix < host_prefix(ip) && on_link.is_none_or(|prefix| prefix > address.prefix);
            site(route.interface, if on_link.is_some() { Reach::OnLink } else { Reach::Routed }, needs_route)?
        }
        _ => None,
    };
    let Some(previous) = previous else {
        return Ok(
            found.ok_or_else(|| "no interface has a route to it; use an address in the nodes' subnet".to_owned())
        );
    };
    let is_as_direct = |site: &Site| previous.reach == Reach::Routed || site.reach != Reach::Routed;
    match found.filter(|site| is_as_direct(site) && (site.is_configured || !previous.is_configured)) {
        Some(site) => Ok(Ok(site)),
        None => explain_loss(netlink, previous).map(Err),
    }
}

fn explain_loss(netlink: &Netlink, previous: &Site) -> io::Result<String> {
    let name = &previous.interface.name;
    let Some(interface) = netlink.interface(previous.index)? else { return Ok(format!("interface {name} is gone")) };
    Ok(Site { interface, ..*previous }.link_problem().unwrap_or_else(|| match previous.reach {
        Reach::Subnet(_) => format!("interface {name} no longer has an address of this host in the subnet"),
        Reach::OnLink | Reach::Routed => format!("interface {name} has lost its own address or its route"),
    }))
}
