//! Chooses the machine identity that a node publishes, and handles peers with the same identity or name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::area::descriptor::{ADDRESS_COUNT_MAX, HostProcess, NodeDescriptor};
use cluster::area::survey::Survey;
use support::progress;

use crate::error::MountError;
use crate::fence::machine::MachineId;
use crate::fence::same_host::host_of;
use crate::linux::twins::TwinWatch;
use crate::runtime::member::{Member, Settings};

const NEW_ID: &str = "rm /etc/machine-id && systemd-machine-id-setup";

/// This process, as its node is to publish it.
pub(super) async fn own_host(settings: &Settings) -> Result<HostProcess, MountError> {
    let host = host_of(std::process::id()).map_err(MountError::system("joining the cluster"))?;
    let id = MachineId::read();
    if id.plain == [0; 16] {
        return Ok(host);
    }
    let survey = settings.area.survey().await.map_err(|error| MountError::Area(error.into()))?;
    let machine = choose(&id, host.boot, &settings.name, &settings.addresses, &unrecovered(&survey));
    Ok(HostProcess { machine, ..host })
}

/// The members and victims of the latest epoch.
fn unrecovered(survey: &Survey) -> Vec<&NodeDescriptor> {
    let Some(epoch) = survey.epoch() else { return Vec::new() };
    let slots =
        survey.slots.iter().filter(|slot| epoch.member(slot.number).is_some() || epoch.victim(slot.number).is_some());
    slots.filter_map(|slot| Some(&slot.heartbeat.record.as_ref().ok()?.descriptor)).collect()
}

/// Whether `descriptor` publishes exactly the addresses `own`. That identifies this machine, because two running
/// machines cannot have the same addresses. Loopback addresses alone prove nothing.
fn has_addresses(descriptor: &NodeDescriptor, own: &[IpAddr]) -> bool {
    let own: BTreeSet<IpAddr> = own.iter().take(ADDRESS_COUNT_MAX).map(IpAddr::to_canonical).collect();
    let published: BTreeSet<IpAddr> = descriptor.addresses.iter().map(|at| at.ip().to_canonical()).collect();
    own == published && own.iter().any(|address| !address.is_loopback())
}

/// Whether `descriptor` and this machine both have addresses, apart from loopback, and none in common.
fn has_other_addresses(descriptor: &NodeDescriptor, own: &[IpAddr]) -> bool {
    let routable = |address: &IpAddr| Some(address.to_canonical()).filter(|address| !address.is_loopback());
    let own: BTreeSet<IpAddr> = own.iter().filter_map(routable).collect();
    let published: BTreeSet<IpAddr> =
        descriptor.addresses.iter().filter_map(|at| routable(&(*at.ip()).into())).collect();
    !own.is_empty() && !published.is_empty() && own.is_disjoint(&published)
}

/// Chooses the identity to publish. Every member takes it as confirmation that the nodes with the same identity and
/// another boot ID are dead. So this node continues an identity of the unrecovered `nodes` only if all that have it ran
/// on this machine, and otherwise takes one that none of them has.
fn choose(id: &MachineId, boot: [u8; 16], name: &str, addresses: &[IpAddr], nodes: &[&NodeDescriptor]) -> [u8; 16] {
    let ran_here = |node: &NodeDescriptor| match node.host.machine {
        _ if node.host.boot == boot => true,
        // A clone may have static addresses, and a reboot may change dynamic ones, so the adapters take precedence.
        machine if id.is_own_or_cloned(machine) => {
            id.has_adapter_of(machine).unwrap_or_else(|| !has_other_addresses(node, addresses))
        }
        _ => node.name == name && has_addresses(node, addresses),
    };
    let in_use = || nodes.iter().map(|node| node.host.machine);
    let candidates = in_use().filter(|machine| id.is_own_or_cloned(*machine));
    candidates
        .chain(in_use().filter(|machine| *machine == id.plain))
        .chain([id.preferred()])
        .find(|machine| nodes.iter().filter(|node| node.host.machine == *machine).all(|node| ran_here(node)))
        .unwrap_or_else(|| id.tagged_by(&boot))
}

/// Refuses to join beside a running twin: another machine with the same identity. It must precede every write, because
/// peers would mistake even a join request for the next boot of the twin's machine.
pub(super) async fn refuse_twins(watch: &TwinWatch, is_single_node: bool) -> Result<(), MountError> {
    let reason = "to see whether the disk heartbeats of this machine's previous boot have stopped";
    let _reporting = progress::report(|| Some(reason.to_owned()));
    let twins = watch.running().await.map_err(|error| MountError::Area(error.into()))?;
    match twins.join(", ") {
        _ if twins.is_empty() => Ok(()),
        nodes if is_single_node => Err(MountError::InUseElsewhere { nodes }),
        nodes => Err(refusal(&nodes)),
    }
}

