//! Fence agents: programs that switch a machine off. They are told what to do by `name=value` lines on standard input, and
//! answer with their exit status (the protocol of the fence-agents project; any of its programs will do).

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use super::{FenceError, FenceMethod, Target};

const NAME: &str = "fence agent";
/// What an agent answers to `status` when the machine is off.
const STATUS_OFF: i32 = 2;
/// How often a running agent is looked at.
const LOOK: Duration = Duration::from_millis(20);

/// An agent, and how it is told whom to switch off.
#[derive(Debug, Clone)]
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
        let on = self.run("on", Some(&self.plug_of(target)))?;
        if on.success() {
            Ok(())
        } else {
            Err(FenceError::NotProven { method: NAME, reason: format!("action 'on' failed ({on})") })
        }
    }

    fn run(&self, action: &str, plug: Option<&str>) -> Result<ExitStatus, FenceError> {
        let failed = |doing| move |source| FenceError::Io { method: NAME, doing, source };
        let mut input = String::new();
        let own = [("action", Some(action)), ("plug", plug)];
        let own = own.into_iter().filter_map(|(name, value)| Some((name, value?)));
        for (name, value) in own.chain(self.options.iter().map(|(name, value)| (name.as_str(), value.as_str()))) {
            if name.contains(['\n', '=']) || value.contains('\n') {
                let reason = format!("option {name} contains a newline, or '=' in its name");
                return Err(FenceError::Unusable { method: NAME, reason });
            }
            input.push_str(&format!("{name}={value}\n"));
        }
        let mut child = Command::new(&self.program)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed("cannot start the agent"))?;
        let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        // One that does not read its input may know what to do without.
        match written {
            Err(source) if source.kind() != io::ErrorKind::BrokenPipe => {
                return Err(failed("cannot send options to the agent")(source));
            }
            _ => {}
        }
        let start = Instant::now();
        loop {
            if let Some(status) = child.try_wait().map_err(failed("cannot wait for the agent"))? {
                return Ok(status);
            }
            if start.elapsed() > self.timeout {
                child.kill().and_then(|()| child.wait()).map_err(failed("cannot kill the agent"))?;
                let reason = format!("action '{action}' timed out after {} ms", self.timeout.as_millis());
                return Err(FenceError::NotProven { method: NAME, reason });
            }
            std::thread::sleep(LOOK);
        }
    }
}

impl FenceMethod for AgentFence {
    fn name(&self) -> &'static str {
        NAME
    }

    fn probe(&mut self) -> Result<(), FenceError> {
        let status = self.run("monitor", None)?;
        if status.success() {
            return Ok(());
        }
        Err(FenceError::Unusable { method: NAME, reason: format!("action 'monitor' failed ({status})") })
    }

    /// Switches the machine off, asks whether it is: an agent's word that it has done something is not enough.
    fn fence(&mut self, target: &Target) -> Result<(), FenceError> {
        let plug = self.plug_of(target);
        let off = self.run("off", Some(&plug))?;
        if !off.success() {
            return Err(FenceError::NotProven { method: NAME, reason: format!("action 'off' failed ({off})") });
        }
        let status = self.run("status", Some(&plug))?;
        if status.code() == Some(STATUS_OFF) {
            return Ok(());
        }
        Err(FenceError::NotProven {
            method: NAME,
            reason: format!("action 'status' does not report power off ({status})"),
        })
    }
}
