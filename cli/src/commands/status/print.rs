//! Prints the status of a volume.

use std::io::{self, Write};
use std::path::Path;

use cluster::area::survey::Survey;
use control::faults::Faults;
use control::roster::{Offline, Roster};
use control::settings::Settings;
use control::symptoms::{LastScrub, Memory};
use control::{NodeState, NodeStatus, Nodes};
use fs_core::types::attr::Timestamp;
use inspect::cluster_area;
use inspect::health::disk::DiskStatus;
use inspect::health::mount::{Replies, assess, fencing_warnings, quota_warnings, state_words, unknown_node_warnings};
use inspect::health::{Problem, summarize};
use inspect::presence::Presence;
use inspect::text::date;
use monitor::{FaultRow, Health};
use serde_json::Value;
use support::shell;

use crate::commands::service::report::{maintenance_warnings, show_owners};
use crate::commands::{fence, scrub};
use crate::output::{Explained, Printer, Show, Worded, escape, human_bytes};

pub(super) fn show_mount(
    out: &mut Printer<impl Write>,
    mounted_on: &Path,
    device: &Path,
    replies: &Replies,
) -> io::Result<Health> {
    let Replies { report, services, fencing, faults, roster, symptoms, .. } = replies;
    let location = escape(mounted_on.as_os_str().as_encoded_bytes());
    let place = shell::word(mounted_on);
    let (problems, healthy) = assess(&place, device, replies);
    headline(out, &location, &problems, &healthy)?;
    let nodes = report.as_ref().ok().and_then(Option::as_ref);
    nodes.map_or(Ok(()), |nodes| show_nodes(out, nodes, roster))?;
    if !services.overview.services.is_empty() || out.is_json() {
        show_owners(out, &services.overview.services)?;
    }
    faults.iter().try_for_each(|faults| show_faults(out, "faults", faults))?;
    let maintenance = maintenance_warnings(&services.overview, &place);
    let slow = "sync(2) does not reach this mount, so it commits each change, which is slow. See: lunfs doctor";
    let sync_warnings = Vec::from_iter(symptoms.commits_each_change.then(|| slow.to_owned()));
    let warnings = [
        maintenance,
        quota_warnings(replies, &place),
        unknown_node_warnings(replies),
        fencing_warnings(fencing),
        sync_warnings,
    ]
    .concat();
    out.lines_if_any("warnings", warnings)?;
    match report {
        Ok(Some(nodes)) => {
            out.table("fencing", &[("method", 11), (out.name("works", "available"), 9), ("reason", 8)])?;
            fence::method_rows(out, &nodes.fencing)?;
            show_last_scrub(out, symptoms.last_scrub.as_ref())?;
            show_membership(out, nodes, fencing.dead_after_ms)?;
        }
        Ok(None) => out.field("shared", Explained(false, "the volume has no cluster area".to_owned()))?,
        Err(_) => {}
    }
    show_settings(out, &replies.settings)?;
    out.field("device", escape(device.as_os_str().as_encoded_bytes()))?;
    symptoms.memory.map_or(Ok(()), |memory| show_memory(out, memory))?;
    out.end().map(|()| summarize(&problems, &healthy).0)
}

/// The text omits the settings that have a line of their own.
fn show_settings(out: &mut Printer<impl Write>, settings: &Settings) -> io::Result<()> {
    let values = settings.values.iter().map(|it| (escape(it.name.as_bytes()), escape(it.value.as_bytes())));
    if out.is_json() {
        return out.field("settings", Value::from_iter(values));
    }
    let others = values.filter(|(name, _)| !["lease", "dead_after", "cache"].contains(&name.as_str()));
    let line = others.map(|(name, value)| format!("{name}={value}")).reduce(|line, next| format!("{line} {next}"));
    out.field_if("settings", line)
}

fn show_last_scrub(out: &mut Printer<impl Write>, scrub: Option<&LastScrub>) -> io::Result<()> {
    match out.is_json() {
        true => out.field("last_scrub", serde_json::to_value(scrub)?),
        false => out.field("last_scrub", scrub.map_or_else(|| "none on record".to_owned(), scrub::describe)),
    }
}

fn show_memory(out: &mut Printer<impl Write>, memory: Memory) -> io::Result<()> {
    if out.is_json() {
        out.field("memory_bytes", memory.resident_bytes)?;
        return out.field("cached_inodes", memory.inodes);
    }
    let [resident, cache] = [memory.resident_bytes, memory.cache_bytes].map(human_bytes);
    out.field("memory", format!("{resident}; cache up to {cache}; {} of {} inodes", memory.inodes, memory.inodes_max))
}

fn show_membership(out: &mut Printer<impl Write>, nodes: &Nodes, dead_after_ms: Option<u32>) -> io::Result<()> {
    show_sharing(out, nodes.is_single_node)?;
    out.field_if("epoch", out.is_json().then_some(nodes.epoch))?;
    out.field("lease_ms", nodes.lease_ms)?;
    out.field_if("dead_after_ms", dead_after_ms)
}

fn show_sharing(out: &mut Printer<impl Write>, is_single: bool) -> io::Result<()> {
    match is_single {
        true => out.field("shared", Explained(false, "mounted with -o single".to_owned())),
        false => out.field_if("shared", out.is_json().then_some(true)),
    }
}

