//! The status of a volume that is not mounted on this host, read from its disk.

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use block::device::BlockDevice;
use cluster::area::survey::Survey;
use fs_core::format::log::{LogHeader, Writer};
use fs_core::journal::head;
use fuse_mount::control::faults::Faults;

use super::{Health, Problem, add_faults, headline};
use crate::commands::debug::device;
use crate::commands::debug::volume::Volume;
use crate::commands::faults;
use crate::disk_state::cluster_area;
use crate::disk_state::presence::{self, Node, Presence};
use crate::output::{Explained, Printer, Worded, escape};

/// What the disk shows.
pub(super) struct DiskStatus {
    /// The device's path, escaped.
    device: String,
    /// `None` without a usable cluster area.
    survey: Option<Survey>,
    nodes: Vec<Node>,
    /// The head of each journal; `None` if it cannot be read.
    journals: Vec<Option<LogHeader>>,
    faults: Faults,
    /// Worst first.
    problems: Vec<Problem>,
}

impl DiskStatus {
    /// Reads the volume at `path`. Takes one lease if a node did not unmount.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let opened = device::open(path)?;
        let device = escape(path.as_os_str().as_encoded_bytes());
        let mut status = Self {
            device,
            survey: None,
            nodes: Vec::new(),
            journals: Vec::new(),
            faults: Faults::default(),
            problems: Vec::new(),
        };
        runtime.block_on(status.examine(opened)).with_context(|| status.device.clone())?;
        status.problems.sort_by_key(|problem| std::cmp::Reverse(problem.health));
        Ok(status)
    }

    pub(super) fn health(&self) -> Health {
        self.problems.first().map_or(Health::Healthy, |problem| problem.health)
    }

    async fn examine(&mut self, device: Arc<dyn BlockDevice>) -> anyhow::Result<()> {
        let volume = Volume::open(Arc::clone(&device)).await?;
        if volume.superblock.is_being_repaired() {
            let detail = "A repair is running or was interrupted, so the volume cannot be mounted.";
            self.corrupt("a repair has not finished", detail);
        }
        let mut usable_area = None;
        match cluster_area::find(&device).await {
            Ok(area) => {
                let (survey, nodes) = presence::observe(&area).await?;
                for slot in survey.slots.iter().filter(|slot| slot.has_lost_register()) {
                    let summary = format!("the register of slot {} is corrupt", slot.number.0);
                    let detail = format!("Both copies of the register of slot {} are corrupt.", slot.number.0);
                    self.corrupt(&summary, &detail);
                }
                (self.survey, self.nodes, usable_area) = (Some(survey), nodes, Some(area));
            }
            Err(error) if cluster_area::is_absent(&error) => {}
            Err(error) => {
                let detail = format!("The cluster area cannot be read: {:#}.", anyhow::Error::from(error));
                self.corrupt("the cluster area is unusable", &detail);
            }
        }
        let problems: Vec<Problem> = self.nodes.iter().filter_map(|node| self.node_problem(node)).collect();
        self.problems.extend(problems);
        self.read_journals(&volume).await;
        let read = fuse_mount::faults::read(&*device, usable_area.as_ref(), &presence::live_ids(&self.nodes)).await;
        self.faults = read.unwrap_or_else(|error| Faults::unknown(error.to_string())).escaped(escape);
        // A repair sets the flag as well.
        self.faults.is_corrupt &= !volume.superblock.is_being_repaired();
        add_faults(&mut self.problems, &self.faults, &self.device, &self.device);
        Ok(())
    }

    async fn read_journals(&mut self, volume: &Volume) {
        let jids = volume.journal_numbers().await.unwrap_or_else(|error| {
            self.corrupt("the journal index is unreadable", &format!("The journal index cannot be read: {error:#}."));
            0..0
        });
        for jid in jids {
            let find = async {
                let (map, _) = volume.journal_map(jid).await?;
                anyhow::Ok(head::find(volume.blocks.device(), &map).await?.header)
            };
            let head = find.await.inspect_err(|error| {
                let detail = format!("Journal {jid} cannot be read: {error:#}.");
                self.corrupt(&format!("journal {jid} is unreadable"), &detail);
            });
            if head.as_ref().is_ok_and(|head| self.journal_state(head) == "dirty") {
                self.problems.push(self.dirty_journal(jid));
            }
            self.journals.push(head.ok());
        }
    }

    fn corrupt(&mut self, summary: &str, detail: &str) {
        let detail = format!("{detail} Unmount the volume on all nodes and run: lunfs fsck {}", self.device);
        self.problems.push(Problem { health: Health::Corrupt, summary: summary.to_owned(), detail });
    }

    fn node_problem(&self, node: &Node) -> Option<Problem> {
        let (name, device) = (self.name(node), &self.device);
        let (state, detail) = match (node.presence, self.nodes.iter().find(|node| node.is_live())) {
            (Presence::Mounted, _) => return None,
            (Presence::Suspended, _) => (
                "is suspended",
                format!("Node {name} cannot renew its lease. Check the disk and its paths on that node (dmesg)."),
            ),
            (Presence::Unfenced | Presence::Fenced, Some(live)) => (
                "has no heartbeat",
                format!(
                    "Node {name} has stopped its disk heartbeat and is not recovered yet. If this persists, run lunfs \
                     status on {}.",
                    self.name(live)
                ),
            ),
            (Presence::Unfenced, None) => (
                "did not unmount",
                format!(
                    "Node {name} did not unmount the volume. The next mount recovers it if it can be fenced. \
                     Otherwise mount the volume on {name} again, or verify that it is powered off and run: lunfs \
                     evict {device} {} --confirm-dead",
                    self.unfenced().join(" ")
                ),
            ),
            (Presence::Fenced, None) => (
                "did not unmount",
                format!("Node {name} did not unmount the volume and is fenced. The next mount recovers it."),
            ),
        };
        Some(Problem { health: Health::Degraded, summary: format!("node {name} {state}"), detail })
    }

    /// `lunfs evict` on a device needs all of these names at once.
    fn unfenced(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.presence == Presence::Unfenced).map(|node| self.name(node)).collect()
    }

    /// The node's name if it is unique, otherwise its ID.
    fn name(&self, node: &Node) -> String {
        let name = &node.person.name;
        let is_unique = self.nodes.iter().filter(|other| other.person.name == *name).count() == 1;
        if is_unique && !name.is_empty() { escape(name.as_bytes()) } else { node.id.to_string() }
    }

    fn dirty_journal(&self, jid: u64) -> Problem {
        let detail = if self.survey.is_none() {
            format!(
                "Journal {jid} is dirty: the volume is mounted on another host, or was not unmounted. Verify that no \
                 host has it mounted; the next mount then replays the journal."
            )
        } else {
            format!("Journal {jid} is dirty. Recovery of its node, or the next mount, replays it.")
        };
        Problem { health: Health::Degraded, summary: format!("journal {jid} is dirty"), detail }
    }

    /// The node that uses a journal, or used it when it failed.
    fn writer(&self, head: &LogHeader) -> Option<&Node> {
        let is_writer = |node: &&Node| {
            head.writer == Writer { slot: node.id.slot.0.into(), generation: node.id.generation.0 }
                || (head.writer == Writer::ALONE && node.person.is_sole && !head.is_clean())
        };
        self.nodes.iter().find(is_writer)
    }

    fn journal_state(&self, head: &LogHeader) -> &'static str {
        match self.writer(head) {
            Some(node) if node.is_live() => "in use",
            _ if head.is_clean() => "clean",
            _ => "dirty",
        }
    }

    pub(super) fn show(&self, out: &mut Printer<impl Write>) -> io::Result<()> {
        let healthy = match self.nodes.len() {
            0 if self.survey.is_none() => "not mounted on this host".to_owned(),
            0 => "not mounted".to_owned(),
            1 => "mounted on 1 node".to_owned(),
            count => format!("mounted on {count} nodes"),
        };
        headline(out, &self.device, &self.problems, &healthy)?;
        faults::show(out, "faults", &self.faults)?;
        out.field("device", self.device.as_str())?;
        out.field("mounted_here", false)?;
        match &self.survey {
            Some(survey) => self.show_nodes(out, survey)?,
            None => out.field("shared", Explained(false, "the volume has no usable cluster area".to_owned()))?,
        }
        out.table("journals", &[("journal", 7), ("state", 10), ("node", 0)])?;
        for (jid, head) in self.journals.iter().enumerate() {
            let state = head.as_ref().map_or("unreadable", |head| self.journal_state(head));
            let node = head.as_ref().and_then(|head| self.writer(head)).map(|node| self.name(node));
            out.row(&[&jid, &state, &node])?;
        }
        out.end()?;
        out.end()
    }

    fn show_nodes(&self, out: &mut Printer<impl Write>, survey: &Survey) -> io::Result<()> {
        match self.nodes.iter().any(|node| node.is_live() && node.person.is_sole) {
            true => out.field("shared", Explained(false, "mounted with -o single".to_owned()))?,
            false => out.field("shared", true)?,
        }
        out.field("epoch", survey.epoch().map_or(0, |epoch| epoch.number))?;
        out.field_if("lease_ms", survey.epoch().map(|epoch| epoch.lease.as_ms()))?;
        out.table("nodes", &[("name", 16), ("id", 6), ("state", 10), ("heartbeat", 9), ("addresses", 0)])?;
        for node in &self.nodes {
            // The values that a daemon reports for the same conditions.
            let state = match node.presence {
                Presence::Mounted => Worded("member", "member"),
                Presence::Suspended => Worded("frozen", "suspended"),
                Presence::Unfenced => Worded("in doubt", "unfenced"),
                Presence::Fenced => Worded("recovering", "fenced"),
            };
            out.row(&[
                &escape(node.person.name.as_bytes()),
                &node.id.to_string(),
                &state,
                &if node.is_live() { "advancing" } else { "stopped" },
                &cluster_area::addresses(&node.person),
            ])?;
        }
        out.end()
    }
}
