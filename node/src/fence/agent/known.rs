//! Recognizes agents of the fence-agents project that do not power a machine off, although their metadata describes a
//! power agent, and those that may report a running machine as off before they are told to power it off.

use std::path::Path;

use super::metadata::{Metadata, canonical};

/// Each agent that reports a running machine as off, the option that makes it do so, and what it does instead.
const INEFFECTIVE: [(&str, Option<&str>, &str); 4] = [
    ("fence_aws_vpc_net", None, "only cuts the network"),
    ("fence_azure_arm", Some("network_fencing"), "only waits until the network is cut"),
    ("fence_crosslink", None, "only pings the machine"),
    ("fence_evacuate", None, "only evacuates a compute host"),
];

/// The agents that can be pointed at one host of a hypervisor, which reports a guest as off once it has migrated away.
/// The state that fence_sbd reports is that of a message slot.
const ASK_ONE_HOST: [&str; 9] = [
    "fence_docker",
    "fence_ldom",
    "fence_lpar",
    "fence_sbd",
    "fence_vbox",
    "fence_virsh",
    "fence_virt",
    "fence_xvm",
    "fence_zvmip",
];

/// The names by which an agent is recognized: the configured file name, the target of that link, and the name in its
/// metadata, which a wrapper script passes on.
pub(super) struct AgentNames(Vec<String>);

impl AgentNames {
    pub(super) fn of(program: &Path, metadata: Option<&Metadata>) -> Self {
        let paths = [Some(program.to_owned()), program.canonicalize().ok()].into_iter().flatten();
        let files = paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
        Self(files.chain(metadata.and_then(|metadata| metadata.name.clone())).collect())
    }

    fn has(&self, agent: &str) -> bool {
        self.0.iter().any(|name| name == agent)
    }

    /// Whether the agent only asks the machine to reset itself, and then trusts the machine's watchdog.
    pub(super) fn relies_on_watchdog(&self) -> bool {
        self.has("fence_sbd")
    }

    /// Whether the action `status` finds a guest that is migrating, so that its reply alone may cause an eviction.
    pub(super) fn follows_migration(&self) -> bool {
        !ASK_ONE_HOST.iter().any(|agent| self.has(agent))
    }

    /// Why a machine can still write after the agent, run with `options`, has reported it as off.
    pub(super) fn ineffective(&self, options: &[&(String, String)]) -> Option<String> {
        let is_false = |value: &str| ["0", "no", "off", "false"].contains(&value.trim().to_ascii_lowercase().as_str());
        let is_set = |option: &str| options.iter().any(|(name, value)| canonical(name) == option && !is_false(value));
        let (agent, option, effect) =
            INEFFECTIVE.into_iter().find(|(agent, option, _)| self.has(agent) && option.is_none_or(is_set))?;
        let (subject, remedy) = match option {
            Some(option) => (format!("{agent} with {option}"), "remove that option"),
            None => (agent.to_owned(), "use a power agent"),
        };
        Some(format!("{subject} {effect}, so a machine that it reports as off can still write to the disk; {remedy}"))
    }
}
