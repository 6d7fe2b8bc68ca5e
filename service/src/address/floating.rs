//! Keeps one floating address on its interface, through restarts of that interface.
//!
//! An IPv4 address is always added as /32. With the subnet's prefix it could become the subnet's primary address, which
//! is the source of outgoing connections, and whose deletion also deletes the host's own address.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::netlink::{LocalAddress, Netlink};
use super::site::{Site, locate};
use super::{announce, contains, host_prefix};
use crate::definition::Address;

const RENEW_EVERY: Duration = Duration::from_secs(1);
/// The address is announced at this many renewals, because an announcement can be lost.
const ANNOUNCEMENTS: u32 = 5;

pub(super) struct Floating {
    pub(super) address: Address,
    /// The last site that was found.
    site: Site,
    /// The address as it was last given to the kernel, and its interface.
    added: Option<(Address, u32)>,
    /// `None`: a renewal is due.
    renewed_at: Option<Instant>,
    announcements: u32,
}

impl Floating {
    /// Finds the interface, and changes nothing.
    pub(super) fn new(netlink: &Netlink, address: Address) -> io::Result<Self> {
        let local = netlink.addresses_like(address.ip)?;
        if local.iter().any(|found| found.address.ip == address.ip && !found.is_floating()) {
            return Err(io::Error::other(
                "this host already has the address; remove it from the network configuration",
            ));
        }
        let site = locate(netlink, address, &local, None)?.map_err(io::Error::other)?;
        Ok(Self { address, site, added: None, renewed_at: None, announcements: 0 })
    }

    /// Adds, moves or renews the address as needed. While it has no site, it is absent, which is not an error.
    pub(super) fn keep(&mut self, netlink: &Netlink, lifetime_s: u32) -> io::Result<()> {
        let ip = self.address.ip;
        let local = netlink.addresses_like(ip)?;
        let Ok(site) = locate(netlink, self.address, &local, Some(&self.site))? else {
            // If the floating address were the only one left, it would become the source of the host's connections.
            return self.remove(netlink);
        };
        let prefix = if ip.is_ipv6() && site.needs_route { self.address.prefix } else { host_prefix(ip) };
        let wanted = (Address { ip, prefix }, site.index);
        let mut is_present = false;
        for found in local.iter().filter(|found| found.address.ip == ip) {
            let entry = (found.address, found.interface);
            if entry == wanted && !precedes_own_addresses(found, &local) {
                is_present = true;
            } else if found.is_floating() || Some(entry) == self.added {
                netlink.delete(found.address, found.interface)?;
            }
        }
        let old = &self.site.interface;
        let new = &site.interface;
        if !is_present || (old.is_up, old.carrier_changes) != (new.is_up, new.carrier_changes) {
            self.renewed_at = None;
            self.announcements = 0;
        }
        self.site = site;
        // Only a restored address waits. The first addition cannot, because the program is about to bind to the
        // address.
        let must_wait = self.added.is_some() && !is_present && self.is_subnet_tentative(&local);
        if must_wait || self.renewed_at.is_some_and(|at| at.elapsed() < RENEW_EVERY) {
            return Ok(());
        }
        self.added = Some(wanted);
        netlink.set(wanted.0, wanted.1, lifetime_s)?;
        if let IpAddr::V4(ip) = ip
            && self.site.needs_route
        {
            netlink.add_subnet_route(ip, self.address.prefix, self.site.index)?;
        }
        self.renewed_at = Some(Instant::now());
        // Without an announcement, clients find the new owner when their neighbour entry expires.
        if self.announcements < ANNOUNCEMENTS && self.site.link_problem().is_none() {
            announce::send(ip, self.site.index).ok();
            self.announcements += 1;
        }
        Ok(())
    }

    pub(super) fn remove(&self, netlink: &Netlink) -> io::Result<()> {
        self.added.map_or(Ok(()), |(address, interface)| netlink.delete(address, interface))
    }

    /// Whether the host cannot use its own IPv6 addresses in the subnet yet, and would send from the floating one.
    fn is_subnet_tentative(&self, local: &[LocalAddress]) -> bool {
        let is_own =
            |found: &&LocalAddress| found.interface == self.site.index && !found.is_floating() && !found.is_duplicate;
        let subnet = || local.iter().filter(is_own).filter(|found| contains(found.address, self.address.ip));
        subnet().next().is_some() && subnet().all(|found| found.is_tentative)
    }
}

/// The first IPv4 address of an interface is the source for routes that suggest no other. A floating address becomes
/// the first when the host's own is deleted and added again.
fn precedes_own_addresses(floating: &LocalAddress, local: &[LocalAddress]) -> bool {
    let siblings = || local.iter().filter(|found| found.interface == floating.interface && !found.is_link_local);
    let first_own = siblings().position(|found| !found.is_floating() && found.address != floating.address);
    let position = siblings().position(|found| found.address == floating.address);
    floating.address.ip.is_ipv4() && position.zip(first_own).is_some_and(|(position, first_own)| position < first_own)
}
