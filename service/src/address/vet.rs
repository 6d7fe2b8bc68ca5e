//! Compares a new floating address with the network of this host.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use netlink_packet_route::neighbour::NeighbourState;

use super::netlink::Netlink;
use super::{contains, host_prefix};
use crate::definition::Address;

/// How long another host may take to reply to an ARP request or a neighbour solicitation.
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
const REPLY_POLL: Duration = Duration::from_millis(10);
/// A DMI attribute, text in it, and the cloud that the text identifies.
const CLOUDS: [(&str, &str, &str); 8] = [
    ("sys_vendor", "Amazon EC2", "Amazon EC2"),
    ("bios_version", "amazon", "Amazon EC2"),
    ("product_name", "Google Compute Engine", "Google Cloud"),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", "Azure"),
    ("chassis_asset_tag", "OracleCloud.com", "Oracle Cloud"),
    ("sys_vendor", "Alibaba Cloud", "Alibaba Cloud"),
    ("sys_vendor", "DigitalOcean", "DigitalOcean"),
    ("sys_vendor", "Hetzner", "Hetzner's network"),
];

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
    let netlink = Netlink::open()?;
    let ip = address.ip;
    let local = netlink.addresses_like(ip)?;
    if local.iter().any(|found| found.address.ip == ip) {
        return Ok(Some(Objection::Local));
    }
    let subnets = local.iter().filter(|found| !found.is_floating() && contains(found.address, ip));
    // A host address adds no route, so it fits any subnet.
    if let Some(prefix) = subnets.map(|found| found.address.prefix).max()
        && ![prefix, host_prefix(ip)].contains(&address.prefix)
    {
        return Ok(Some(Objection::Prefix(prefix)));
    }
    Ok(match netlink.route(ip) {
        Ok(route) if !route.has_gateway => is_answered(&netlink, ip, route.interface)?.then_some(Objection::Remote),
        _ => Some(Objection::OffLink),
    })
}

/// Whether `address` names a subnet in which this host has an address of its own. Blocks briefly.
pub(crate) fn is_in_own_subnet(address: Address) -> bool {
    let local = Netlink::open().and_then(|netlink| netlink.addresses_like(address.ip)).unwrap_or_default();
    address.prefix < host_prefix(address.ip)
        && local.iter().any(|found| !found.is_floating() && contains(found.address, address.ip))
}

fn is_answered(netlink: &Netlink, ip: IpAddr, interface: u32) -> io::Result<bool> {
    // A static entry is the operator's, and says nothing about a host.
    if matches!(netlink.neighbour(ip, interface), Some(NeighbourState::Permanent | NeighbourState::NoArp)) {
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

/// A warning if this host is a guest of a cloud whose network ignores gratuitous ARP.
pub(crate) fn cloud_warning(service: &str) -> Option<String> {
    cloud(Path::new("/sys/class/dmi/id")).map(|cloud| {
        format!(
            "this host runs in {cloud}, where gratuitous ARP does not move an address, so clients may not reach it. \
             Use a load balancer that checks /healthz/service/{service} on each node (-o metrics=), or call the \
             provider's API when the service starts"
        )
    })
}

fn cloud(dmi: &Path) -> Option<&'static str> {
    let has = |file, text| std::fs::read_to_string(dmi.join(file)).is_ok_and(|value| value.contains(text));
    CLOUDS.into_iter().find(|(file, text, _)| has(*file, *text)).map(|(.., name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cloud_is_recognised_and_a_hypervisor_of_the_same_vendor_is_not() {
        let dmi = std::env::temp_dir().join(format!("lunfs-dmi-{}", std::process::id()));
        assert_eq!(cloud(&dmi), None);
        std::fs::create_dir(&dmi).unwrap();
        std::fs::write(dmi.join("sys_vendor"), "Microsoft Corporation\n").unwrap();
        assert_eq!(cloud(&dmi), None);
        std::fs::write(dmi.join("chassis_asset_tag"), "7783-7084-3265-9085-8269-3286-77\n").unwrap();
        assert_eq!(cloud(&dmi), Some("Azure"));
        std::fs::remove_dir_all(&dmi).unwrap();
    }
}
