//! Assesses the health of a volume that is mounted on this host, from the replies of its daemon.

use node::linux::fence::methods::{IS_UNSAFE, WAITS_FOR_REBOOT};
use std::path::Path;

use control::faults::Faults;
use control::fence::FenceReport;
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::settings::Settings;
use control::symptoms::Symptoms;
use control::{Command, NodeState, NodeStatus, Nodes};
use mounts::client::Daemon;
use mounts::mountinfo::Mount;
use serde_json::Value;
use support::shell;

use super::services::Services;
use super::{Health, Problem, add_faults, faults, quotas, roster, symptoms};
use crate::text::escape;

/// The replies of a daemon to the status requests.
pub struct Replies {
    pub report: Report,
    pub services: Services,
    pub fencing: FenceReport,
    /// The faults, with their texts escaped. `None` if `report` is an error.
    pub faults: Option<Faults>,
    /// The roster, with its texts escaped.
    pub roster: Roster,
    /// The symptoms that affect all programs on the node.
    pub symptoms: Symptoms,
    /// The quotas that are at their limit. Only [`ask_with_quotas`] finds them.
    pub full_quotas: Vec<QuotaUsage>,
    /// Empty for a daemon of the previous release.
    pub settings: Settings,
}

/// Sends the status requests to `daemon`. Fails only if the daemon reports that every access to its mount fails; the
/// error is the reason that it gives.
pub fn ask(daemon: &Daemon) -> Result<Replies, String> {
    if let Ok(Value::String(cause)) = daemon.call(Command::Failure) {
        return Err(escape(cause.as_bytes()));
    }
    // Each request may wait for the same failed peer or disk, so they run concurrently.
    let (nodes, services, faults, symptoms) = std::thread::scope(|scope| {
        let services = scope.spawn(|| Services::of(daemon));
        let faults = scope.spawn(|| faults::of_daemon(daemon));
        let symptoms = scope.spawn(|| daemon.symptoms().unwrap_or_default());
        let nodes = roster::nodes_of(daemon);
        let services = services.join().unwrap_or_default();
        (nodes, services, faults.join().ok(), symptoms.join().unwrap_or_default())
    });
    // The error is stored in `report` and not returned, so that a daemon which does not reply does not hide the status
    // of other mounts.
    let (report, mut roster) = match nodes {
        Ok((nodes, roster)) => (Ok(nodes), roster),
        Err(error) => (Err(format!("{:#}", anyhow::Error::from(error))), Roster::default()),
    };
    // A mount that is not a cluster member has no fencing.
    let fencing = daemon.fencing().unwrap_or_default();
    roster.standby = services.standby();
    let faults = faults.filter(|_| report.is_ok());
    let settings = daemon.settings().unwrap_or_default();
    Ok(Replies { report, services, fencing, faults, roster, symptoms, full_quotas: Vec::new(), settings })
}

/// As [`ask`], and also finds the full quotas. That scans the quota file, which is too costly for each refresh of the
/// status page.
pub fn ask_with_quotas(daemon: &Daemon) -> Result<Replies, String> {
    std::thread::scope(|scope| {
        let full = scope.spawn(|| quotas::full(daemon));
        let mut replies = ask(daemon)?;
        replies.full_quotas = full.join().unwrap_or_default();
        Ok(replies)
    })
}

/// A daemon's reply: its nodes, `None` if the volume has no cluster area, or the text of an error.
pub type Report = Result<Option<Nodes>, String>;

/// The problems of the mount on `place`, and the summary to show if there are none.
pub fn assess(place: &str, device: &Path, replies: &Replies) -> (Vec<Problem>, String) {
    let Replies { report, services, fencing, faults, roster, symptoms, full_quotas, .. } = replies;
    let mut problems = node_problems(replies, place);
    problems.extend(symptoms::describe(symptoms, place, !problems.is_empty()).into_iter().map(Problem::from));
    problems.extend(placement_problems(replies, place));
    if let Some(faults) = faults {
        add_faults(&mut problems, faults, place, &shell::word(device));
    }
    problems.extend(symptoms::risks(symptoms, place).into_iter().map(|(_, risk)| risk.into()));
    problems.extend(fencing.problems.iter().map(|detail| Problem {
        health: Health::Degraded,
        summary: "fencing is incomplete".to_owned(),
        detail: escape(detail.as_bytes()),
    }));
    // Corruption lasts until the next unmount, and must not hide a problem that blocks programs now.
    problems.sort_by_key(|problem| match problem.health {
        Health::Corrupt => std::cmp::Reverse((Health::Degraded, true)),
        health => std::cmp::Reverse((health, false)),
    });
    let healthy = match report {
        Ok(Some(nodes)) if !nodes.is_single_node => {
            let count = nodes.nodes.len();
            format!("{count} node{}{}", if count == 1 { "" } else { "s" }, roster::remark(roster))
        }
        _ => "single-node mode".to_owned(),
    };
    let has_warning = |words: &str| fencing.warnings.iter().any(|warning| warning.contains(words));
    let remark = if has_warning(IS_UNSAFE) {
        "; fencing is unsafe".to_owned()
    } else if has_warning(WAITS_FOR_REBOOT) {
        format!("; {WAITS_FOR_REBOOT}")
    } else {
        String::new()
    };
    let remarks: String =
        services.remark().into_iter().chain(quotas::remark(full_quotas)).map(|remark| format!("; {remark}")).collect();
    (problems, healthy + &remark + &remarks)
}