/// Does not read the disk, whose loss may have ended the daemon.
pub(super) fn show_failed(
    out: &mut Printer<impl Write>,
    mounted_on: &Path,
    device: &Path,
    problem: impl FnOnce(&str) -> Problem,
) -> io::Result<Health> {
    let [location, device] = [mounted_on, device].map(|path| escape(path.as_os_str().as_encoded_bytes()));
    let problem = problem(&shell::word(mounted_on));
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
    out.lines_if_any("problems", problems.iter().map(|problem| problem.detail.clone()))
}

fn show_nodes(out: &mut Printer<impl Write>, nodes: &Nodes, roster: &Roster) -> io::Result<()> {
    let is_standby = |name: &String| roster.standby.contains(name);
    let addresses = |node: &NodeStatus| Value::from_iter(node.addresses.iter().map(ToString::to_string));
    if out.is_json() {
        let row = |node: &NodeStatus| {
            let name = escape(node.name.as_bytes());
            let version = roster.versions.get(&node.id).cloned();
            let state = [state_words(node.state).0.into(), node.is_asked.into(), is_standby(&name).into()];
            let rest = [node.journal.into(), node.silent_ms.into(), version.into(), addresses(node)];
            [name.into(), node.id.clone().into()].into_iter().chain(state).chain(rest).collect()
        };
        let keys = ["name", "id", "state", "here", "standby", "journal", "silent_ms", "version", "addresses"];
        out.fitted_table("nodes", &keys, &nodes.nodes.iter().map(row).collect::<Vec<_>>())?;
        return show_offline(out, roster);
    }
    let row = |name: &String, remark: &str, state: &str, version: Option<&String>, last: Value| -> Vec<Value> {
        let standby = if is_standby(name) { ", standby" } else { "" };
        vec![format!("{name}{remark}").into(), format!("{state}{standby}").into(), version.cloned().into(), last]
    };
    let member = |node: &NodeStatus| {
        let is_unique = nodes.nodes.iter().filter(|other| other.name == node.name).count() == 1;
        let id = if is_unique { String::new() } else { format!(" {}", node.id) };
        let remark = if node.is_asked { format!("{id} (this node)") } else { id };
        let is_unreachable = node.state == NodeState::Member && !node.is_reachable;
        let state = if is_unreachable { "unreachable" } else { state_words(node.state).1 };
        row(&escape(node.name.as_bytes()), &remark, state, roster.versions.get(&node.id), addresses(node))
    };
    let offline = |node: &Offline| row(&node.name, "", "offline", Some(&node.version), note(node).into());
    let mut rows: Vec<_> = nodes.nodes.iter().map(member).chain(roster.offline.iter().map(offline)).collect();
    rows.sort_by_key(|row| row.first().map(Show::text));
    out.fitted_table("nodes", &["name", "state", "version", "addresses"], &rows)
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
    show_sharing(out, status.nodes.iter().any(|node| node.is_live() && node.descriptor.is_single_node))?;
    out.field_if("epoch", out.is_json().then(|| survey.epoch().map_or(0, |epoch| epoch.number)))?;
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
    use inspect::health::mount::Report;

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
            is_reachable: true,
            is_asked,
        };
        Nodes {
            nodes: vec![node("a", "0.1", true), node("b", "1.1", false)],
            epoch: 3,
            lease_ms: 2500,
            has_lease: true,
            frozen_by: None,
            is_single_node: false,
            fencing: Vec::new(),
        }
    }

    fn printed(json: bool, report: &Report) -> String {
        let mut bytes = Vec::new();
        let mut out = Printer::on(&mut bytes, Format { json });
        let (services, fencing, roster, symptoms, full_quotas, settings) = Default::default();
        let replies = Replies {
            report: report.clone(),
            services,
            fencing,
            faults: None,
            roster,
            symptoms,
            full_quotas,
            settings,
        };
        show_mount(&mut out, Path::new("/m"), Path::new("/dev/x"), &replies).unwrap();
        let _exit_code = out.finish().unwrap();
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
            (changed(|nodes| nodes.is_single_node = true), "HEALTHY, single-node mode"),
            (Ok(None), "HEALTHY, single-node mode"),
            (peer(NodeState::Evicted), "DEGRADED, node b is being fenced"),
            (peer(NodeState::Recovering), "DEGRADED, node b is being recovered"),
            (peer(NodeState::Suspended), "DEGRADED, node b is suspended"),
            (peer(NodeState::Unfenced), "BLOCKED, node b failed and cannot be fenced"),
            (changed(|nodes| nodes.nodes[1].is_reachable = false), "DEGRADED, node b is unreachable"),
            (
                changed(|nodes| (nodes.nodes[1].is_reachable, nodes.nodes[1].silent_ms) = (false, 1000)),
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
        let report = changed(|nodes| (nodes.has_lease, nodes.nodes[0].state) = (false, NodeState::Suspended));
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
                (nodes.nodes[1].name, nodes.nodes[1].state) = (name.to_owned(), NodeState::Unfenced);
            };
            printed(false, &changed(change))
        };
        assert!(unfenced("b").contains("lunfs evict /m b --confirm-dead\n"));
        assert!(unfenced("a").contains("lunfs evict /m 1.1 --confirm-dead\n"));
        assert!(!unfenced("b\x1b[2J").contains('\x1b'));
    }
}
