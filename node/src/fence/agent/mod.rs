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

use super::{FenceError, FenceMethod, Target};
pub use set::AgentSet;
pub(crate) use set::{AgentRejection, CheckedAgents, Options};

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
    /// The agent's name for the machine of `target`.
    fn plug_of(&self, target: &Target) -> String {
        self.plug_named(&target.descriptor.name)
    }

    fn plug_named(&self, name: &str) -> String {
        self.plugs.iter().find(|(node, _)| node == name).map_or(name, |(_, plug)| plug).to_owned()
    }

    /// Powers a fenced machine on again. The caller waits until all peers know of the fencing, because they would
    /// otherwise power it off a second time.
    ///
    /// # Errors
    /// The agent failed.
    pub fn switch_on(&self, target: &Target) -> Result<(), FenceError> {
        self.expect_success("on", Some(&self.plug_of(target))).map(drop)
    }

    /// Runs the action `off`. Returns whether the agent's output shows that the machine had been on, in the wording of
    /// fence-agents.
    fn switch_off(&self, target: &Target) -> Result<bool, FenceError> {
        Ok(self.expect_success("off", Some(&self.plug_of(target)))?.trim_ascii() == b"Success: Powered OFF")
    }

    fn verify_off(&self, target: &Target) -> Result<(), FenceError> {
        let status = self.run("status", Some(&self.plug_of(target)))?;
        if status.status.code() == Some(STATUS_OFF) {
            return Ok(());
        }
        Err(FenceError::NotConfirmed {
            method: NAME,
            reason: format!("action 'status' does not report power off {status}"),
        })
    }

    fn expect_success(&self, action: &str, plug: Option<&str>) -> Result<Vec<u8>, FenceError> {
        let finished = self.run(action, plug)?;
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

impl FenceMethod for AgentFence {
    fn name(&self) -> &'static str {
        NAME
    }

    fn probe(&mut self) -> Result<(), FenceError> {
        let monitor = self.run("monitor", None)?;
        if monitor.status.success() {
            return Ok(());
        }
        Err(FenceError::Unusable { method: NAME, reason: format!("action 'monitor' failed {monitor}") })
    }

    /// Powers the machine off and then queries its status, because the success of `off` alone is not trusted.
    fn fence(&mut self, target: &Target) -> Result<(), FenceError> {
        self.switch_off(target)?;
        self.verify_off(target)
    }
}