/// The problems of the members and victims.
pub(crate) fn node_problems(Replies { report, settings, .. }: &Replies, place: &str) -> Vec<Problem> {
    let mut found = match report {
        Ok(Some(nodes)) => problems(nodes, place),
        Ok(None) => Vec::new(),
        Err(error) => {
            let summary = "the daemon did not report its status".to_owned();
            vec![Problem { health: Health::Unknown, summary, detail: error.clone() }]
        }
    };
    if settings.is_counting {
        for frozen in found.iter_mut().filter(|problem| problem.health == Health::Frozen) {
            frozen.summary = format!("a step of the quota count is running, or {}", frozen.summary);
        }
        let detail = "A node is counting the usage of users and groups. Until it has finished, their usage is too low, \
                      and each step of the count freezes the volume for about a second.";
        let summary = "quotas are being counted".to_owned();
        found.push(Problem { health: Health::Degraded, summary, detail: detail.to_owned() });
    }
    found
}

/// The services that do not run as they should, and the nodes that are missing.
pub(crate) fn placement_problems(Replies { services, roster, .. }: &Replies, place: &str) -> Vec<Problem> {
    services.problems(place).into_iter().chain(roster::problems(roster, place)).collect()
}

/// The warnings about methods that can corrupt the volume or cover only some failures, escaped. The operator has chosen
/// them, so they leave the health as it is.
pub fn fencing_warnings(fencing: &FenceReport) -> Vec<String> {
    let warnings = fencing.warnings.iter().filter(|it| it.contains(IS_UNSAFE) || it.contains(WAITS_FOR_REBOOT));
    warnings.map(|warning| escape(warning.as_bytes())).collect()
}

/// The warning about full quotas, after [`ask_with_quotas`].
#[must_use]
pub fn quota_warnings(replies: &Replies, place: &str) -> Vec<String> {
    quotas::warning(&replies.full_quotas, place).into_iter().collect()
}

/// A warning for each node that a service lists although it is neither mounted nor offline, as after a typing error.
#[must_use]
pub fn unknown_node_warnings(Replies { report, services, roster, .. }: &Replies) -> Vec<String> {
    let Ok(Some(nodes)) = report else { return Vec::new() };
    let mut warnings = Vec::new();
    for definition in services.overview.services.iter().map(|item| &item.report.service.definition) {
        let unmounted = definition.nodes.iter().filter(|name| nodes.nodes.iter().all(|node| node.name != **name));
        let unknown = unmounted.map(|name| escape(name.as_bytes()));
        warnings.extend(unknown.filter(|name| roster.offline.iter().all(|node| node.name != *name)).map(|name| {
            format!(
                "Service {} lists {name}, which is not a node of this volume, so it cannot move there.",
                definition.name
            )
        }));
    }
    warnings
}

pub fn hung() -> Problem {
    let monitor::Status { health, summary, problems, .. } = monitor::Status::unresponsive();
    let detail = format!("The nodes, services and faults are unknown. {}", problems.concat());
    Problem { health, summary, detail }
}

pub fn failure(place: &str, cause: &str) -> Problem {
    let detail = format!(
        "Every access to {place} fails, because {cause}. The log has details, and shows whether a new daemon is \
         about to take over (journalctl -t lunfs); none can while the disk hangs. Otherwise unmount the volume and \
         mount it again. For the other nodes, run lunfs status on one of them."
    );
    Problem { health: Health::Failed, summary: "the mount is unusable".to_owned(), detail }
}

