//! Combines the mount options, the volume's policy and the host's fencing file into this node's agent and watchdog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::area::Area;
use cluster::area::policy::Stored;
use cluster::times::DeadAfter;

use super::host_file::{self, HostConfig, HostFile};
use super::watchdog_timer::{TestedWatchdog, TimeoutBounds, WatchdogChoice};
use super::{AGENT, FenceMethodStatus, FencingOptions, Method, WATCHDOG, describe_error};
use crate::error::MountError;
use crate::fence::agent::{AgentRejection, AgentSet, CheckedAgents};

/// The limit of an agent's first probe, which a new mount and `lunfs fence set` wait for. A slower one is repeated in
/// the background.
pub(super) const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon that replaces another one waits for the agent's metadata before it joins. Its peers power the
/// machine off unless it joins within seconds.
const SUCCESSOR_WAIT: Duration = Duration::from_millis(500);
/// Delay before a configuration that failed its checks is checked again.
const RECHECK: Duration = Duration::from_secs(30);

/// The local configuration of one method.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Choice<T> {
    /// Neither the options nor the policy name the method.
    #[default]
    Off,
    /// The policy names the method, and this host has not configured it.
    Missing(String),
    /// The host's file cannot be used.
    Invalid(String),
    Chosen(T),
}

impl<T> Choice<T> {
    fn problem(&self, method: &str) -> Option<String> {
        match self {
            Self::Missing(reason) | Self::Invalid(reason) => Some(format!("{method}: {reason}")),
            Self::Off | Self::Chosen(_) => None,
        }
    }
}

/// How far an update of the setup runs the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentCheck {
    /// The agent stays as it is.
    Skip,
    /// A changed configuration is checked against the agent's metadata, and probed later.
    IfChanged,
    /// The configuration is checked and probed.
    Full,
}

/// The outcome of the last probe of the agent.
#[derive(Debug, Clone)]
pub(super) struct AgentProbe {
    pub(super) at: Instant,
    pub(super) failure: Option<String>,
}

impl AgentProbe {
    /// Probes the agent for at most `limit`. Blocks.
    pub(super) fn of(agent: &CheckedAgents, limit: Duration) -> Self {
        let failure = agent.probe(limit).err().map(|error| describe_error(&error));
        Self { at: Instant::now(), failure }
    }
}

/// A failed check of the agent.
#[derive(Debug, Clone)]
struct AgentRefusal {
    at: Instant,
    reason: String,
    /// `false` for an agent that earlier releases accepted. The node mounts without it.
    fails_mount: bool,
}

/// The fencing methods that a node is configured to use.
#[derive(Debug, Clone, Default)]
pub(crate) struct FenceSetup {
    pub(super) stored: Stored,
    agent_choice: Choice<AgentSet>,
    /// The last configuration that passed its checks. An error in the file does not cost a mounted node its agent.
    pub(super) agent: Option<Arc<CheckedAgents>>,
    /// When and why `agent_choice` failed its checks.
    agent_refusal: Option<AgentRefusal>,
    /// `None` until the first probe of `agent`.
    pub(super) agent_probe: Option<AgentProbe>,
    /// The agent has been checked, if there is one.
    pub(super) is_complete: bool,
    pub(super) watchdog_choice: Choice<WatchdogChoice>,
    /// Why the chosen watchdog is not in use.
    pub(super) watchdog_refusal: Option<String>,
}

impl FenceSetup {
    /// The setup for `stored`. Reads the host's file. Blocks.
    pub(super) fn updated(mut self, stored: Stored, sources: &SetupSources<'_>, check: AgentCheck) -> Self {
        let (agent, watchdog) = sources.choices(&stored);
        let is_due = self.agent_refusal.as_ref().is_some_and(|refusal| refusal.at.elapsed() >= RECHECK);
        if check == AgentCheck::Full || check == AgentCheck::IfChanged && (is_due || agent != self.agent_choice) {
            self.choose_agent(agent, check);
        }
        Self { stored, watchdog_choice: watchdog, is_complete: self.is_complete || check != AgentCheck::Skip, ..self }
    }

    fn choose_agent(&mut self, choice: Choice<AgentSet>, check: AgentCheck) {
        self.agent_refusal = None;
        match &choice {
            Choice::Off | Choice::Missing(_) => (self.agent, self.agent_probe) = (None, None),
            Choice::Invalid(_) => {}
            Choice::Chosen(set) => match set.check() {
                Ok(agent) => {
                    self.agent_probe = (check == AgentCheck::Full).then(|| AgentProbe::of(&agent, FIRST_PROBE_TIMEOUT));
                    self.agent = Some(Arc::new(agent));
                }
                Err(refusal) => {
                    let fails_mount = !matches!(refusal, AgentRejection::Ineffective(_));
                    let reason = describe_error(&refusal);
                    self.agent_refusal = Some(AgentRefusal { at: Instant::now(), reason, fails_mount });
                }
            },
        }
        self.agent_choice = choice;
    }

