//! One agent with options for each node, and the checks that keep it from powering off the wrong machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::known::AgentNames;
use super::metadata::{Metadata, canonical};
use super::{AgentFence, FenceError, NAME, STATUS_OFF, process};

/// Names and values of agent options.
pub(crate) type Options = Vec<(String, String)>;

/// Limit for the action `metadata`, which needs no network.
const METADATA_TIMEOUT: Duration = Duration::from_secs(60);
/// Options that select the machine. `port` is the old name of `plug`.
const PLUG_NAMES: [&str; 2] = ["plug", "port"];

/// An agent as the operator configured it.
#[derive(Clone, PartialEq, Eq)]
pub struct AgentSet {
    /// The program and the options of every call.
    pub common: AgentFence,
    /// Further options by node name, which override the common ones. If there are any, only these nodes are fenced.
    pub nodes: BTreeMap<String, Options>,
    /// Requires metadata, and refuses options that it does not list.
    pub is_strict: bool,
}

impl std::fmt::Debug for AgentSet {
    /// Omits the options, which may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentSet").field("common", &self.common).finish_non_exhaustive()
    }
}

/// Why an [`AgentSet`] has failed its checks.
#[derive(Debug, thiserror::Error)]
pub enum AgentRejection {
    /// The agent reports a running machine as off. Releases up to 0.3.0 accepted it.
    #[error(transparent)]
    Ineffective(FenceError),
    /// The program is missing or unsuitable in another way, or the options are wrong.
    #[error(transparent)]
    Invalid(#[from] FenceError),
}

fn unusable(reason: String) -> FenceError {
    FenceError::Unusable { method: NAME, reason }
}

fn is_plug(name: &str) -> bool {
    PLUG_NAMES.contains(&canonical(name).as_str())
}

impl AgentSet {
    /// Finds the program and checks the configuration against its metadata. Contacts no fence device.
    ///
    /// # Errors
    /// The program is missing or unsuitable, or the options do not tell the machines apart.
    pub fn check(&self) -> Result<CheckedAgents, AgentRejection> {
        let mut set = self.clone();
        set.common.program = process::locate(Path::new(&self.common.program)).map_err(unusable)?.into();
        let query = AgentFence { options: Vec::new(), timeout: METADATA_TIMEOUT, ..set.common.clone() };
        let output = query.run("metadata", None)?;
        let metadata = Metadata::parse(&output.stdout);
        let names = AgentNames::of(Path::new(&set.common.program), metadata.as_ref());
        if let Some(reason) = names.ineffective(&Vec::from_iter(self.options())) {
            return Err(AgentRejection::Ineffective(unusable(reason)));
        }
        let checked = match &metadata {
            Some(metadata) => set.check_program(metadata).and_then(|()| set.check_selection(metadata)),
            None if self.is_strict => Err(format!("action 'metadata' printed no valid metadata {output}")),
            None => Ok(()),
        };
        let program = set.common.program.display();
        checked
            .and_then(|()| set.check_reserved_options())
            .map_err(|reason| unusable(format!("{program}: {reason}")))?;
        Ok(CheckedAgents {
            set,
            has_metadata: metadata.is_some(),
            relies_on_watchdog: names.relies_on_watchdog(),
            follows_migration: metadata.is_some() && names.follows_migration(),
        })
    }

    fn options(&self) -> impl Iterator<Item = &(String, String)> {
        self.common.options.iter().chain(self.nodes.values().flatten())
    }

    fn option_names(&self) -> impl Iterator<Item = &str> {
        self.options().map(|(name, _)| name.as_str())
    }

    fn check_reserved_options(&self) -> Result<(), String> {
        if self.option_names().any(|name| canonical(name) == "action") {
            return Err("the option action cannot be set, because lunfs chooses it".to_owned());
        }
        match self.common.options.iter().find(|(name, _)| is_plug(name)) {
            Some((name, _)) => Err(format!(
                "the option {name} would select the same machine for every node; set plug for each node instead \
                 (the TCP port is ipport)"
            )),
            None => Ok(()),
        }
    }

    fn check_program(&self, metadata: &Metadata) -> Result<(), String> {
        if metadata.is_fabric {
            return Err("fabric agents are not supported, because the fenced machine keeps running and its queued \
                        writes reach the disk when it is reconnected; use a power agent"
                .to_owned());
        }
        if let Some(action) = ["off", "status"].into_iter().find(|action| !metadata.has_action(action)) {
            return Err(format!("the agent lacks the action '{action}'; use a power agent"));
        }
        match self.option_names().find(|name| self.is_strict && !is_plug(name) && !metadata.has_parameter(name)) {
            Some(name) => Err(format!("the agent has no option {}; see its manual page", name.escape_debug())),
            None => Ok(()),
        }
    }

