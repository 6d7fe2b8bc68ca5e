//! `lunfs status`: the health of a volume and its nodes.

mod disk;
mod services;
mod view;
mod watch;

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use fuse_mount::control::client::{Daemon, Place};
use fuse_mount::control::faults::Faults;
use fuse_mount::control::fence::FenceReport;
use fuse_mount::control::{ExtendedCommand, Fencing, NodeState, NodeStatus, Nodes};
use fuse_mount::mount::mountinfo::Mount;
use fuse_mount::mount::{leftover, target};
use monitor::Health;
use serde_json::Value;

use self::disk::DiskStatus;
use self::services::Services;
pub(super) use self::view::of_mount;
use super::{Command, Run, faults};
use crate::concurrently::concurrently;
use crate::output::{Explained, Format, Printer, Show, Worded, escape};

/// The table's entry.
pub(crate) const COMMAND: Command = Command::new::<Status>("status");

/// How long a daemon may take to answer all questions. It gives up on its peers and on the disk before that.
const DAEMON_MAX: Duration = Duration::from_secs(9);

/// Show the health of a volume, its nodes, fencing methods and services
///
/// The first line gives the health. Each problem is listed below it with its remedy.
///
/// HEALTHY: no problems. DEGRADED: a node is unreachable, suspended or being recovered, a service has failed, a
/// node could not be fenced if it failed, or unreadable blocks or lost changes are on record (see 'lunfs clear').
/// CORRUPT: the volume needs fsck.lunfs. FROZEN: writes are blocked by 'lunfs freeze'. BLOCKED: a failed node cannot
/// be fenced and keeps its locks until an operator acts. SUSPENDED: this node cannot renew its lease, so all its I/O is
/// blocked. FAILED: the daemon has died, or the node was evicted or has withdrawn, and the volume is not mounted again
/// yet. UNKNOWN: the daemon did not report its status within 9 s.
///
/// The faults of all nodes are listed with their blocks, files and processes. Only root sees the names.
///
/// For a device that is not mounted on this host, the status is read from the disk: the nodes that have the volume
/// mounted, the nodes that did not unmount it, and the journals. This takes up to one lease.
#[derive(Debug, Clone, Args)]
pub(crate) struct Status {
    /// Mount points or devices [default: all volumes mounted on this host]
    spec: Vec<PathBuf>,
    /// Exit with status 1 unless there is a volume and every volume is HEALTHY; give up after 10 s
    #[arg(long)]
    check: bool,
    /// Refresh every second until interrupted; without a terminal, print each report after the previous one
    #[arg(short, long, conflicts_with = "check")]
    watch: bool,
    #[command(flatten)]
    format: Format,
}

impl Run for Status {
    fn run(self) -> anyhow::Result<ExitCode> {
        match (self.check, self.watch) {
            (true, _) => watch::check(self),
            (_, true) => watch::repeat(self),
            _ => watch::once(self),
        }
    }
}

impl Status {
    /// Returns the exit status without `--check`, and the worst health of any volume.
    fn report(&self, mut out: Printer<impl Write>) -> anyhow::Result<(ExitCode, Option<Health>)> {
        let sources: Vec<Source> = if self.spec.is_empty() {
            let failed = leftover::failing().into_iter().map(Source::Failed);
            concurrently(Daemon::all(), Source::ask).into_iter().chain(failed).collect()
        } else {
            concurrently(&self.spec, |spec| Source::of(spec)).into_iter().collect::<Result<_, _>>()?
        };
        if sources.is_empty() {
            out.field("volumes", Nothing)?;
            return Ok((out.finish()?, None));
        }
        if self.format.json {
            out.section("volumes")?;
        }
        let mut worst = None;
        for source in &sources {
            worst = worst.max(Some(source.show(&mut out)?));
        }
        if self.format.json {
            out.end()?;
        }
        let has_failed = sources.iter().any(|source| match source {
            Source::Failed(_) => !self.spec.is_empty(),
            source => matches!(source, Source::Hung(_)),
        });
        out.finish().map(|status| (if has_failed { ExitCode::FAILURE } else { status }, worst))
    }
}

