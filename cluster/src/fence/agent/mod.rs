//! Fence agents: programs that switch a machine off. They are told what to do by `name=value` lines on standard input, and
//! answer with their exit status (the protocol of the fence-agents project; any of its programs will do).

mod known;
mod metadata;
mod process;
mod redact;
mod set;

use std::ffi::OsString;
use std::time::Duration;

use super::{FenceError, FenceMethod, Target};
use process::Finished;
pub use set::{AgentSet, CheckedAgents, Options, Rejection};

const NAME: &str = "fence agent";
/// What an agent answers to `status` when the machine is off.
const STATUS_OFF: i32 = 2;

/// An agent, and how it is told whom to switch off.
#[derive(Clone, PartialEq, Eq)]
pub struct AgentFence {
    /// The program.
    pub program: OsString,
    /// Lines for every call, such as address and password.
    pub options: Vec<(String, String)>,
    /// For each node's name, what the agent calls its machine (`plug`). A node that is not listed goes by its name.
    pub plugs: Vec<(String, String)>,
    /// How long an agent may take; then it is killed, and nothing is proven.
    pub timeout: Duration,
}

impl std::fmt::Debug for AgentFence {
    /// Omits the options, which may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentFence").field("program", &self.program).finish_non_exhaustive()
    }
}

impl AgentFence {
    /// What the agent calls the machine of a node.
    fn plug_of(&self, target: &Target) -> String {
        let name = &target.person.name;
        self.plugs.iter().find(|(node, _)| node == name).map_or(name, |(_, plug)| plug).clone()
    }

    /// Lets the machine come back that was switched off. Not before all others know that: they would switch it off once more.
    ///
    /// # Errors
    /// The agent could not do it.
    pub fn switch_on(&self, target: &Target) -> Result<(), FenceError> {
        self.expect_success("on", Some(&self.plug_of(target))).map(drop)
    }

    /// Powers a machine off and verifies that. Returns whether the agent says that it was on, as fence-agents do.
    fn switch_off(&self, target: &Target) -> Result<bool, FenceError> {
        let plug = self.plug_of(target);
        let said = self.expect_success("off", Some(&plug))?;
        let status = self.run("status", Some(&plug))?;
        if status.status.code() == Some(STATUS_OFF) {
            return Ok(said.trim_ascii() == b"Success: Powered OFF");
        }
        Err(FenceError::NotProven {
            method: NAME,
            reason: format!("action 'status' does not report power off {status}"),
        })
    }

    fn expect_success(&self, action: &str, plug: Option<&str>) -> Result<Vec<u8>, FenceError> {
        let finished = self.run(action, plug)?;
        if finished.status.success() {
            return Ok(finished.stdout);
        }
        Err(FenceError::NotProven { method: NAME, reason: format!("action '{action}' failed {finished}") })
    }

    fn run(&self, action: &str, plug: Option<&str>) -> Result<Finished, FenceError> {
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

    /// Switches the machine off, asks whether it is: an agent's word that it has done something is not enough.
    fn fence(&mut self, target: &Target) -> Result<(), FenceError> {
        self.switch_off(target).map(drop)
    }
}
