//! Checks that need a reply from each node: reachability, one coherent disk, and clocks.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use cluster::area::Area;
use cluster::area::heartbeat::{Heartbeat, State};
use cluster::area::survey::Survey;
use cluster::id::NodeId;
use futures_util::future::join_all;
use node::linux::ports::firewall_commands;
use node::linux::reachability::{self, Reachability};

use super::{Finding, label};
use crate::cluster_area;
use crate::presence::{Node, Presence};

/// A larger difference between two clocks is a problem: make(1) and similar tools compare file times.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 1000;

/// A node with the result for each of its addresses.
struct Probed<'a> {
    node: &'a Node,
    results: Vec<(SocketAddr, Reachability)>,
}

pub(super) async fn check(area: &Area, survey: &Survey, nodes: &[Node]) -> anyhow::Result<Vec<Finding>> {
    let key = &area.keys().await?.current(&area.header().seal);
    let unfenced = nodes.iter().filter(|node| node.presence != Presence::Fenced);
    let probed = join_all(unfenced.map(async |node| {
        let results =
            addresses(node).map(async |address| (address, reachability::check(key, node.id.nonce, address).await));
        Probed { node, results: join_all(results).await }
    }))
    .await;
    if probed.is_empty() {
        return Ok(vec![Finding::skipped("network", "No node has the volume mounted.")]);
    }
    let mut findings: Vec<Finding> = probed.iter().filter_map(from_here).collect();
    findings.extend(links(area, survey, nodes).await?);
    findings.extend(probed.iter().map(coherence));
    findings.extend(clocks(&probed));
    Ok(findings)
}

/// The published addresses that name a single host.
fn addresses(node: &Node) -> impl Iterator<Item = SocketAddr> {
    let all = node.descriptor.addresses.iter().map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()));
    all.filter(|address| !address.ip().is_unspecified() && !address.ip().is_multicast())
}

fn firewall_remedy(node: &Node) -> String {
    let [firewalld, ufw] = firewall_commands(node.descriptor.addresses.iter().map(|address| address.port()));
    format!("On {}, check addr= and the routes, and open the firewall: '{firewalld}', or '{ufw}'", label(node))
}

fn from_here(Probed { node, results }: &Probed<'_>) -> Option<Finding> {
    let name = label(node);
    if !node.is_live() {
        return None;
    }
    if node.descriptor.is_single_node {
        return Some(Finding::skipped("network", format!("Node {name} is in single-node mode.")));
    }
    // Only the UDP reply identifies the node. An address such as a container bridge can lead to another host.
    if let Some((address, _)) = results.iter().find(|(_, probe)| probe.tcp.is_ok() && probe.udp.is_ok()) {
        return Some(Finding::ok("network", format!("Node {name} is reachable at {address} over TCP and UDP.")));
    }
    let outcome = |error: Option<&std::io::Error>| error.map_or_else(|| "ok".to_owned(), ToString::to_string);
    let described = results.iter().map(|(address, Reachability { tcp, udp })| {
        format!("{address}: TCP {}, UDP {}", outcome(tcp.as_ref().err()), outcome(udp.as_ref().err()))
    });
    let mut causes = described.collect::<Vec<_>>().join("; ");
    if causes.is_empty() {
        "it has published no address".clone_into(&mut causes);
    }
    let detail = format!("Node {name} is unreachable from this host: {causes}.");
    Some(Finding::problem("network", detail, firewall_remedy(node)))
}

/// Checks the links between the nodes. Each heartbeat lists the peers whose membership datagrams its writer receives.
async fn links(area: &Area, survey: &Survey, nodes: &[Node]) -> anyhow::Result<Vec<Finding>> {
    let live: Vec<&Node> = nodes.iter().filter(|node| node.presence == Presence::Mounted).collect();
    let Some(epoch) = survey.epoch().filter(|_| live.len() > 1) else { return Ok(Vec::new()) };
    let mut broken = broken_links(survey, &live);
    if !broken.is_empty() {
        // A node that has just joined is missing from the heartbeats for a moment.
        tokio::time::sleep(Duration::from_micros(epoch.lease.times().gap().0)).await;
        broken = &broken & &broken_links(&cluster_area::survey(area).await?, &live);
    }
    if broken.is_empty() {
        return Ok(vec![Finding::ok("network", format!("All {} nodes receive from each other.", live.len()))]);
    }
    let pairs = live.iter().flat_map(|from| live.iter().map(move |to| (from, to)));
    let findings = pairs.filter(|(from, to)| broken.contains(&(from.id, to.id))).map(|(from, to)| {
        let detail = format!("Node {} does not receive from node {}.", label(to), label(from));
        Finding::problem("network", detail, firewall_remedy(to))
    });
    Ok(findings.collect())
}