/// Where the status of a volume comes from.
enum Source {
    /// The error is that of [`ask`].
    Daemon(Daemon, Result<Box<Replies>, String>),
    /// A daemon that has not replied in time.
    Hung(Daemon),
    Disk(Box<DiskStatus>),
    /// A mount without a daemon.
    Failed(Mount),
}

impl Source {
    fn of(spec: &Path) -> anyhow::Result<Self> {
        Ok(match Place::find(spec) {
            Ok(Place::Mounted(daemon)) => Self::ask(daemon),
            Ok(Place::Device(device)) => {
                let point = target::resolve(spec).unwrap_or_else(|_| spec.to_owned());
                match leftover::failing().into_iter().find(|mount| mount.point == point) {
                    Some(mount) => Self::Failed(mount),
                    None => Self::Disk(Box::new(DiskStatus::read(&device)?)),
                }
            }
            // Fails with the message that all commands use.
            Err(_) => Self::ask(Daemon::of(spec)?),
        })
    }

    fn ask(daemon: Daemon) -> Self {
        let daemon = daemon.with_time_limit(DAEMON_MAX);
        match ask(&daemon) {
            Ok(Replies { report: Err(_), .. }) if daemon.is_overdue() => Self::Hung(daemon),
            replies => Self::Daemon(daemon, replies.map(Box::new)),
        }
    }

    fn show(&self, out: &mut Printer<impl Write>) -> io::Result<Health> {
        match self {
            Self::Disk(status) => status.show(out).map(|()| status.health()),
            Self::Failed(mount) => show_failed(out, &mount.point, &mount.source, |place| no_daemon(place, mount)),
            Self::Hung(daemon) => show_failed(out, daemon.mounted_on(), daemon.device(), |_| hung()),
            Self::Daemon(daemon, Ok(replies)) => show(out, daemon.mounted_on(), daemon.device(), replies),
            Self::Daemon(daemon, Err(cause)) => {
                show_failed(out, daemon.mounted_on(), daemon.device(), |place| failure(place, cause))
            }
        }
    }
}

/// What a daemon has replied.
struct Replies {
    report: Report,
    services: Services,
    fencing: FenceReport,
    /// Escaped. `None` from a daemon of release 0.1.0.
    faults: Option<Faults>,
}

/// The error says why every access to the mount fails.
fn ask(daemon: &Daemon) -> Result<Replies, String> {
    if let Ok(Value::String(cause)) = daemon.call_extended(ExtendedCommand::Failure) {
        return Err(escape(cause.as_bytes()));
    }
    // This request never waits for another node, and a daemon that fails to reply does not hide the others.
    let report = daemon.nodes().map_err(|error| format!("{:#}", anyhow::Error::from(error)));
    // An older daemon does not report on fencing.
    let fencing = daemon.fencing().unwrap_or_default();
    let services = Services::of(daemon);
    let faults = report.as_ref().ok().and_then(|_| faults::of_daemon(daemon));
    Ok(Replies { report, services, fencing, faults })
}

/// A daemon's reply: its nodes, `None` if the volume has no cluster area, or the text of an error.
type Report = Result<Option<Nodes>, String>;

/// Something that is wrong with a volume.
struct Problem {
    health: Health,
    /// A few words for the health line.
    summary: String,
    /// Cause, consequence and remedy.
    detail: String,
}

/// The problems of a mount, and its summary if there are none.
fn assess(place: &str, device: &Path, replies: &Replies) -> (Vec<Problem>, String) {
    let Replies { report, services, fencing, faults } = replies;
    let mut problems = match report {
        Ok(Some(nodes)) => problems(nodes, place),
        Ok(None) => Vec::new(),
        Err(error) => {
            let summary = "the daemon did not report its status".to_owned();
            vec![Problem { health: Health::Unknown, summary, detail: error.clone() }]
        }
    };
    problems.extend(services.problems(place));
    problems.extend(fencing.problems.iter().map(|detail| Problem {
        health: Health::Degraded,
        summary: "fencing is incomplete".to_owned(),
        detail: escape(detail.as_bytes()),
    }));
    if let Some(faults) = faults {
        add_faults(&mut problems, faults, place, &escape(device.as_os_str().as_encoded_bytes()));
    }
    // Corruption lasts until the next unmount, and must not hide what blocks programs now.
    problems.sort_by_key(|problem| match problem.health {
        Health::Corrupt => std::cmp::Reverse((Health::Degraded, true)),
        health => std::cmp::Reverse((health, false)),
    });
    let healthy = match report {
        Ok(Some(nodes)) if !nodes.is_sole => {
            let count = nodes.nodes.len();
            format!("{count} node{}", if count == 1 { "" } else { "s" })
        }
        _ => "single-node mode".to_owned(),
    };
    (problems, healthy)
}

