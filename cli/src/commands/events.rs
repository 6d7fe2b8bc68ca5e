//! `lunfs events`: the cluster event log.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use cluster::area::ring::Event;
use fs_core::types::attr::Timestamp;
use inspect::cluster_area;
use inspect::text::date;
use mounts::client::{Daemon, ResolvedSpec};

use super::Run;
use crate::output::{Format, Printer, escape};

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// Show the cluster event log: membership, fencing, recovery, faults, services and operators' changes
///
/// Each node logs its events on the shared disk, so they can be read after the node has failed and while the volume is
/// unmounted. Changes of the membership order the events. Times are in UTC, by the clock of the node that logged
/// the event. A node's last events before it fails may be missing. Of a service that keeps failing, the log
/// has the first and the latest events.
///
/// If /etc/lunfs/notify exists, each node also runs that program for each event, with the facts in its environment.
#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Mount point or device [default: the only mounted volume]
    spec: Option<PathBuf>,
    /// Run the event program for a daemon, holding this lock file
    #[arg(long, hide = true)]
    notifier: Option<PathBuf>,
    /// Show only the commands that have changed the volume or the cluster, each with its user and node
    #[arg(long)]
    changes: bool,
    /// Keep printing new events until interrupted; with --json, one object per line for each batch
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    format: Format,
}

impl Run for Events {
    fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(lock_file) = &self.notifier {
            daemon::server::events::program::run_for_each_event(lock_file)?;
            return Ok(ExitCode::SUCCESS);
        }
        let device = match self.spec.as_deref().map(ResolvedSpec::find).transpose()? {
            Some(ResolvedSpec::Mounted(daemon)) => daemon.device().to_owned(),
            Some(ResolvedSpec::Device(device)) => device,
            None => only_device()?,
        };
        let mut printed = Printed::default();
        let entries = printed.take_new(read(&device)?);
        let mut out = Printer::new(self.format);
        start_table(&mut out)?;
        print(&mut out, &entries, self.changes)?;
        loop {
            if !self.follow || self.format.json {
                out.end()?;
                let status = std::mem::replace(&mut out, Printer::new(self.format)).finish()?;
                if !self.follow {
                    return Ok(status);
                }
            }
            out.flush()?;
            let entries = printed.wait_for_new(&device)?;
            if self.format.json {
                start_table(&mut out)?;
            }
            print(&mut out, &entries, self.changes)?;
        }
    }
}

/// The device of the only volume that is mounted on this host, with or without a daemon.
fn only_device() -> anyhow::Result<PathBuf> {
    let served = Daemon::all().into_iter().map(|daemon| daemon.device().to_owned());
    let mut devices: BTreeSet<PathBuf> =
        served.chain(mounts::dead::failing().into_iter().map(|it| it.source)).collect();
    if devices.len() > 1 {
        let names: Vec<_> = devices.iter().map(|device| escape(device.as_os_str().as_encoded_bytes())).collect();
        bail!("several volumes are mounted; name one of them: {}", names.join(", "));
    }
    devices.pop_first().context("no lunfs volume is mounted on this host; name a device")
}

/// An event as it is shown. Its texts are escaped.
pub(super) struct ShownEvent {
    pub(super) time_ms: u64,
    epoch: u64,
    id: String,
    name: Option<String>,
    pub(super) text: String,
    /// Equal for the copies that several nodes log of one event.
    key: (Option<u64>, String),
}

/// Reads the event log of the volume on `device`, oldest first.
pub(super) fn read(device: &Path) -> anyhow::Result<Vec<ShownEvent>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (events, heartbeats) = runtime.block_on(async {
        let opened = inspect::device::open(device)?;
        let area = cluster_area::find(&opened).await.with_context(|| device.display().to_string())?;
        anyhow::Ok((area.events().await?, area.active_heartbeats().await?))
    })?;
    // A node's join may have been overwritten; its heartbeat has the name for as long as it is a member.
    let mut names = names_in(&events);
    for event in &events {
        if let Some(heartbeat) = heartbeats.iter().find(|heartbeat| heartbeat.nonce == event.node.nonce) {
            names.entry(event.node.to_string()).or_insert_with(|| heartbeat.descriptor.name.clone());
        }
    }
    let entry = |event: &Event| {
        let id = event.node.to_string();
        let name = names.get(&id).map(|name| escape(name.as_bytes()));
        let text = escape(reword_earlier(event, &names).as_ref().unwrap_or(&event.text).as_bytes());
        let key = match event.as_join() {
            _ if may_recur(event) => (Some(event.at_ms), event.text.clone()),
            Some((_, id)) => (None, id.to_owned()),
            None => (Some(event.epoch), event.text.clone()),
        };
        ShownEvent { time_ms: event.at_ms, epoch: event.epoch, id, name, text, key }
    };
    Ok(distinct(&events).into_iter().map(entry).collect())
}

