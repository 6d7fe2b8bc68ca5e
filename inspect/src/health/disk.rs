//! The status of a volume that is not mounted on this host, read from its disk.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use block::device::BlockDevice;
use cluster::area::Area;
use cluster::area::survey::Survey;
use control::faults::Faults;
use control::roster::Roster;
use fs_core::format::log::{LogHeader, Writer};
use fs_core::journal::head;

use super::{Health, Problem, add_faults, roster};
use crate::presence::{self, Node, Presence};
use crate::text::escape;
use crate::volume::Volume;
use crate::{cluster_area, device};

/// The status of a volume according to its disk.
#[derive(Default)]
pub struct DiskStatus {
    /// The device's path, escaped.
    pub device: String,
    /// `None` without a usable cluster area.
    pub survey: Option<Survey>,
    pub nodes: Vec<Node>,
    /// The head of each journal; `None` if it cannot be read.
    pub journals: Vec<Option<LogHeader>>,
    pub faults: Faults,
    /// The roster, with its texts escaped.
    pub roster: Roster,
    /// Worst first.
    pub problems: Vec<Problem>,
}

impl DiskStatus {
    /// Reads the volume at `path`. Takes one lease if a node did not unmount.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let opened = device::open(path)?;
        let device = escape(path.as_os_str().as_encoded_bytes());
        let mut status = Self { device, ..Self::default() };
        runtime.block_on(status.examine(opened)).with_context(|| status.device.clone())?;
        status.problems.sort_by_key(|problem| std::cmp::Reverse(problem.health));
        Ok(status)
    }

    pub fn health(&self) -> Health {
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
                let (survey, mut nodes) = presence::observe(&area).await?;
                nodes.sort_by(|a, b| a.descriptor.name.cmp(&b.descriptor.name));
                self.roster = read_roster(&area, &survey, &nodes).await?.escaped(escape);
                for slot in survey.slots.iter().filter(|slot| slot.has_lost_register()) {
                    let summary = format!("the register of slot {} is corrupt", slot.number.0);
                    let detail = format!("Both copies of the register of slot {} are corrupt.", slot.number.0);
                    self.corrupt(&summary, &detail);
                }
                self.survey = Some(survey);
                self.nodes = nodes;
                usable_area = Some(area);
            }
            Err(error)
                if cluster_area::is_absent(&error) && !cluster_area::is_destroyed(Arc::clone(&device)).await? => {}
            Err(error) => {
                let detail = format!("The cluster area cannot be read: {:#}.", anyhow::Error::from(error));
                self.corrupt("the cluster area is unusable", &detail);
            }
        }
        let problems: Vec<Problem> = self.nodes.iter().filter_map(|node| self.node_problem(node)).collect();
        self.problems.extend(problems);
        self.read_journals(&volume).await;
        self.problems.extend(roster::problems(&self.roster, &self.device));
        let read = crate::stored_faults::read(&*device, usable_area.as_ref(), &presence::live_ids(&self.nodes)).await;
        self.faults = read.unwrap_or_else(|error| Faults::unknown(error.to_string())).escaped(escape);
        // A repair also sets the corruption flag, and has been reported above.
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
        let name = self.name(node);
        let device = &self.device;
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
                    "Node {name} did not unmount the volume. The next mount recovers it if it can be fenced or has \
                     rebooted, and names the nodes that it still waits for. \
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

    /// The names of the unfenced nodes. `lunfs evict` on a device needs all of them at once.
    fn unfenced(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.presence == Presence::Unfenced).map(|node| self.name(node)).collect()
    }

    /// The node's name if it is unique, otherwise its ID.
    pub fn name(&self, node: &Node) -> String {
        let name = &node.descriptor.name;
        let is_unique = self.nodes.iter().filter(|other| other.descriptor.name == *name).count() == 1;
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
    pub fn writer(&self, head: &LogHeader) -> Option<&Node> {
        let is_writer = |node: &&Node| {
            head.writer == Writer { slot: node.id.slot.0.into(), generation: node.id.generation.0 }
                || (head.writer == Writer::SINGLE_NODE && node.descriptor.is_single_node && !head.is_clean())
        };
        self.nodes.iter().find(is_writer)
    }

    pub fn journal_state(&self, head: &LogHeader) -> &'static str {
        match self.writer(head) {
            Some(node) if node.is_live() => "in use",
            _ if head.is_clean() => "clean",
            _ => "dirty",
        }
    }
}

async fn read_roster(area: &Area, survey: &Survey, nodes: &[Node]) -> anyhow::Result<Roster> {
    let mut roster = Roster::default();
    let stored = presence::roster(area, survey).await?;
    let offline = stored.absent().filter(|absent| nodes.iter().all(|node| node.descriptor.name != absent.name));
    roster.offline = offline.map(node::admin::offline_node).collect();
    for node in nodes {
        roster.versions.extend(area.version_of(node.id).await?.map(|it| (node.id.to_string(), it.to_string())));
    }
    Ok(roster)
}
