//! The data behind all views, and its source.

use std::collections::BTreeMap;

use control::activity::{Activity, ContendedLock, Contention, NodeCounters};
use control::faults::Faults;
use control::quotas::QuotaUsage;
use control::roster::Roster;
use control::symptoms::Symptoms;
use control::usage::Usage;
use serde::Serialize;

use crate::rates::{ClusterSample, NodeRates, Sample};

/// Reads the state of one mount. Any method may block indefinitely. `None`: not available now.
pub trait Source: Send + Sync + 'static {
    /// The mount point, for display.
    fn mount_point(&self) -> String;
    /// Health, nodes, fencing and services.
    fn status(&self) -> Status;
    /// The capacity.
    fn space(&self) -> Option<Space>;
    /// The counters of this node.
    fn activity(&self) -> Option<Activity>;
    /// The most contended glocks, and the counters of all nodes.
    fn contention(&self) -> Option<Contention>;
    /// Only those counters.
    fn node_counters(&self) -> Option<Vec<NodeCounters>>;
    /// The latest events of the cluster, oldest first.
    fn events(&self) -> Option<Vec<Event>>;
    /// The faults on record, with their paths and processes.
    fn faults(&self) -> Option<Faults>;
    /// The memory use and the latest scrub.
    fn symptoms(&self) -> Option<Symptoms>;
    /// The busiest programs and the disk requests of all nodes.
    fn usage(&self) -> Option<Usage>;
    /// The fullest quotas.
    fn quotas(&self) -> Option<Vec<QuotaUsage>>;
    /// The versions, the offline nodes and the counters of service events.
    fn roster(&self) -> Option<Roster>;
    /// For each service, whether it is running and ready on this node. It must not wait for another node.
    ///
    /// # Errors
    /// The reason why this node serves no service.
    fn readiness(&self) -> Result<BTreeMap<String, bool>, String>;
}

/// The health of a volume as one node sees it, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// There is no problem.
    Healthy,
    /// A node, a service or fencing has a problem, or unreadable blocks or lost changes are on record.
    Degraded,
    /// `lunfs freeze` blocks writes.
    Frozen,
    /// A failed node cannot be fenced.
    Blocked,
    /// This node cannot renew its lease.
    Suspended,
    /// Every access to the mount fails.
    Failed,
    /// The volume needs repair. A mount has this health only while nothing blocks its I/O.
    Corrupt,
    /// The daemon does not report its status.
    #[default]
    Unknown,
}

impl Health {
    /// All values.
    pub const ALL: [Self; 8] = [
        Self::Healthy,
        Self::Degraded,
        Self::Frozen,
        Self::Blocked,
        Self::Suspended,
        Self::Failed,
        Self::Corrupt,
        Self::Unknown,
    ];

    /// The name in JSON and in metric labels.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Frozen => "frozen",
            Self::Blocked => "blocked",
            Self::Suspended => "suspended",
            Self::Failed => "failed",
            Self::Corrupt => "corrupt",
            Self::Unknown => "unknown",
        }
    }

    /// Whether programs on this node can at least read the volume.
    #[must_use]
    pub(crate) fn is_usable(self) -> bool {
        self <= Self::Frozen
    }
}

/// The content of `lunfs status`.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Status {
    /// The health according to the worst problem.
    pub health: Health,
    /// A short explanation of `health`.
    pub summary: String,
    /// Each problem with its remedy, worst first.
    pub problems: Vec<String>,
    /// The version of the membership.
    pub epoch: Option<u64>,
    /// Members, and failed nodes that are not recovered yet.
    pub nodes: Vec<Node>,
    /// The fencing methods of this node.
    pub fencing: Vec<control::Fencing>,
    /// The services of the volume.
    pub services: Vec<Service>,
}

impl Status {
    /// Drops the offline nodes that this status, which was read at another moment, lists as present.
    pub(crate) fn reconcile(&self, mut roster: Roster) -> Roster {
        roster.offline.retain(|offline| self.nodes.iter().all(|node| node.name != offline.name));
        roster
    }
}

/// A node of the volume.
#[derive(Debug, Clone, Serialize)]
pub struct Node {
    /// Its name. Two nodes can have the same.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// One of [`Node::STATES`].
    pub state: &'static str,
    /// It is the node that reports.
    pub local: bool,
    /// Its membership datagrams arrive.
    pub reachable: bool,
    /// The age of its last disk heartbeat.
    pub heartbeat_age_ms: u64,
    /// Where peers reach it.
    pub addresses: Vec<String>,
}

impl Node {
    /// The states, as `lunfs status` prints them.
    pub(crate) const STATES: [&str; 6] = ["member", "suspended", "leaving", "evicted", "unfenced", "recovering"];
}

/// A service of the volume.
#[derive(Debug, Clone, Serialize)]
pub struct Service {
    /// Its name.
    pub name: String,
    /// As `lunfs status` prints it.
    pub state: &'static str,
    /// Its owner.
    pub node: Option<String>,
    /// Its floating addresses.
    pub addresses: Vec<String>,
}

/// The capacity of the volume.
#[derive(Debug, Clone, Serialize)]
pub struct Space {
    /// The volume's label; may be empty.
    pub label: String,
    /// Space for data and metadata.
    pub size_bytes: u64,
    /// The free part of it.
    pub free_bytes: u64,
    /// Inodes in use.
    pub inodes_used: u64,
}

/// An entry of the cluster event log.
#[derive(Debug, Clone, Serialize)]
pub struct Event {
    /// Milliseconds since 1970, by the clock of the node that logged it.
    pub time_ms: u64,
    /// The event.
    pub text: String,
}

/// Everything that the status page and the terminal view show.
#[derive(Debug, Clone, Serialize)]
pub struct Snapshot {
    /// The mount point.
    pub mount_point: String,
    /// Health, nodes, fencing and services.
    pub status: Status,
    /// The last known capacity.
    pub space: Option<Space>,
    /// The rates of this node, one per second, oldest first.
    pub history: Vec<Sample>,
    /// The same for all nodes together.
    pub cluster_history: Vec<ClusterSample>,
    /// The rates of each node that has reported twice.
    pub node_rates: Vec<NodeRates>,
    /// The most contended glocks first.
    pub locks: Vec<ContendedLock>,
    /// The client may not see file names, so `locks` has no paths.
    pub paths_hidden: bool,
    /// The last known events, oldest first.
    pub events: Vec<Event>,
    /// The busiest programs and the disk requests of all nodes. In JSON they stand beside the snapshot.
    #[serde(skip)]
    pub usage: Usage,
}

impl Snapshot {
    pub(crate) fn hide_paths(&mut self) {
        self.paths_hidden = true;
        self.usage.hide_names();
        for lock in &mut self.locks {
            lock.path = None;
        }
        // A command names its user, and its arguments can be paths.
        for event in &mut self.events {
            if let Some(arguments) = cluster::area::ring::Event::command_arguments(&event.text) {
                event.text = format!("an operator ran: lunfs {} …", arguments.split(' ').next().unwrap_or_default());
            }
        }
    }
}