/// The pairs of sender and receiver whose datagrams do not arrive.
fn broken_links(survey: &Survey, live: &[&Node]) -> BTreeSet<(NodeId, NodeId)> {
    let heartbeat = |id: NodeId| -> Option<&Heartbeat> {
        let heartbeat = survey.slots.get(usize::from(id.slot.0))?.heartbeat.record.as_ref().ok()?;
        (heartbeat.nonce == id.nonce && heartbeat.state == State::Member && survey.epoch()?.has(id))
            .then_some(heartbeat)
    };
    let pairs = live.iter().flat_map(|from| live.iter().map(|to| (from.id, to.id)));
    let is_broken = |&(from, to): &(NodeId, NodeId)| {
        from != to
            && heartbeat(from).is_some()
            && heartbeat(to).is_some_and(|heartbeat| !heartbeat.reachable.contains(from.slot))
    };
    pairs.filter(is_broken).collect()
}

fn coherence(Probed { node, results }: &Probed<'_>) -> Finding {
    let name = label(node);
    match node.presence {
        Presence::Mounted => Finding::ok("disk", format!("The heartbeat of node {name} advances on this disk.")),
        Presence::Suspended => Finding::problem(
            "disk",
            format!("Node {name} cannot renew its lease, because its disk I/O is too slow."),
            "Check the storage paths on that node (dmesg), or mount with a longer lease=.",
        ),
        _ if results.iter().any(|(_, probe)| probe.udp.is_ok()) => Finding::problem(
            "disk",
            format!(
                "Node {name} replies on the network, but its heartbeat does not advance on this disk. This device is \
                 a copy, a cache hides the node's writes, or its disk has stalled."
            ),
            "Do not mount here. Attach the same disk to all hosts without a host cache (cache=none), and check the \
             storage paths on that node (dmesg).",
        ),
        _ => Finding::problem(
            "disk",
            format!("Node {name} did not unmount, has no heartbeat and does not reply."),
            "Mount the volume on it again, or follow the advice of lunfs status.",
        ),
    }
}

fn clocks(probed: &[Probed<'_>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut offsets = Vec::new();
    for Probed { node, results } in probed.iter().filter(|probed| probed.node.is_live()) {
        match results.iter().find_map(|(_, probe)| Some(probe.udp.as_ref().ok()?.clock_offset_ms)) {
            Some(offset) => offsets.push((offset, format!("node {}", label(node)))),
            None => findings.push(Finding::skipped(
                "clock",
                format!("Node {} did not report its time: it is unreachable.", label(node)),
            )),
        }
    }
    findings.extend(compare_clocks(offsets));
    findings
}

/// `offsets` are relative to this host, in milliseconds.
fn compare_clocks(mut offsets: Vec<(i64, String)>) -> Option<Finding> {
    offsets.push((0, "this host".to_owned()));
    offsets.sort();
    let [(earliest, slowest), .., (latest, fastest)] = offsets.as_slice() else { return None };
    let difference = latest.abs_diff(*earliest);
    Some(if difference <= CLOCK_DIFFERENCE_MAX_MS {
        Finding::ok("clock", format!("The clocks differ by at most {difference} ms."))
    } else {
        Finding::problem(
            "clock",
            format!("The clock of {fastest} is {difference} ms ahead of {slowest}, so file times are inconsistent."),
            "Synchronize all hosts with NTP: timedatectl set-ntp true",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn the_two_most_distant_clocks_are_compared() {
        let compare = |offsets: &[i64]| compare_clocks(offsets.iter().map(|ms| (*ms, format!("n{ms}"))).collect());
        assert!(compare(&[]).is_none());
        assert_eq!(compare(&[-400, 500]).unwrap().verdict, Verdict::Ok);
        assert!(compare(&[700, -600]).unwrap().detail.contains("n700 is 1300 ms ahead of n-600"));
        assert!(compare(&[-5000]).unwrap().detail.contains("this host is 5000 ms ahead"));
        assert_eq!(compare(&[i64::MIN, i64::MAX]).unwrap().verdict, Verdict::Problem);
    }
}