/// Adds the urgent faults before the other problems, and the rest after them.
fn add_faults(problems: &mut Vec<Problem>, faults: &Faults, place: &str, device: &str) {
    let mut urgent = 0;
    for faults::Description { health, summary, detail, remedy, is_urgent } in faults::describe(faults, place, device) {
        let index = if is_urgent { urgent } else { problems.len() };
        problems.insert(index, Problem { health, summary, detail: format!("{detail} {remedy}") });
        urgent += usize::from(is_urgent);
    }
}

fn show(out: &mut Printer<impl Write>, mounted_on: &Path, device: &Path, replies: &Replies) -> io::Result<Health> {
    let Replies { report, services, fencing, faults } = replies;
    let place = escape(mounted_on.as_os_str().as_encoded_bytes());
    let (problems, healthy) = assess(&place, device, replies);
    headline(out, &place, &problems, &healthy)?;
    faults.iter().try_for_each(|faults| faults::show(out, "faults", faults))?;
    out.field("device", escape(device.as_os_str().as_encoded_bytes()))?;
    match report {
        Ok(Some(nodes)) => show_nodes(out, nodes, fencing.dead_after_ms)?,
        Ok(None) => out.field("shared", Explained(false, "the volume has no cluster area".to_owned()))?,
        Err(_) => {}
    }
    services.show(out)?;
    out.end().map(|()| summarize(&problems, &healthy).0)
}

/// Does not read the disk, whose loss may have ended the daemon.
fn show_failed(
    out: &mut Printer<impl Write>,
    mounted_on: &Path,
    device: &Path,
    problem: impl FnOnce(&str) -> Problem,
) -> io::Result<Health> {
    let [place, device] = [mounted_on, device].map(|path| escape(path.as_os_str().as_encoded_bytes()));
    let problem = problem(&place);
    let health = problem.health;
    headline(out, &place, &[problem], "")?;
    out.field("device", device)?;
    out.end().map(|()| health)
}

fn hung() -> Problem {
    let monitor::Status { health, summary, problems, .. } = monitor::Status::unresponsive();
    let detail = format!("The nodes, services and faults are unknown. {}", problems.concat());
    Problem { health, summary, detail }
}

fn failure(place: &str, cause: &str) -> Problem {
    let detail = format!(
        "Every access to {place} fails, because {cause}. The log has details, and shows whether a new daemon is \
         about to take over (journalctl -t lunfs). Otherwise unmount the volume and mount it again. For the other nodes, \
         run lunfs status on one of them."
    );
    Problem { health: Health::Failed, summary: "the mount is unusable".to_owned(), detail }
}

fn no_daemon(place: &str, mount: &Mount) -> Problem {
    if !fuse_mount::daemon::registry::awaits_daemon(mount.fs) {
        return failure(place, "the daemon has died, or has exited after an eviction");
    }
    let detail = format!(
        "The daemon has died, was evicted or is restarting, and programs that use {place} wait until a new one has \
         joined the cluster. The log says what delays that (journalctl -t lunfs). To make the programs fail instead, \
         run: umount -f {place}"
    );
    Problem { health: Health::Failed, summary: "the mount waits for a new daemon".to_owned(), detail }
}

fn summarize(problems: &[Problem], healthy: &str) -> (Health, String) {
    match problems {
        [] => (Health::Healthy, healthy.to_owned()),
        [only] => (only.health, only.summary.clone()),
        [worst, rest @ ..] => (worst.health, format!("{} (and {} more)", worst.summary, rest.len())),
    }
}