pub fn no_daemon(place: &str, mount: &Mount) -> Problem {
    if !mounts::registry::awaits_daemon(mount.fs) {
        return failure(place, "the daemon has died, or has exited after an eviction");
    }
    let unreported =
        "A daemon can neither exit nor start while the disk hangs; for other causes see journalctl -t lunfs";
    let cause = mounts::registry::obstacle(mount.fs).map_or_else(|| unreported.to_owned(), |reason| escape(&reason));
    let detail = format!(
        "The daemon has died, has left the cluster or is restarting. Until a new one has joined, programs that use \
         {place} wait, by default for 60 s, and then get EIO. {cause}. To give up, run: umount -f {place}"
    );
    Problem { health: Health::Failed, summary: "the mount waits for a new daemon".to_owned(), detail }
}

/// The problem of a first mount that is waiting for `reason`.
pub fn waiting(reason: &str) -> Problem {
    let detail = format!("The mount is waiting {}", escape(reason.as_bytes()));
    Problem { health: Health::Blocked, summary: "the volume is not mounted yet".to_owned(), detail }
}

/// The state of a node in JSON, and in text.
pub const fn state_words(state: NodeState) -> (&'static str, &'static str) {
    match state {
        NodeState::Member => ("member", "member"),
        NodeState::Suspended => ("frozen", "suspended"),
        NodeState::Leaving => ("leaving", "leaving"),
        NodeState::Evicted => ("evicted", "evicted"),
        NodeState::Unfenced => ("in doubt", "unfenced"),
        NodeState::Recovering => ("recovering", "recovering"),
    }
}

/// The problems of a volume that is mounted on `place`, worst first.
fn problems(nodes: &Nodes, place: &str) -> Vec<Problem> {
    let mut problems = Vec::new();
    if !nodes.has_lease {
        problems.push(Problem {
            health: Health::Suspended,
            summary: "this node cannot renew its lease".to_owned(),
            detail: "This node cannot write its disk heartbeat, so all its I/O is blocked. Check the disk and its \
                     paths (dmesg)."
                .to_owned(),
        });
    }
    if let Some(by) = &nodes.frozen_by {
        let by = escape(by.as_bytes());
        problems.push(Problem {
            health: Health::Frozen,
            summary: format!("node {by} ran lunfs freeze"),
            detail: format!("The volume is frozen by {by}, so writes are blocked. On {by}, run: lunfs thaw {place}"),
        });
    }
    problems.extend(nodes.nodes.iter().filter_map(|node| node_problem(node, nodes, place)));
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.health));
    problems
}

fn node_problem(node: &NodeStatus, nodes: &Nodes, place: &str) -> Option<Problem> {
    // lunfs evict rejects a name that two nodes have, and accepts the ID.
    let is_unique = nodes.nodes.iter().filter(|other| other.name == node.name).count() == 1;
    let name = escape(if is_unique && !node.name.is_empty() { &node.name } else { &node.id }.as_bytes());
    let (health, state, detail) = match node.state {
        NodeState::Unfenced => (
            Health::Blocked,
            "failed and cannot be fenced",
            format!(
                "Node {name} failed and cannot be fenced, so requests for its locks are blocked. Mount the volume on \
                 it again, or verify that it is powered off and run: lunfs evict {place} {name} --confirm-dead"
            ),
        ),
        NodeState::Evicted => (
            Health::Degraded,
            "is being fenced",
            format!("Node {name} was evicted and is being fenced. Requests for its locks wait until it is recovered."),
        ),
        NodeState::Recovering => (
            Health::Degraded,
            "is being recovered",
            format!("Node {name} is fenced. Requests for its locks wait until its journal is replayed."),
        ),
        NodeState::Suspended if !node.is_asked => (
            Health::Degraded,
            "is suspended",
            format!("Node {name} cannot renew its lease. Check the disk and its paths on that node (dmesg)."),
        ),
        // A node writes five heartbeats per lease, so this one has missed at least one.
        NodeState::Member if !node.is_reachable && node.silent_ms > u64::from(nodes.lease_ms) * 3 / 10 => (
            Health::Degraded,
            "is not responding",
            format!(
                "Node {name} is silent on the network and on the disk: its daemon hangs, or its machine is paused or \
                 off. Requests for its locks wait. It is evicted unless it resumes within dead_after."
            ),
        ),
        NodeState::Member if !node.is_reachable => (
            Health::Degraded,
            "is unreachable",
            format!(
                "Node {name} is unreachable over the network. If its disk heartbeats continue, check cables and \
                 switches, and allow TCP and UDP between the nodes on the listed addresses and ports."
            ),
        ),
        NodeState::Member | NodeState::Suspended | NodeState::Leaving => return None,
    };
    Some(Problem { health, summary: format!("node {name} {state}"), detail })
}
