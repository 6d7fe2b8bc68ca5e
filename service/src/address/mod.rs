//! The floating addresses of a service on this host.
//!
//! An address has a short lifetime that the supervisor renews, so the kernel drops it if the supervisor dies or hangs.

mod announce;
pub(crate) mod connections;
mod floating;
pub(crate) mod link;
mod netlink;
mod request;
mod site;
pub(crate) mod vet;

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use self::floating::Floating;
use self::netlink::{LocalAddress, Netlink};
use crate::definition::Address;

/// The interval at which the addresses are compared with the host's network.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A request can fail because an interface is just being restarted. Errors that last longer fail the service.
const ERROR_TIMEOUT: Duration = Duration::from_secs(5);
const LIFETIME_MIN_S: u32 = 2;
/// An existing address with a longer lifetime was configured by other means, and is never touched.
const LIFETIME_MAX_S: u32 = 10;

/// The addresses that this process has added.
pub(crate) struct Addresses {
    floating: Vec<Floating>,
    checked_at: Instant,
    failing_since: Option<Instant>,
}

impl Addresses {
    pub(crate) fn none() -> Self {
        Self { floating: Vec::new(), checked_at: Instant::now(), failing_since: None }
    }

    /// Adds and announces `addresses`, each on the interface of its subnet or route, for about `lifetime`.
    pub(crate) fn add(&mut self, addresses: &[Address], lifetime: Duration) -> Result<(), String> {
        for &address in addresses {
            let floating = Netlink::open().and_then(|netlink| Floating::new(&netlink, address));
            self.floating.push(floating.map_err(|error| format!("{address}: {error}"))?);
        }
        self.check(lifetime)
    }

    /// Renews the lifetimes if that is due, and restores the addresses after a restart of their interface. The loss of
    /// a link is not an error: [`link::Links`] reports it.
    pub(crate) fn keep(&mut self, lifetime: Duration) -> Result<(), String> {
        if self.checked_at.elapsed() < CHECK_EVERY {
            return Ok(());
        }
        let checked = self.check(lifetime);
        self.failing_since = checked.is_err().then(|| self.failing_since.unwrap_or(self.checked_at));
        if self.failing_since.is_some_and(|since| since.elapsed() >= ERROR_TIMEOUT) { checked } else { Ok(()) }
    }

    fn check(&mut self, lifetime: Duration) -> Result<(), String> {
        let lifetime_s = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX).clamp(LIFETIME_MIN_S, LIFETIME_MAX_S);
        self.checked_at = Instant::now();
        let mut result = Ok(());
        for floating in &mut self.floating {
            let kept = Netlink::open().and_then(|netlink| floating.keep(&netlink, lifetime_s));
            result = result.and(kept.map_err(|error| format!("{}: {error}", floating.address)));
        }
        result
    }

    /// Resets the connections of the addresses, and removes them. If that failed, the returned function waits until
    /// their lifetime has ended.
    pub(crate) fn remove(&mut self) -> impl FnOnce() + use<> {
        connections::reset(&self.floating.iter().map(|floating| floating.address.ip).collect::<Vec<_>>());
        let remove = |floating: Floating| Netlink::open().and_then(|netlink| floating.remove(&netlink));
        let failures = self.floating.drain(..).map(remove).filter(Result::is_err).count();
        move || wait_for_expiry(failures > 0)
    }
}

/// Whether this host has `ip` as a floating address, of any volume.
#[must_use]
pub fn is_floating(ip: IpAddr) -> bool {
    let found = Netlink::open().and_then(|netlink| netlink.find(ip));
    found.is_ok_and(|found| found.is_some_and(|found| found.is_floating()))
}

/// Removes the addresses that a dead supervisor has left. Blocks.
pub(crate) fn remove_orphans(addresses: &[Address]) {
    let remove = |address: &Address| -> io::Result<()> {
        let netlink = Netlink::open()?;
        let Some(found) = netlink.find(address.ip)?.filter(LocalAddress::is_floating) else { return Ok(()) };
        connections::reset(&[address.ip]);
        netlink.delete(found.address, found.interface)
    };
    wait_for_expiry(addresses.iter().map(remove).filter(Result::is_err).count() > 0);
}

fn wait_for_expiry(is_needed: bool) {
    if is_needed {
        tracing::warn!("cannot remove a floating address; waiting until its lifetime ends");
        std::thread::sleep(Duration::from_secs(u64::from(LIFETIME_MAX_S) + 2));
    }
}

/// The prefix length of a subnet that consists of `ip` alone.
const fn host_prefix(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Both addresses are of one family.
fn contains(subnet: Address, ip: IpAddr) -> bool {
    let bits = |ip| match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let difference: u128 = bits(subnet.ip) ^ bits(ip);
    difference.checked_shr(host_prefix(ip).saturating_sub(subnet.prefix).into()).unwrap_or(0) == 0
}