fn start_table(out: &mut Printer) -> std::io::Result<()> {
    match out.is_json() {
        true => out.table("events", &[("time", 0), ("epoch", 0), ("name", 0), ("node", 0), ("what", 0)]),
        false => out.table("events", &[("time", 24), ("logged by", 9), ("event", 0)]),
    }
}

fn print(out: &mut Printer, entries: &[ShownEvent], only_commands: bool) -> anyhow::Result<()> {
    let selected = entries.iter().filter(|entry| !only_commands || Event::command_arguments(&entry.text).is_some());
    for ShownEvent { time_ms, epoch, id, name, text, .. } in selected {
        let time =
            date(Timestamp { sec: i64::try_from(time_ms / 1000)?, nsec: u32::try_from(time_ms % 1000)? * 1_000_000 });
        match out.is_json() {
            true => out.row(&[&time, epoch, name, id, text])?,
            false => out.row(&[&time.replace("000000Z", "Z"), name, text])?,
        }
    }
    Ok(())
}

/// How often each event has been printed. A node can log an event late, so a position in the log would miss some.
#[derive(Default)]
struct Printed(HashMap<(Option<u64>, String), usize>);

impl Printed {
    fn take_new(&mut self, mut entries: Vec<ShownEvent>) -> Vec<ShownEvent> {
        let mut counts = HashMap::new();
        entries.retain(|entry| {
            let count = *counts.entry(entry.key.clone()).and_modify(|count| *count += 1).or_insert(1);
            let printed = self.0.entry(entry.key.clone()).or_default();
            let is_new = count > *printed;
            *printed = count.max(*printed);
            is_new
        });
        entries
    }