fn refusal(twins: &str) -> MountError {
    MountError::Failed(format!(
        "cannot join the cluster: node {twins} runs on another machine with the same machine ID as this host, as \
         after cloning a guest, so either could mistake the other for dead. On the clone, run: {NEW_ID}"
    ))
}

/// Checks whether a member on another machine has this node's identity or name. This catches twins that have passed
/// [`refuse_twins`] because they joined at the same time.
///
/// # Errors
/// A member is a twin. If `is_successor`, that causes only a warning.
pub(super) fn check_duplicates(member: &Member, is_successor: bool) -> Result<(), MountError> {
    let (nodes, nonce) = member.statuses();
    let Some(own) = nodes.iter().find(|node| node.node.nonce == nonce).map(|node| &node.descriptor) else {
        return Ok(());
    };
    for peer in nodes.iter().filter(|peer| peer.is_reachable && peer.descriptor.host.boot != own.host.boot) {
        let name = &peer.descriptor.name;
        let id = peer.node;
        if own.host.rebooted(&peer.descriptor.host) {
            if !is_successor {
                return Err(refusal(name));
            }
            progress::warn(&format!(
                "node {name} ({id}) has the same machine ID as this host, so either can mistake the other for dead \
                 and corrupt the volume. Unmount, then run: {NEW_ID}"
            ));
        }
        if *name == own.name {
            progress::warn(&format!(
                "node {id} on another machine is also named {name}, so a fence agent can power off the wrong one. \
                 Change the host name, or mount with -o node=NAME"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV6};

    use super::*;

    const BOOT: [u8; 16] = [9; 16];

    fn address(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, host)
    }

    fn node(name: &str, machine: [u8; 16], boot: u8, host: u8) -> NodeDescriptor {
        NodeDescriptor {
            name: name.to_owned(),
            addresses: vec![SocketAddrV6::new(address(host).to_ipv6_mapped(), 7450, 0, 0)],
            host: HostProcess { machine, boot: [boot; 16], ..HostProcess::default() },
            ..NodeDescriptor::default()
        }
    }

    #[test]
    fn the_plain_identity_is_kept_only_for_this_machines_own_nodes() {
        let id = MachineId::new([1; 16], [2; 16]);
        let chosen = |nodes: &[&NodeDescriptor]| choose(&id, BOOT, "own", &[address(1).into()], nodes);
        let (crashed, twin) = (node("own", id.plain, 8, 1), node("twin", id.plain, 7, 1));
        assert_eq!(chosen(&[]), id.mixed);
        assert_eq!(chosen(&[&crashed, &node("other", [5; 16], 5, 5)]), id.plain);
        assert_eq!(chosen(&[&node("local", id.plain, 9, 1)]), id.plain);
        assert_eq!(chosen(&[&twin]), id.mixed);
        assert_eq!(chosen(&[&crashed, &twin]), id.mixed);
        assert_eq!(chosen(&[&crashed, &node("own", id.mixed, 6, 1)]), id.mixed);
    }

    #[test]
    fn an_identity_is_continued_by_its_adapter_or_else_by_its_addresses() {
        let id = |adapters: &str| {
            MachineId::new([1; 16], [2; 16]).with_adapters(&adapters.chars().map(String::from).collect::<Vec<_>>())
        };
        // The earlier node had address 1.
        for (earlier_adapters, adapters, hosts, continues) in [
            ("a", "a", &[2][..], true),
            ("a", "ba", &[1], true),
            ("a", "b", &[1], false),
            ("a", "", &[], true),
            ("a", "", &[2], false),
            ("", "a", &[2, 1], true),
            ("", "a", &[2], false),
            ("", "", &[1], true),
            ("", "", &[2], false),
        ] {
            let earlier = node("web", id(earlier_adapters).preferred(), 8, 1);
            let addresses: Vec<IpAddr> = hosts.iter().map(|host| address(*host).into()).collect();
            let chosen = choose(&id(adapters), BOOT, "web", &addresses, &[&earlier]);
            assert_eq!(chosen == earlier.host.machine, continues, "{earlier_adapters}, {adapters}, {hosts:?}");
        }
    }

    #[test]
    fn only_equal_routable_addresses_identify_a_machine() {
        let matches = |published: &[Ipv4Addr], own: &[Ipv4Addr]| {
            let addresses = published.iter().map(|ip| SocketAddrV6::new(ip.to_ipv6_mapped(), 7450, 0, 0)).collect();
            let own: Vec<IpAddr> = own.iter().copied().map(IpAddr::V4).collect();
            has_addresses(&NodeDescriptor { addresses, ..NodeDescriptor::default() }, &own)
        };
        let [one, two, bridge] = [1, 2, 3].map(|host| Ipv4Addr::new(192, 0, 2, host));
        assert!(matches(&[one, bridge], &[bridge, one]));
        assert!(!matches(&[one, bridge], &[two, bridge]));
        assert!(!matches(&[], &[]) && !matches(&[Ipv4Addr::LOCALHOST], &[Ipv4Addr::LOCALHOST]));
    }
}
