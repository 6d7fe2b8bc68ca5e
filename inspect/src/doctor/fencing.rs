//! Checks that each node could be fenced if it failed, so that its peers could recover it.

use std::path::Path;

use cluster::area::Area;
use cluster::area::descriptor::Fences;
use cluster::id::Span;
use control::fence::FenceReport;
use mounts::client::Daemon;
use node::linux::fence::methods::{COULD_NOT_FENCE, SILENCE_WARNING, agent_warning, watchdog_warning};

use super::{Finding, label, text};
use crate::presence::Node;
use crate::text::escape;

const CHECK: &str = "fencing";

/// Assesses each node by the fencing methods that it has published on the disk. `fence=lease` is not published, so the
/// setting of the local `daemon` is assumed for all nodes.
pub(super) async fn check(
    area: &Area,
    path: &Path,
    nodes: &[Node],
    daemon: Option<&Daemon>,
) -> anyhow::Result<Vec<Finding>> {
    let live: Vec<&Node> = nodes.iter().filter(|node| node.is_live()).collect();
    if live.is_empty() {
        return Ok(vec![Finding::skipped(CHECK, "Fencing methods are probed at mount, and no node is mounted.")]);
    }
    let FenceReport { methods: local, policy, .. } =
        daemon.and_then(|daemon| daemon.fencing().ok()).unwrap_or_default();
    let trusts_silence = area.policy().await?.policy.silence || local.iter().any(|found| found.method == "silence");
    let assess = |node: &&Node| {
        let name = label(node);
        let descriptor = &node.descriptor;
        let remote: Vec<&&Node> = live
            .iter()
            .filter(|other| other.id != node.id && !other.descriptor.host.same_boot(&descriptor.host))
            .collect();
        let is_shared = |fence| {
            descriptor.fences.has(fence)
                && (remote.is_empty() || remote.iter().any(|peer| peer.descriptor.fences.has(fence)))
        };
        let methods = [
            ("reservation", is_shared(Fences::RESERVATION)),
            ("agent", is_shared(Fences::AGENT)),
            ("watchdog", descriptor.watchdog > Span(0)),
            ("reboot", descriptor.fences.has(Fences::REBOOT)),
            ("silence", trusts_silence),
        ];
        let methods: Vec<&str> = methods.into_iter().filter(|(_, applies)| *applies).map(|(name, _)| name).collect();
        let risk = watchdog_warning(descriptor).or_else(|| agent_warning(descriptor));
        if let Some(risk) = risk.or_else(|| trusts_silence.then(|| SILENCE_WARNING.to_owned())) {
            let detail = format!("Node {name} is covered by: {}. {}", methods.join(", "), escape(risk.as_bytes()));
            let remedy = format!("Use reservations or a power agent instead: lunfs fence set {} METHOD...", text(path));
            return Finding::warning(CHECK, detail, remedy);
        }
        if !methods.is_empty() {
            return Finding::ok(CHECK, format!("Node {name} is covered by: {}.", methods.join(", ")));
        }
        let detail = format!("No other machine can fence node {name}, so its failure would need an operator.");
        let remedy = format!("Set up a fence agent or a hardware watchdog: lunfs fence set {} METHOD...", text(path));
        if remote.is_empty() {
            Finding::warning(CHECK, detail, remedy)
        } else {
            Finding::problem(CHECK, detail, remedy)
        }
    };
    // A disk without reservations is normal; one whose reservation has failed to fence a node is not.
    let failures = local.iter().filter_map(|it| Some((it.method.as_str(), it.problem.as_ref()?)));
    let broken = failures
        .filter(|(method, problem)| ["fence agent", "watchdog"].contains(method) || problem.contains(COULD_NOT_FENCE));
    let broken = broken.map(|(_, problem)| {
        let detail = format!("A method does not work on this node: {}", escape(problem.as_bytes()));
        Finding::problem(
            CHECK,
            detail,
            format!("Fix the cause, and run: lunfs fence set {} {}", text(path), policy.join(" ")),
        )
    });
    Ok(broken.chain(live.iter().map(assess)).collect())
}
