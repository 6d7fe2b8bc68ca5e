//! Prints the status of a volume.

use std::io::{self, Write};
use std::path::Path;

use cluster::area::survey::Survey;
use fs_core::attr::Timestamp;
use fuse_mount::control::faults::Faults;
use fuse_mount::control::roster::{Offline, Roster};
use fuse_mount::control::{Fencing, Nodes};
use inspect::cluster_area;
use inspect::health::disk::DiskStatus;
use inspect::health::mount::{Replies, assess, fencing_warnings, state_words};
use inspect::health::{Problem, summarize};
use inspect::presence::Presence;
use inspect::text::date;
use monitor::{FaultRow, Health};

use crate::commands::service::report::show_owners;
use crate::output::{Explained, Printer, Show, Worded, escape, human_bytes};

pub(super) fn show_mount(
    out: &mut Printer<impl Write>,
    mounted_on: &Path,
    device: &Path,
    replies: &Replies,
) -> io::Result<Health> {
    let Replies { report, services, fencing, faults, roster } = replies;
    let location = escape(mounted_on.as_os_str().as_encoded_bytes());
    let (problems, healthy) = assess(&location, device, replies);
    headline(out, &location, &problems, &healthy)?;
    let warnings = fencing_warnings(fencing);
    if !warnings.is_empty() || out.is_json() {
        out.lines("warnings", warnings.into_iter())?;
    }
    faults.iter().try_for_each(|faults| show_faults(out, "faults", faults))?;
    out.field("device", escape(device.as_os_str().as_encoded_bytes()))?;
    if let Some(memory) = services.memory() {
        let [resident, cache] = [memory.resident_bytes, memory.cache_bytes].map(human_bytes);
        out.field(
            "memory_bytes",
            Explained(memory.resident_bytes, format!("{resident}, with a cache of up to {cache}")),
        )?;
        out.field("cached_inodes", Explained(memory.inodes, format!("budget {}", memory.inodes_max)))?;
    }
    match report {
        Ok(Some(nodes)) => show_nodes(out, nodes, roster, fencing.dead_after_ms)?,
        Ok(None) => out.field("shared", Explained(false, "the volume has no cluster area".to_owned()))?,
        Err(_) => {}
    }
    if !services.overview.services.is_empty() || out.is_json() {
        show_owners(out, &services.overview.services)?;
    }
    out.end().map(|()| summarize(&problems, &healthy).0)
}

/// Does not read the disk, whose loss may have ended the daemon.
pub(super) fn show_failed(
    out: &mut Printer<impl Write>,
    mounted_on: &Path,
    device: &Path,
    problem: impl FnOnce(&str) -> Problem,
) -> io::Result<Health> {
    let [location, device] = [mounted_on, device].map(|path| escape(path.as_os_str().as_encoded_bytes()));
    let problem = problem(&location);
    let health = problem.health;
    headline(out, &location, &[problem], "")?;
    out.field("device", device)?;
    out.end().map(|()| health)
}

/// Opens the section of a volume with its health and its problems, worst first. Without any, the summary is `healthy`.
fn headline(out: &mut Printer<impl Write>, location: &str, problems: &[Problem], healthy: &str) -> io::Result<()> {
    let (health, summary) = summarize(problems, healthy);
    out.headed_section(location, &format!("{location}: {}, {summary}", health.word().to_uppercase()))?;
    if out.is_json() {
        out.field("health", health.word())?;
    }
    if !problems.is_empty() || out.is_json() {
        out.lines("problems", problems.iter().map(|problem| problem.detail.clone()))?;
    }
    Ok(())
}

fn show_nodes(
    out: &mut Printer<impl Write>,
    nodes: &Nodes,
    roster: &Roster,
    dead_after_ms: Option<u32>,
) -> io::Result<()> {
    match nodes.is_sole {
        true => out.field("shared", Explained(false, "mounted with -o single".to_owned()))?,
        false => out.field("shared", true)?,
    }
    out.field("epoch", nodes.epoch)?;
    out.field("lease_ms", nodes.lease_ms)?;
    out.field_if("dead_after_ms", dead_after_ms)?;
    let local = out.name("here", "local");
    let age = out.name("silent_ms", "heartbeat age ms");
    let columns = [("name", 16), ("id", 6), ("state", 10), (local, 5), ("journal", 7), (age, 16), ("version", 7)];
    let standby = (out.is_json() || !roster.standby.is_empty()).then_some(("standby", 7));
    out.table("nodes", &columns.into_iter().chain(standby).chain([("addresses", 8)]).collect::<Vec<_>>())?;
    let members = nodes.nodes.iter().map(|node| (escape(node.name.as_bytes()), Ok(node)));
    let offline = roster.offline.iter().filter(|_| !out.is_json()).map(|node| (node.name.clone(), Err(node)));
    let mut rows: Vec<_> = members.chain(offline).collect();
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    for (name, node) in rows {
        let is_standby = roster.standby.contains(&name);
        let mut row = |cells: [&dyn Show; 7], last: &dyn Show| {
            let standby = standby.map(|_| &is_standby as &dyn Show);
            out.row(&cells.into_iter().chain(standby).chain([last]).collect::<Vec<_>>())
        };
        match node {
            Ok(node) => {
                let addresses: Vec<String> = node.addresses.iter().map(ToString::to_string).collect();
                let (json, text) = state_words(node.state);
                let version = roster.versions.get(&node.id).cloned();
                let state = Worded(json, text);
                row([&name, &node.id, &state, &node.is_asked, &node.journal, &node.silent_ms, &version], &addresses)?;
            }
            Err(node) => row([&name, &"-", &"offline", &false, &"-", &"-", &node.version], &note(node))?,
        }
    }
    out.end()?;
    show_offline(out, roster)?;
    out.table("fencing", &[("method", 16), (out.name("works", "available"), 9), ("reason", 8)])?;
    for Fencing { method, problem } in &nodes.fencing {
        let reason = problem.as_deref().map(|text| text.strip_prefix(&format!("{method}: ")).unwrap_or(text));
        out.row(&[method, &problem.is_none(), &escape(reason.unwrap_or_default().as_bytes())])?;
    }
    out.end()
}

