//! Watches the [taints](super::taint) of the pool's nodes, and confirms that failed nodes are dead, as `lunfs evict`
//! does.
//!
//! Each round reads the incarnations, then the ConfigMap, then the Node objects. An incarnation that is recorded as
//! untainted has therefore joined before any later taint, and an outdated observation loses the compare-and-swap.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::{Duration, Instant};

use control::{Command, NodeState};
use inspect::presence::Presence;
use mounts::mountinfo;
use mounts::registry::Registered;
use uuid::Uuid;

use super::api::Api;
use super::config::Config;
use super::disk;
use super::host::HostProgram;
use super::record::{self, PoolConfigMap, UUID};
use super::taint::{History, Machine, TAINT, Verdict, evaluate};
use crate::status;

/// The interval between rounds while no node is unfenced. Such a round reads one Node, so the load grows linearly with
/// the pool.
const QUIET_INTERVAL: Duration = Duration::from_secs(3);

struct Incarnation {
    name: String,
    /// Slot and generation.
    id: String,
    is_unfenced: bool,
    /// It has written a heartbeat after this time.
    alive_at: Option<Instant>,
}

pub(super) struct TaintFencer {
    config: Config,
    api: Api,
    host: HostProgram,
    round: usize,
    next_round: Instant,
    /// When each incarnation was first seen with its taint.
    tainted_at: BTreeMap<String, Instant>,
    /// The advice that was last logged for each incarnation.
    advice: BTreeMap<String, &'static str>,
}

impl TaintFencer {
    pub(super) fn new(config: Config, api: Api, host: HostProgram) -> Self {
        Self {
            config,
            api,
            host,
            round: 0,
            next_round: Instant::now(),
            tainted_at: BTreeMap::new(),
            advice: BTreeMap::new(),
        }
    }

    pub(super) fn step(&mut self) -> anyhow::Result<()> {
        if Instant::now() < self.next_round || status::left_marker(&self.config.mount_point()).exists() {
            return Ok(());
        }
        let (uuid, all) = self.incarnations()?;
        if !all.iter().any(|node| node.is_unfenced) {
            self.next_round = Instant::now() + QUIET_INTERVAL;
        }
        self.round = (self.round + 1) % all.len().max(1);
        self.tainted_at.retain(|id, _| all.iter().any(|node| node.id == *id));
        self.advice.retain(|id, _| all.iter().any(|node| node.id == *id));
        let api = self.api.clone();
        let mut dead = Vec::new();
        let mut record = PoolConfigMap::read(&api, &self.config.config_map)?;
        if record.get(UUID) != Some(&uuid.to_string()) {
            return Ok(());
        }
        for (index, node) in all.iter().enumerate() {
            let is_settled = !node.is_unfenced
                && !self.tainted_at.contains_key(&node.id)
                && record.get(&record::untainted(&node.name)) == Some(&node.id);
            // The Node describes at most one of the machines that share a name.
            let is_unique = all.iter().filter(|other| other.name == node.name).count() == 1;
            if (!is_settled || index == self.round) && self.is_dead(node, is_unique, &mut record)? {
                tracing::warn!(
                    node = node.name,
                    id = node.id,
                    "the out-of-service taint confirms that the node is dead"
                );
                dead.push(node.id.clone());
            }
        }
        if dead.is_empty() { Ok(()) } else { self.confirm(dead) }
    }