/// Opens the section of a volume with its health and its problems, worst first. Without any, the summary is `healthy`.
fn headline(out: &mut Printer<impl Write>, place: &str, problems: &[Problem], healthy: &str) -> io::Result<()> {
    let (health, summary) = summarize(problems, healthy);
    out.headed_section(place, &format!("{place}: {}, {summary}", health.word().to_uppercase()))?;
    if out.is_json() {
        out.field("health", health.word())?;
    }
    if !problems.is_empty() || out.is_json() {
        out.lines("problems", problems.iter().map(|problem| problem.detail.clone()))?;
    }
    Ok(())
}

fn show_nodes(out: &mut Printer<impl Write>, nodes: &Nodes, dead_after_ms: Option<u32>) -> io::Result<()> {
    match nodes.is_sole {
        true => out.field("shared", Explained(false, "mounted with -o single".to_owned()))?,
        false => out.field("shared", true)?,
    }
    out.field("epoch", nodes.epoch)?;
    out.field("lease_ms", nodes.lease_ms)?;
    out.field_if("dead_after_ms", dead_after_ms)?;
    let (local, age) = (out.name("here", "local"), out.name("silent_ms", "heartbeat age ms"));
    out.table(
        "nodes",
        &[("name", 16), ("id", 6), ("state", 10), (local, 5), ("journal", 7), (age, 16), ("addresses", 8)],
    )?;
    for node in &nodes.nodes {
        let addresses: Vec<String> = node.addresses.iter().map(ToString::to_string).collect();
        out.row(&[
            &escape(node.name.as_bytes()),
            &node.id,
            &word(node.state),
            &node.is_asked,
            &node.journal,
            &node.silent_ms,
            &addresses,
        ])?;
    }
    out.end()?;
    out.table("fencing", &[("method", 16), (out.name("works", "available"), 9), ("reason", 8)])?;
    for Fencing { method, problem } in &nodes.fencing {
        let reason = problem.as_deref().map(|text| text.strip_prefix(&format!("{method}: ")).unwrap_or(text));
        out.row(&[method, &problem.is_none(), &escape(reason.unwrap_or_default().as_bytes())])?;
    }
    out.end()
}

const fn word(state: NodeState) -> Worded<'static> {
    match state {
        NodeState::Member => Worded("member", "member"),
        NodeState::Frozen => Worded("frozen", "suspended"),
        NodeState::Leaving => Worded("leaving", "leaving"),
        NodeState::Evicted => Worded("evicted", "evicted"),
        NodeState::Doubtful => Worded("in doubt", "unfenced"),
        NodeState::Recovering => Worded("recovering", "recovering"),
    }
}

/// An empty list.
struct Nothing;