    fn wait_for_new(&mut self, device: &Path) -> anyhow::Result<Vec<ShownEvent>> {
        loop {
            std::thread::sleep(FOLLOW_INTERVAL);
            let entries = self.take_new(read(device)?);
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
    }
}

/// Node names by node ID.
type Names = HashMap<String, String>;

fn names_in(events: &[Event]) -> Names {
    events.iter().filter_map(Event::as_join).map(|(name, id)| (id.to_owned(), name.to_owned())).collect()
}

/// Only one node logs such an event, and the same text can recur within an epoch.
fn may_recur(event: &Event) -> bool {
    event.text.starts_with("service ")
        || event.text.ends_with(" in standby")
        || Event::command_arguments(&event.text).is_some()
}

/// Drops the copies of an event. Membership changes are logged by more than one node, in case one of them fails.
fn distinct(events: &[Event]) -> Vec<&Event> {
    let mut joined = HashSet::new();
    let mut first_logger = HashMap::new();
    let mut last_text = HashMap::new();
    let mut distinct = Vec::new();
    let mut reported = HashSet::new();
    for event in events {
        let key = (event.epoch, event.text.as_str());
        let is_repeated = last_text.insert(event.node, key) == Some(key);
        let is_new = match event.as_join() {
            // A daemon may repeat the events that its predecessor was writing.
            _ if may_recur(event) => reported.insert((event.at_ms, event.text.as_str())),
            Some((_, id)) => joined.insert(id),
            // One node can log the same text again, for example when it is suspended twice.
            None => *first_logger.entry(key).or_insert(event.node) == event.node && !is_repeated,
        };
        if is_new {
            distinct.push(event);
        }
    }
    distinct
}

/// Rewords an event that an earlier release logged: those refer to nodes by ID. Returns `None` for any other event.
fn reword_earlier(event: &Event, names: &Names) -> Option<String> {
    if may_recur(event) {
        return None;
    }
    let name = |id: &str| names.get(id).map_or(id, String::as_str).to_owned();
    if let Some((name, id)) = event.as_join() {
        return Some(format!("node {name} joined as {id}"));
    }
    let logger = name(&event.node.to_string());
    let words: Vec<&str> = event.text.split(' ').collect();
    Some(match words.as_slice() {
        ["epoch", _, "[", rest @ ..] => {
            let (members, victims) = rest.split_at(rest.iter().position(|word| *word == "]")?);
            let members: Vec<String> = members.iter().map(|word| name(word).replace("(leaves)", "(leaving)")).collect();
            let members = if members.is_empty() { "none".to_owned() } else { members.join(", ").replace(", (", " (") };
            let victims: Vec<String> = victims.iter().filter_map(|word| word.strip_prefix('-')).map(name).collect();
            let evicted = if victims.is_empty() { String::new() } else { format!("; evicted: {}", victims.join(", ")) };
            format!("members: {members}{evicted}")
        }
        ["suspects", id] => format!("node {logger} suspects that {} has failed", name(id)),
        ["fencing", id, "by", _, "has", "succeeded"] => format!("node {logger} fenced {}", name(id)),
        ["fencing", id, "by", _, "has", "failed"] => format!("node {logger} failed to fence {}", name(id)),
        ["has", "recovered", id] => format!("node {} recovered by {logger}", name(id)),
        [id, "is", "expelled:", _] => format!("node {} lost its membership", name(id)),
        ["is", "frozen:", ..] => format!("node {logger} is suspended: its lease expired"),
        ["has", "thawed"] => format!("node {logger} resumed: its lease was renewed"),
        ["has", "closed", "its", "gate,", ..] => format!("node {logger} stopped its I/O to leave"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use cluster::id::{Generation, NodeId, Nonce, SlotNo};

    use super::*;

    fn event(slot: u8, epoch: u64, text: &str) -> Event {
        let node = NodeId { slot: SlotNo(slot), generation: Generation(1), nonce: Nonce(slot.into()) };
        Event { epoch, at_ms: 0, node, text: text.to_owned() }
    }

    #[test]
    fn an_event_logged_by_two_nodes_is_shown_once() {
        let events = [
            event(0, 2, "node b joined as 1.1"),
            event(1, 3, "node b joined as 1.1"),
            event(0, 4, "node c was evicted"),
            event(1, 4, "node c was evicted"),
            event(0, 4, "node a is suspended: its lease expired"),
            event(0, 4, "node a resumed: its lease was renewed"),
            event(0, 4, "node a is suspended: its lease expired"),
            event(0, 9, "node c was evicted"),
        ];
        assert_eq!(distinct(&events), [0, 2, 4, 5, 6, 7].map(|index| &events[index]));
    }

    #[test]
    fn events_of_an_earlier_release_are_shown_with_names() {
        let names = names_in(&[event(0, 1, "web1 has joined as 0.1"), event(0, 2, "node web2 joined as 41.1")]);
        for (logged, shown) in [
            ("web1 has joined as 0.1", "node web1 joined as 0.1"),
            ("epoch 2 [ 0.1 41.1 (leaves) 7.3 ]", "members: web1, web2 (leaving), 7.3"),
            ("epoch 3 [ 0.1 ] -41.1 (Exited, recovered by 0)", "members: web1; evicted: web2"),
            ("epoch 4 [ ]", "members: none"),
            ("suspects 41.1", "node web1 suspects that web2 has failed"),
            ("fencing 41.1 by Agent has failed", "node web1 failed to fence web2"),
            ("has recovered 41.1", "node web2 recovered by web1"),
            ("is frozen: its lease is over", "node web1 is suspended: its lease expired"),
        ] {
            assert_eq!(reword_earlier(&event(0, 1, logged), &names).as_deref(), Some(shown));
        }
        for other in ["node web2 was evicted", "epoch 5 [ 0.1", ""] {
            assert_eq!(reword_earlier(&event(0, 1, other), &names), None);
        }
    }
}