    /// The pool's UUID and its incarnations. Without a daemon they are read from the disk, because an unfenced node
    /// keeps this node from mounting.
    fn incarnations(&self) -> anyhow::Result<(Uuid, Vec<Incarnation>)> {
        let point = self.config.mount_point();
        let asked = Instant::now();
        let uuid = mountinfo::ours_at(&point)?.and_then(|mount| Registered::of(mount.fs)?.record.volume);
        let nodes = status::daemon(&point).map(|daemon| daemon.nodes()).transpose()?.flatten();
        if let Some((uuid, nodes)) = uuid.zip(nodes) {
            let all = nodes.nodes.into_iter().map(|node| {
                // The daemon sees a heartbeat up to a lease late, and measures the heartbeat age only from the time it
                // joined.
                let age = Duration::from_millis(node.silent_ms.saturating_add(nodes.lease_ms.into()));
                let alive_at = asked.checked_sub(age).filter(|_| node.is_reachable || node.is_asked);
                Incarnation { name: node.name, id: node.id, is_unfenced: node.state == NodeState::Unfenced, alive_at }
            });
            return Ok((Uuid::from_bytes(uuid), all.collect()));
        }
        // The error is ignored, because the mounter reports an unusable disk.
        let (uuid, nodes) = disk::nodes(&self.config.device).unwrap_or_default();
        let all = nodes.into_iter().map(|node| Incarnation {
            id: node.id.to_string(),
            is_unfenced: node.presence == Presence::Unfenced,
            alive_at: node.is_live().then_some(asked),
            name: node.descriptor.name,
        });
        Ok((uuid, all.collect()))
    }

    fn is_dead(&mut self, node: &Incarnation, is_unique: bool, record: &mut PoolConfigMap<'_>) -> anyhow::Result<bool> {
        let is_named = is_unique && is_object_name(&node.name);
        let object = if is_named { self.api.node(&node.name)? } else { None };
        let Some(machine) = object.as_ref().map(Machine::parse) else {
            self.advise(
                node,
                "it has no Node object of its own. If it is powered off, run 'lunfs evict --confirm-dead'",
            );
            return Ok(false);
        };
        let key = record::untainted(&node.name);
        let tainted_at = *self.tainted_at.entry(node.id.clone()).or_insert_with(Instant::now);
        let history = History {
            is_unfenced: node.is_unfenced,
            was_untainted: record.get(&key) == Some(&node.id),
            has_outlived_taint: node.alive_at > Some(tainted_at),
        };
        // The next round repeats a write that has lost the compare-and-swap.
        match evaluate(machine, history) {
            Verdict::Untainted => {
                self.tainted_at.remove(&node.id);
                if record.set(&key, Some(&node.id))? {
                    self.advise(node, "restart it, or power it off and add the taint");
                }
            }
            Verdict::Stale => {
                record.set(&key, None)?;
                self.advise(node, "its taint may be older than the failure. If it is powered off, remove the taint and add it again 10 s later");
            }
            Verdict::Pending => self.advise(node, "its taint counts once Kubernetes has lost contact with its kubelet"),
            Verdict::Dead => return Ok(true),
        }
        Ok(false)
    }

    fn advise(&mut self, node: &Incarnation, advice: &'static str) {
        if node.is_unfenced
            && node.name != self.config.node
            && self.advice.insert(node.id.clone(), advice) != Some(advice)
        {
            tracing::warn!(node = node.name, id = node.id, taint = TAINT, "a failed node is not fenced; {advice}");
        }
    }

    /// Confirms that the incarnations `ids` are dead. It uses IDs, because a later incarnation of a node has the same
    /// name.
    fn confirm(&self, ids: Vec<String>) -> anyhow::Result<()> {
        if let Some(daemon) = status::daemon(&self.config.mount_point()) {
            // A node's recovery can wait for the confirmation of the next, so none is skipped after an error.
            let results: Vec<_> = ids.into_iter().map(|node| daemon.call(Command::Evict { node }).map(drop)).collect();
            return Ok(results.into_iter().collect::<Result<(), _>>()?);
        }
        let arguments = [OsStr::new("--confirm-dead"), self.config.device.as_ref()];
        self.host.session()?.run("evict", &Vec::from_iter(arguments.into_iter().chain(ids.iter().map(OsStr::new))))
    }
}

/// Whether `name` can name a Node object. Names come from the disk and become part of a URL, so they are checked.
fn is_object_name(name: &str) -> bool {
    name.split('.')
        .all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'))
}