    /// Checks that the agent can tell the machines apart.
    fn check_selection(&self, metadata: &Metadata) -> Result<(), String> {
        let ignored = "the agent ignores plug, so it would power off the same machine for every node; give each node \
                       its own address (ip) in the host's fencing file, or set port_as_ip";
        if self.nodes.is_empty() && !metadata.uses_plug(&self.common.options) {
            return Err(ignored.to_owned());
        }
        let mut seen = BTreeMap::new();
        for (node, own) in &self.nodes {
            let (agent, plug) = self.of_node(node);
            let uses_plug = metadata.uses_plug(&agent.options);
            if !uses_plug && own.iter().any(|(name, _)| is_plug(name)) {
                return Err(format!("node {node}: {ignored}"));
            }
            // Credentials and the like differ between nodes without selecting a machine.
            let selects = |name: &str| ["ip", "ipaddr", "ipport", "target", "systems_uri"].contains(&name);
            let options: BTreeMap<_, _> =
                agent.options.into_iter().map(|(name, value)| (canonical(&name), value)).collect();
            let has_address = options.keys().any(|name| selects(name));
            let address: Vec<_> = options.into_iter().filter(|(name, _)| !has_address || selects(name)).collect();
            if let Some(other) = seen.insert((address, uses_plug.then_some(plug)), node) {
                let remedy = if uses_plug { "its own plug" } else { "its own address (ip); the agent ignores plug" };
                return Err(format!("nodes {other} and {node} select the same machine; give each {remedy}"));
            }
        }
        Ok(())
    }

    /// The agent with the options of `node`, and that node's plug.
    fn of_node(&self, node: &str) -> (AgentFence, String) {
        let mut agent = self.common.clone();
        let mut plug = agent.plug_of(node);
        for (name, value) in self.nodes.get(node).into_iter().flatten() {
            if is_plug(name) {
                plug.clone_from(value);
            } else {
                agent.options.retain(|(common, _)| canonical(common) != canonical(name));
                agent.options.push((name.clone(), value.clone()));
            }
        }
        agent.plugs = vec![(node.to_owned(), plug.clone())];
        (agent, plug)
    }
}

/// An [`AgentSet`] that passed its checks.
#[derive(Debug, Clone)]
pub struct CheckedAgents {
    set: AgentSet,
    has_metadata: bool,
    relies_on_watchdog: bool,
    follows_migration: bool,
}

impl CheckedAgents {
    /// Whether the agent described itself. Otherwise it is unknown whether it is a power agent that uses `plug`.
    #[must_use]
    pub(crate) const fn has_metadata(&self) -> bool {
        self.has_metadata
    }

    /// Whether the agent is only as safe as the watchdog of the fenced machine.
    #[must_use]
    pub(crate) const fn relies_on_watchdog(&self) -> bool {
        self.relies_on_watchdog
    }

    /// Whether the agent may be asked about a member. One without metadata may be a wrapper of any other.
    #[must_use]
    pub(crate) const fn follows_migration(&self) -> bool {
        self.follows_migration
    }

    /// Whether the configuration says which machine runs the node with this name.
    #[must_use]
    pub(crate) fn covers(&self, node: &str) -> bool {
        // A name comes from the disk, and agents take a plug with commas for several machines.
        let is_plain = !node.is_empty() && !node.contains(',');
        if self.set.nodes.is_empty() { is_plain } else { self.set.nodes.contains_key(node) }
    }

    /// The agent with the options for the node with this name.
    ///
    /// # Errors
    /// The node is not configured.
    pub fn for_node(&self, node: &str) -> Result<AgentFence, FenceError> {
        if !self.covers(node) {
            return Err(unusable(format!("the host's fencing file has no section for node {node}")));
        }
        Ok(self.set.of_node(node).0)
    }

    /// Queries the power state of each configured node, concurrently, or runs `monitor` if there is none. `limit`
    /// shortens the agent's timeout.
    ///
    /// # Errors
    /// The first failure.
    pub fn probe(&self, limit: Duration) -> Result<(), FenceError> {
        let timeout = self.set.common.timeout.min(limit);
        if self.set.nodes.is_empty() {
            return AgentFence { timeout, ..self.set.common.clone() }.probe();
        }
        let query = |node: &String| {
            let (agent, plug) = self.set.of_node(node);
            let reason = match (AgentFence { timeout, ..agent }).run("status", Some(&plug)) {
                Ok(status) if matches!(status.status.code(), Some(0 | STATUS_OFF)) => return Ok(()),
                Ok(status) => format!("action 'status' failed {status}"),
                Err(FenceError::NotConfirmed { reason, .. } | FenceError::Unusable { reason, .. }) => reason,
                Err(error) => return Err(error),
            };
            Err(unusable(format!("node {node}: {reason}")))
        };
        let nodes: Vec<&String> = self.set.nodes.keys().collect();
        nodes.chunks(PROBES_AT_ONCE).try_for_each(|nodes| {
            std::thread::scope(|scope| {
                let queries: Vec<_> = nodes.iter().map(|node| scope.spawn(|| query(node))).collect();
                let panicked = |_| Err(unusable("internal error: the probe panicked".to_owned()));
                queries.into_iter().try_for_each(|query| query.join().unwrap_or_else(panicked))
            })
        })
    }
}

/// The number of agents that a probe runs concurrently.
const PROBES_AT_ONCE: usize = 8;
