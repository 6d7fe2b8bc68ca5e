//! Fencing by a fence agent: an external program that powers a machine off.
//!
//! An agent reads its action and options as `name=value` lines on standard input, and reports the result in its exit
//! status. This is the protocol of the fence-agents project, whose programs can be used directly.

mod known;
mod metadata;
mod process;
mod redact;
mod set;

use std::ffi::OsString;
use std::time::Duration;

use process::ActionOutput;

use super::FenceError;
pub use set::{AgentRejection, AgentSet};
pub(crate) use set::{CheckedAgents, Options};

const NAME: &str = "fence agent";
/// The exit status of the action `status` when the machine is off.
const STATUS_OFF: i32 = 2;

/// A fence agent, with its options and the mapping from nodes to machines.
#[derive(Clone, PartialEq, Eq)]
pub struct AgentFence {
    /// The program.
    pub program: OsString,
    /// Options for every call, such as address and password.
    pub options: Vec<(String, String)>,
    /// Maps a node name to the agent's name for its machine (`plug`). The plug of an unlisted node is the node name.
    pub plugs: Vec<(String, String)>,
    /// The time limit for one action. After it the agent is killed, and the fencing is not confirmed.
    pub timeout: Duration,
}

impl std::fmt::Debug for AgentFence {
    /// Omits the options, which may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentFence").field("program", &self.program).finish_non_exhaustive()
    }
}

impl AgentFence {
    /// The agent's name for the machine of the node with this name.
    fn plug_of(&self, name: &str) -> String {
        self.plugs.iter().find(|(node, _)| node == name).map_or(name, |(_, plug)| plug).to_owned()
    }

    /// Powers a fenced machine on again. The caller waits until all peers know of the fencing, because they would
    /// otherwise power it off a second time.
    ///
    /// # Errors
    /// The agent failed.
    pub fn switch_on(&self, node: &str) -> Result<(), FenceError> {
        self.expect_success("on", node).map(drop)
    }

    /// Runs the action `off`. Returns whether the agent's output shows that the machine had been on, in the wording of
    /// fence-agents. [`Self::verify_off`] must follow, because the success of `off` alone is not trusted.
    ///
    /// # Errors
    /// The agent failed.
    pub fn switch_off(&self, node: &str) -> Result<bool, FenceError> {
        Ok(self.expect_success("off", node)?.trim_ascii() == b"Success: Powered OFF")
    }

    /// Whether the machine is on; `None` if the agent fails. A saved or suspended guest counts as off.
    pub(crate) fn is_on(&self, node: &str) -> Option<bool> {
        match self.run("status", Some(&self.plug_of(node))).ok()?.status.code()? {
            0 => Some(true),
            STATUS_OFF => Some(false),
            _ => None,
        }
    }

    /// Verifies that the machine is off.
    ///
    /// # Errors
    /// The agent does not report that.
    pub fn verify_off(&self, node: &str) -> Result<(), FenceError> {
        let status = self.run("status", Some(&self.plug_of(node)))?;
        if status.status.code() == Some(STATUS_OFF) {
            return Ok(());
        }
        Err(FenceError::NotConfirmed {
            method: NAME,
            reason: format!("action 'status' does not report power off {status}"),
        })
    }

    /// Runs the action `monitor`.
    ///
    /// # Errors
    /// The agent failed.
    pub fn probe(&self) -> Result<(), FenceError> {
        let monitor = self.run("monitor", None)?;
        if monitor.status.success() {
            return Ok(());
        }
        Err(FenceError::Unusable { method: NAME, reason: format!("action 'monitor' failed {monitor}") })
    }

    fn expect_success(&self, action: &str, node: &str) -> Result<Vec<u8>, FenceError> {
        let finished = self.run(action, Some(&self.plug_of(node)))?;
        if finished.status.success() {
            return Ok(finished.stdout);
        }
        Err(FenceError::NotConfirmed { method: NAME, reason: format!("action '{action}' failed {finished}") })
    }

    fn run(&self, action: &str, plug: Option<&str>) -> Result<ActionOutput, FenceError> {
        let mut input = String::new();
        let own = [("action", Some(action)), ("plug", plug)];
        let own = own.into_iter().filter_map(|(name, value)| Some((name, value?)));
        for (name, value) in own.chain(self.options.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
            if name.contains(['\n', '\r', '=']) || value.contains(['\n', '\r']) {
                let reason = format!("option {} contains a newline, or '=' in its name", name.escape_debug());
                return Err(FenceError::Unusable { method: NAME, reason });
            }
            input.push_str(&format!("{name}={value}\n"));
        }
        process::run(self, action, input.as_bytes())
    }
}
