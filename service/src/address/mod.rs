//! The floating addresses of a service on this host.
//!
//! An address has a short lifetime that the supervisor renews, so the kernel drops it if the supervisor dies or hangs.

mod announce;
mod netlink;
pub(crate) mod vet;

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use self::netlink::Netlink;
use crate::definition::Address;

const RENEW_EVERY: Duration = Duration::from_secs(1);
const LIFETIME_MIN_S: u32 = 2;
/// An existing address with a longer lifetime was configured by other means, and is never touched.
const LIFETIME_MAX_S: u32 = 10;
/// Announcements are repeated at this number of renewals, because one can be lost.
const ANNOUNCEMENTS: u32 = 5;

/// The addresses that this process has added, each with its interface index.
pub(crate) struct Addresses {
    added: Vec<(Address, u32)>,
    renewals: u32,
    renewed_at: Instant,
}

impl Addresses {
    pub(crate) fn none() -> Self {
        Self { added: Vec::new(), renewals: 0, renewed_at: Instant::now() }
    }

    /// Adds and announces `addresses`, each on the interface that routes it, for about `lifetime`.
    pub(crate) fn add(&mut self, addresses: &[Address], lifetime: Duration) -> Result<(), String> {
        for address in addresses {
            let interface = interface_for(*address).map_err(|error| format!("{address}: {error}"))?;
            self.added.push((*address, interface));
        }
        self.renew(lifetime)
    }

    /// Renews the lifetime if that is due. It also restores an address that was deleted.
    pub(crate) fn keep(&mut self, lifetime: Duration) -> Result<(), String> {
        if self.renewed_at.elapsed() < RENEW_EVERY { Ok(()) } else { self.renew(lifetime) }
    }

    fn renew(&mut self, lifetime: Duration) -> Result<(), String> {
        let lifetime_s = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX).clamp(LIFETIME_MIN_S, LIFETIME_MAX_S);
        self.renewed_at = Instant::now();
        for (address, interface) in &self.added {
            let added = Netlink::open().and_then(|netlink| netlink.set(*address, *interface, lifetime_s));
            added.map_err(|error| format!("{address}: {error}"))?;
            if self.renewals < ANNOUNCEMENTS {
                // Without an announcement, clients find the new owner when their neighbour entry expires.
                announce::send(address.ip, *interface).ok();
            }
        }
        self.renewals = self.renewals.saturating_add(1);
        Ok(())
    }

    /// Removes the addresses. If that failed, the returned function waits until their lifetime has ended.
    pub(crate) fn remove(&mut self) -> impl FnOnce() + use<> {
        let remove = |(address, interface)| Netlink::open().and_then(|netlink| netlink.delete(address, interface));
        let failures = self.added.drain(..).map(remove).filter(Result::is_err).count();
        move || wait_for_expiry(failures > 0)
    }
}

/// Whether this host has `ip` as a floating address, of any volume.
#[must_use]
pub fn is_floating(ip: IpAddr) -> bool {
    let found = Netlink::open().and_then(|netlink| netlink.find(ip));
    found.is_ok_and(|found| found.is_some_and(|found| found.lifetime_s <= LIFETIME_MAX_S))
}

/// Removes the addresses that a dead supervisor has left. Blocks.
pub(crate) fn remove_orphans(addresses: &[Address]) {
    let remove = |address: &Address| {
        let netlink = Netlink::open()?;
        let found = netlink.find(address.ip)?.filter(|found| found.lifetime_s <= LIFETIME_MAX_S);
        found.map_or(Ok(()), |found| netlink.delete(*address, found.interface))
    };
    wait_for_expiry(addresses.iter().map(remove).filter(Result::is_err).count() > 0);
}

fn wait_for_expiry(is_needed: bool) {
    if is_needed {
        tracing::warn!("cannot remove a floating address; waiting until its lifetime ends");
        std::thread::sleep(Duration::from_secs(u64::from(LIFETIME_MAX_S) + 2));
    }
}

fn interface_for(address: Address) -> io::Result<u32> {
    let netlink = Netlink::open()?;
    match netlink.find(address.ip)? {
        Some(found) if found.lifetime_s <= LIFETIME_MAX_S => Ok(found.interface),
        Some(_) => Err(io::Error::other("this host already has the address; remove it from the network configuration")),
        None => netlink.route(address.ip).map(|route| route.interface).map_err(|error| {
            io::Error::other(format!("no interface has a route to it ({error}); use an address in the nodes' subnet"))
        }),
    }
}
