//! Watches the links that carry, or would carry, the floating addresses of a service.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::netlink::Netlink;
use super::site::{Site, locate};
use crate::definition::Address;

/// A shorter outage is a restart of the interface.
const GRACE: Duration = Duration::from_secs(3);

/// The links of one service on this host.
#[derive(Debug, Default)]
pub(crate) struct Links {
    watches: Vec<Watch>,
    /// The addresses that must not follow a gateway's route. Without this, a host whose interface has been
    /// unconfigured since the mount could not tell them from routed addresses.
    pub(crate) on_link: BTreeSet<IpAddr>,
}

#[derive(Debug)]
struct Watch {
    address: Address,
    /// The last site that was found.
    site: Option<Site>,
    has_worked: bool,
    /// The start of the current outage, and its latest reason.
    outage: Option<(Instant, String)>,
}

impl Links {
    /// Why this host cannot serve one of `addresses`. The owner reports an outage only once it has lasted longer than a
    /// restart of the interface, and so later than any other node that has lost its link at the same time. Blocks
    /// briefly.
    pub(crate) fn problem(&mut self, addresses: &[Address], is_owner: bool) -> Option<String> {
        self.observe(addresses);
        self.watches.iter().find_map(|watch| {
            let (since, reason) = watch.outage.as_ref()?;
            (!is_owner || !watch.has_worked || since.elapsed() >= GRACE).then(|| format!("{}: {reason}", watch.address))
        })
    }

    /// Whether all links work at this moment.
    pub(super) fn are_usable(&mut self, addresses: &[Address]) -> bool {
        self.observe(addresses);
        self.watches.iter().all(|watch| watch.outage.is_none())
    }

    fn observe(&mut self, addresses: &[Address]) {
        self.watches.retain(|watch| addresses.contains(&watch.address));
        for &address in addresses {
            if self.watches.iter().all(|watch| watch.address != address) {
                self.watches.push(Watch { address, site: None, has_worked: false, outage: None });
            }
        }
        for watch in &mut self.watches {
            // A failed request says nothing about the link.
            if let Err(error) = watch.observe(self.on_link.contains(&watch.address.ip)) {
                tracing::debug!(address = %watch.address, %error, "cannot read the state of a link");
            }
        }
    }
}

impl Watch {
    fn observe(&mut self, is_on_link: bool) -> io::Result<()> {
        let netlink = Netlink::open()?;
        let local = netlink.addresses_like(self.address.ip)?;
        let reason = match locate(&netlink, self.address, &local, self.site.as_ref())? {
            Ok(site) if is_on_link && site.is_routed() => Some("this host has no address in the subnet".to_owned()),
            Ok(site) => self.site.insert(site).link_problem(),
            Err(reason) => Some(reason),
        };
        self.has_worked |= reason.is_none();
        let since = self.outage.take().map_or_else(Instant::now, |(since, _)| since);
        self.outage = reason.map(|reason| (since, reason));
        Ok(())
    }
}