    /// The state of the agent and the watchdog, if the options or the policy name them.
    pub(super) fn findings(&self) -> Vec<FenceMethodStatus> {
        let agent = (self.agent_choice.problem(AGENT))
            .or_else(|| Some(self.agent_refusal.clone()?.reason))
            .or_else(|| self.agent_probe.clone()?.failure);
        let watchdog = self.watchdog_choice.problem(WATCHDOG).or_else(|| self.watchdog_refusal.clone());
        [(AGENT, self.agent_choice != Choice::Off, agent), (WATCHDOG, self.watchdog_choice != Choice::Off, watchdog)]
            .into_iter()
            .filter(|(_, is_named, _)| *is_named)
            .map(|(method, _, problem)| FenceMethodStatus { method, answer: problem.map_or(Ok(()), Err) })
            .collect()
    }

    /// Returns an error in the local configuration, if there is one. Arms and disarms the watchdog once. Blocks.
    fn configuration_error(&self, bounds: TimeoutBounds) -> Option<String> {
        match (&self.agent_choice, &self.agent_refusal, &self.watchdog_choice) {
            (Choice::Invalid(reason), ..)
            | (.., Choice::Invalid(reason))
            | (_, Some(AgentRefusal { reason, fails_mount: true, .. }), _) => Some(reason.clone()),
            (.., Choice::Chosen(choice)) => {
                TestedWatchdog::try_out(choice.clone(), bounds).err().map(|error| describe_error(&error))
            }
            _ => None,
        }
    }
}

/// The local inputs of a setup.
pub(super) struct SetupSources<'a> {
    pub(super) options: &'a FencingOptions,
    pub(super) volume: [u8; 16],
    /// Only mounts use the host's fencing file. Commands that join for a moment, such as fsck, do not.
    pub(super) is_mount: bool,
}

impl SetupSources<'_> {
    /// A mount option takes precedence over the file. The policy only enables what the file configures.
    fn choices(&self, stored: &Stored) -> (Choice<AgentSet>, Choice<WatchdogChoice>) {
        let agent = match &self.options.method {
            Method::Agent(agent) => {
                Choice::Chosen(AgentSet { common: agent.clone(), nodes: BTreeMap::new(), is_strict: false })
            }
            _ => self.read_choice(stored.policy.agent, "agent=FILE", |config| config.agent),
        };
        let watchdog = match &self.options.watchdog {
            Some(timer) => Choice::Chosen(WatchdogChoice { timer: timer.clone(), timeout: None }),
            None => self.read_choice(stored.policy.watchdog, "watchdog=DEVICE", |config| config.watchdog),
        };
        (agent, watchdog)
    }

    fn read_choice<T>(&self, is_in_policy: bool, word: &str, table: fn(HostConfig) -> Option<T>) -> Choice<T> {
        if !is_in_policy || !self.is_mount {
            return Choice::Off;
        }
        let path = host_file::path_of(self.volume);
        match HostFile::read(&path).and_then(|file| file.config()).map(table) {
            Ok(Some(chosen)) => Choice::Chosen(chosen),
            Ok(None) => Choice::Missing(format!(
                "not configured on this host; copy {} from another node, or run lunfs fence set here with {word}",
                path.display()
            )),
            Err(error) => Choice::Invalid(error.to_string()),
        }
    }
}

impl FencingOptions {
    /// Reads the volume's policy and the host's fencing file, and checks the agent and the watchdog. A mount calls
    /// it before joining.
    ///
    /// # Errors
    /// The local configuration is wrong. A method that only the policy names, an ineffective agent or an unreachable
    /// fence device is no error. With `is_successor`, the member only reports all of these, because programs depend on
    /// the mount.
    pub(crate) async fn prepare(&self, area: &Area, is_successor: bool) -> Result<FenceSetup, MountError> {
        let stored = area.policy().await.map_err(|error| MountError::Area(error.into()))?;
        let options = self.clone();
        let header = area.header().clone();
        let prepared = tokio::task::spawn_blocking(move || {
            let sources = SetupSources { options: &options, volume: header.seal.cluster, is_mount: true };
            if is_successor {
                return Ok(FenceSetup::default().updated(stored, &sources, AgentCheck::IfChanged));
            }
            let setup = FenceSetup::default().updated(stored, &sources, AgentCheck::Full);
            setup.configuration_error(TimeoutBounds::new(header.lease, DeadAfter::DEFAULT)).map_or(Ok(setup), Err)
        });
        let limit = if is_successor { SUCCESSOR_WAIT } else { Duration::MAX };
        let Ok(prepared) = tokio::time::timeout(limit, prepared).await else {
            tracing::warn!("the fence agent is slow to start; joining without it until it has been checked");
            return Ok(FenceSetup { stored, ..FenceSetup::default() });
        };
        let prepared = prepared.unwrap_or_else(|_| Err("internal error: the check panicked".to_owned()));
        prepared.map_err(|reason| MountError::Failed(format!("fencing is misconfigured: {reason}")))
    }
}
