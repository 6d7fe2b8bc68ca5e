//! Checks that machine identities and node names are unique.

use node::fence::same_host::host_of;

use super::{Finding, label};
use crate::presence::Node;

const CHECK: &str = "identity";
const REGENERATE: &str = "Unmount on one of them and run there: rm /etc/machine-id && systemd-machine-id-setup";

pub(super) fn check(nodes: &[Node]) -> Vec<Finding> {
    let live: Vec<&Node> = nodes.iter().filter(|node| node.is_live()).collect();
    let mut findings = Vec::new();
    let mut clones = |one: &str, other: &str| {
        let detail = format!("{one} and {other} have the same machine ID, so either can mistake the other for dead.");
        findings.push(Finding::problem(CHECK, detail, REGENERATE));
    };
    let pairs =
        || live.iter().enumerate().flat_map(|(at, one)| live.iter().skip(at + 1).map(move |other| (one, other)));
    for (one, other) in pairs().filter(|(one, other)| one.descriptor.host.rebooted(&other.descriptor.host)) {
        clones(&format!("Node {}", label(one)), &format!("node {}", label(other)));
    }
    let own = host_of(std::process::id()).unwrap_or_default();
    if !live.iter().any(|node| own.same_boot(&node.descriptor.host)) {
        for node in live.iter().filter(|node| own.rebooted(&node.descriptor.host)) {
            clones("This host", &format!("node {}", label(node)));
        }
    }
    for (one, other) in pairs().filter(|(one, other)| one.descriptor.name == other.descriptor.name) {
        let nodes = format!("Nodes {} and {} have the same name", label(one), label(other));
        let remedy = "Change the host name, or mount with -o node=NAME.";
        findings.push(if one.descriptor.host.same_boot(&other.descriptor.host) {
            Finding::warning(CHECK, format!("{nodes}, so commands must name them by ID."), remedy)
        } else {
            Finding::problem(CHECK, format!("{nodes}, so a fence agent can power off the wrong machine."), remedy)
        });
    }
    let nodes_without = live.iter().filter(|node| node.descriptor.host.machine == [0; 16]);
    let without = nodes_without.map(|node| format!("Node {}", label(node)));
    for host in without.chain((own.machine == [0; 16]).then(|| "This host".to_owned())) {
        let detail = format!("{host} has no machine ID, so its reboot does not release its locks.");
        findings.push(Finding::warning(CHECK, detail, "Run there: systemd-machine-id-setup"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "No machine ID or node name is in use twice."));
    }
    findings
}