pub(super) fn show_disk(out: &mut Printer<impl Write>, status: &DiskStatus) -> io::Result<()> {
    let healthy = match status.nodes.len() {
        0 if status.survey.is_none() => "not mounted on this host".to_owned(),
        0 => "not mounted".to_owned(),
        1 => "mounted on 1 node".to_owned(),
        count => format!("mounted on {count} nodes"),
    };
    headline(out, &status.device, &status.problems, &healthy)?;
    show_faults(out, "faults", &status.faults)?;
    out.field("device", status.device.as_str())?;
    out.field("mounted_here", false)?;
    match &status.survey {
        Some(survey) => show_disk_nodes(out, status, survey)?,
        None => out.field("shared", Explained(false, "the volume has no usable cluster area".to_owned()))?,
    }
    out.table("journals", &[("journal", 7), ("state", 10), ("node", 0)])?;
    for (jid, head) in status.journals.iter().enumerate() {
        let state = head.as_ref().map_or("unreadable", |head| status.journal_state(head));
        let node = head.as_ref().and_then(|head| status.writer(head)).map(|node| status.name(node));
        out.row(&[&jid, &state, &node])?;
    }
    out.end()?;
    out.end()
}

fn show_disk_nodes(out: &mut Printer<impl Write>, status: &DiskStatus, survey: &Survey) -> io::Result<()> {
    match status.nodes.iter().any(|node| node.is_live() && node.descriptor.is_sole) {
        true => out.field("shared", Explained(false, "mounted with -o single".to_owned()))?,
        false => out.field("shared", true)?,
    }
    out.field("epoch", survey.epoch().map_or(0, |epoch| epoch.number))?;
    out.field_if("lease_ms", survey.epoch().map(|epoch| epoch.lease.as_ms()))?;
    out.table("nodes", &[("name", 16), ("id", 6), ("state", 10), ("heartbeat", 9), ("version", 7), ("addresses", 0)])?;
    for node in &status.nodes {
        // The values that a daemon reports for the same conditions.
        let state = match node.presence {
            Presence::Mounted => Worded("member", "member"),
            Presence::Suspended => Worded("frozen", "suspended"),
            Presence::Unfenced => Worded("in doubt", "unfenced"),
            Presence::Fenced => Worded("recovering", "fenced"),
        };
        out.row(&[
            &escape(node.descriptor.name.as_bytes()),
            &node.id.to_string(),
            &state,
            &if node.is_live() { "advancing" } else { "stopped" },
            &status.roster.versions.get(&node.id.to_string()).cloned(),
            &cluster_area::addresses(&node.descriptor),
        ])?;
    }
    for node in if out.is_json() { &[][..] } else { &status.roster.offline } {
        out.row(&[&node.name, &"-", &"offline", &"-", &node.version, &note(node)])?;
    }
    out.end()?;
    show_offline(out, &status.roster)
}

fn since(node: &Offline) -> String {
    date(Timestamp { sec: i64::try_from(node.since_s).unwrap_or(i64::MAX), nsec: 0 }).replace(".000000000", "")
}

/// The last cell of an offline node's row in the table of the nodes.
fn note(node: &Offline) -> String {
    format!("({} {})", node.cause(), since(node))
}

/// In JSON, `nodes` has only members and victims, so the offline nodes have a list of their own.
fn show_offline(out: &mut Printer<impl Write>, roster: &Roster) -> io::Result<()> {
    if !out.is_json() {
        return Ok(());
    }
    out.table("offline", &[("name", 0), ("cause", 0), ("since", 0), ("version", 0), ("standby", 0)])?;
    for node in &roster.offline {
        out.row(&[&node.name, &node.cause(), &since(node), &node.version, &roster.standby.contains(&node.name)])?;
    }
    out.end()
}

/// Prints escaped faults: in JSON with their structure, in text as a table unless that is empty.
pub(crate) fn show_faults(out: &mut Printer<impl Write>, key: &str, faults: &Faults) -> io::Result<()> {
    if out.is_json() {
        return out.field(key, serde_json::to_value(faults)?);
    }
    let rows = FaultRow::all(faults);
    if rows.is_empty() {
        return Ok(());
    }
    let file = if faults.names_hidden { "file (only root sees names)" } else { "file (from the volume's root)" };
    out.table(key, &[("node", 16), ("fault", 20), ("detail", 26), (file, 0)])?;
    for row in &rows {
        out.row(&[&row.node, &row.fault, &row.detail, &row.file])?;
    }
    out.end()
}

#[cfg(test)]
mod tests {
    use fuse_mount::control::{NodeState, NodeStatus};
    use inspect::health::mount::Report;
    use serde_json::Value;

    use super::*;
    use crate::output::Format;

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
        let replies = Replies { report: report.clone(), services, fencing, faults: None, roster: Roster::default() };
        show_mount(&mut out, Path::new("/m"), Path::new("/dev/x"), &replies).unwrap();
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