impl Show for Nothing {
    fn value(&self) -> Value {
        Value::Array(Vec::new())
    }
    fn text(&self) -> String {
        "none".to_owned()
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
            detail: format!("The volume is frozen by {by}, so writes are blocked. Run lunfs thaw on {by}."),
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
        NodeState::Doubtful => (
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
        NodeState::Frozen if !node.is_asked => (
            Health::Degraded,
            "is suspended",
            format!("Node {name} cannot renew its lease. Check the disk and its paths on that node (dmesg)."),
        ),
        // A node writes five heartbeats to a lease, so this one has missed at least one.
        NodeState::Member if !node.is_heard && node.silent_ms > u64::from(nodes.lease_ms) * 3 / 10 => (
            Health::Degraded,
            "is not responding",
            format!(
                "Node {name} is silent on the network and on the disk: its daemon hangs, or its machine is paused or \
                 off. Requests for its locks wait. It is evicted unless it resumes within dead_after."
            ),
        ),
        NodeState::Member if !node.is_heard => (
            Health::Degraded,
            "is unreachable",
            format!(
                "Node {name} is unreachable over the network. If its disk heartbeats continue, allow TCP and UDP \
                 between the nodes on the listed addresses and ports."
            ),
        ),
        NodeState::Member | NodeState::Frozen | NodeState::Leaving => return None,
    };
    Some(Problem { health, summary: format!("node {name} {state}"), detail })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> Nodes {
        let node = |name: &str, id: &str, is_asked| NodeStatus {
            name: name.to_owned(),
            id: id.to_owned(),
            addresses: Vec::new(),
            state: NodeState::Member,
            journal: None,
            silent_ms: 0,
            is_heard: true,
            is_asked,
        };
        Nodes {
            nodes: vec![node("a", "0.1", true), node("b", "1.1", false)],
            epoch: 3,
            lease_ms: 2500,
            has_lease: true,
            frozen_by: None,
            is_sole: false,
            fencing: Vec::new(),
        }
    }

    fn printed(json: bool, report: &Report) -> String {
        let mut bytes = Vec::new();
        let mut out = Printer::on(&mut bytes, Format { json });
        let (services, fencing) = Default::default();
        let replies = Replies { report: report.clone(), services, fencing, faults: None };
        show(&mut out, Path::new("/m"), Path::new("/dev/x"), &replies).unwrap();
        out.finish().unwrap();
        String::from_utf8(bytes).unwrap()
    }

    fn changed(change: impl FnOnce(&mut Nodes)) -> Report {
        let mut nodes = pair();
        change(&mut nodes);
        Ok(Some(nodes))
    }

    #[test]
    fn the_first_line_gives_the_health() {
        let peer = |state| changed(|nodes| nodes.nodes[1].state = state);
        for (report, line) in [
            (changed(|_| ()), "HEALTHY, 2 nodes"),
            (changed(|nodes| nodes.is_sole = true), "HEALTHY, single-node mode"),
            (Ok(None), "HEALTHY, single-node mode"),
            (peer(NodeState::Evicted), "DEGRADED, node b is being fenced"),
            (peer(NodeState::Recovering), "DEGRADED, node b is being recovered"),
            (peer(NodeState::Frozen), "DEGRADED, node b is suspended"),
            (peer(NodeState::Doubtful), "BLOCKED, node b failed and cannot be fenced"),
            (changed(|nodes| nodes.nodes[1].is_heard = false), "DEGRADED, node b is unreachable"),
            (
                changed(|nodes| (nodes.nodes[1].is_heard, nodes.nodes[1].silent_ms) = (false, 1000)),
                "DEGRADED, node b is not responding",
            ),
            (changed(|nodes| nodes.frozen_by = Some("b".to_owned())), "FROZEN, node b ran lunfs freeze"),
            (
                changed(|nodes| (nodes.has_lease, nodes.nodes[1].state) = (false, NodeState::Evicted)),
                "SUSPENDED, this node cannot renew its lease (and 1 more)",
            ),
            (Err("timed out".to_owned()), "UNKNOWN, the daemon did not report its status"),
        ] {
            assert_eq!(printed(false, &report).lines().next(), Some(format!("/m: {line}").as_str()));
        }
    }

    #[test]
    fn a_lost_lease_is_suspended_in_text_and_keeps_its_json_state() {
        let report = changed(|nodes| (nodes.has_lease, nodes.nodes[0].state) = (false, NodeState::Frozen));
        let text = printed(false, &report);
        assert!(text.contains("suspended") && !text.to_lowercase().contains("frozen"), "{text}");
        let json: Value = serde_json::from_str(&printed(true, &report)).unwrap();
        assert_eq!(json["/m"]["health"], "suspended");
        let node = &json["/m"]["nodes"][0];
        assert_eq!((&node["state"], &node["here"], &node["silent_ms"]), (&"frozen".into(), &true.into(), &0.into()));
    }

    #[test]
    fn the_evict_command_names_the_node_unambiguously() {
        let unfenced = |name: &str| {
            let change = |nodes: &mut Nodes| {
                (nodes.nodes[1].name, nodes.nodes[1].state) = (name.to_owned(), NodeState::Doubtful);
            };
            printed(false, &changed(change))
        };
        assert!(unfenced("b").contains("lunfs evict /m b --confirm-dead\n"));
        assert!(unfenced("a").contains("lunfs evict /m 1.1 --confirm-dead\n"));
        assert!(!unfenced("b\x1b[2J").contains('\x1b'));
    }
}
