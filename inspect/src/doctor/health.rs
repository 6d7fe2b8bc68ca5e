//! Reports the nodes and services that `lunfs status` has a problem with.

use mounts::client::Daemon;
use support::shell;

use super::{Finding, label};
use crate::health::mount::{ask, failure, node_problems, placement_problems};
use crate::presence::Node;

const CHECK: &str = "cluster";

/// Without a `daemon` on this host, the `nodes` on the disk show which have failed.
pub(super) fn check(nodes: &[Node], daemon: Option<&Daemon>) -> Vec<Finding> {
    let Some(daemon) = daemon else {
        let failed = |node| {
            let detail = format!("Node {} has not unmounted the volume, and its heartbeats have stopped.", label(node));
            Finding::problem(CHECK, detail, "Mount the volume on that node again, or see: lunfs status")
        };
        return nodes.iter().filter(|node| !node.is_live()).map(failed).collect();
    };
    let place = shell::word(daemon.mounted_on());
    let problems = match ask(daemon) {
        Ok(mut replies) => {
            // The output of doctor is part of a bug report.
            replies.services.redact();
            node_problems(&replies, &place).into_iter().chain(placement_problems(&replies, &place)).collect()
        }
        Err(cause) => vec![failure(&place, &cause)],
    };
    let remedy = format!("For the nodes and services, run: lunfs status {place}");
    problems.into_iter().map(|problem| Finding::problem(CHECK, problem.detail, &remedy)).collect()
}
