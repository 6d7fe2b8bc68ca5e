//! Controls a systemd unit through systemctl(1).

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::cgroup;
use crate::definition::quoted;

/// Longer than systemd's default limit for a start or a stop.
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);
const STATE_POLL: Duration = Duration::from_millis(50);
/// The time that a killed unit gets to become inactive before it is killed again.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The daemon's `PATH`, followed by the system's directories.
#[must_use]
pub fn search_path() -> String {
    match std::env::var("PATH") {
        Ok(path) if !path.is_empty() => format!("{path}:{SYSTEM_PATH}"),
        _ => SYSTEM_PATH.to_owned(),
    }
}

/// Finds systemctl outside `mount`, because stopping a unit must not depend on the volume.
fn find_systemctl(mount: &Path) -> Option<PathBuf> {
    let path = search_path();
    let directories = std::env::split_paths(&path).filter(|dir| dir.is_absolute() && !dir.starts_with(mount));
    directories.map(|dir| dir.join("systemctl")).find(|program| program.is_file())
}

/// Waits for a while, or returns an error that interrupts the operation.
pub(crate) type Wait<'a, E> = &'a mut dyn FnMut(Duration) -> Result<(), E>;

/// A [`Wait`] that never interrupts.
pub(crate) fn sleep(time: Duration) -> Result<(), std::convert::Infallible> {
    std::thread::sleep(time);
    Ok(())
}

/// The first line that systemctl printed to each stream.
#[derive(Debug, Default)]
struct Reply {
    is_success: bool,
    stdout: String,
    stderr: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Unit {
    systemctl: PathBuf,
    pub(crate) name: String,
    /// The name of its control group: with the type suffix, and not an alias.
    id: String,
}

impl Unit {
    /// `None`: there is no systemctl outside `mount`. Blocks.
    pub(crate) fn find(name: &str, mount: &Path) -> Option<Self> {
        let id = if name.ends_with(".service") { name.to_owned() } else { format!("{name}.service") };
        let unit = Self { systemctl: find_systemctl(mount)?, name: name.to_owned(), id };
        let Ok(reply) = unit.run(&["show", "--property=Id", name], QUERY_TIMEOUT, &mut sleep);
        match reply
            .stdout
            .strip_prefix("Id=")
            .filter(|id| !id.starts_with('.') && id.contains('.') && !id.contains('/'))
        {
            Some(id) => Some(Self { id: id.to_owned(), ..unit }),
            None => Some(unit),
        }
    }

    /// Kills the unit's processes without systemd, which may start them again.
    pub(crate) fn kill_processes(&self) {
        cgroup::kill(&self.id);
    }

    /// The unit's `ActiveState`, or the reason why systemd did not report it.
    pub(crate) fn state<E>(&self, wait: Wait<'_, E>) -> Result<Result<String, String>, E> {
        let reply = self.run(&["is-active", &self.name], QUERY_TIMEOUT, wait)?;
        Ok(if reply.stdout.is_empty() { Err(reply.stderr) } else { Ok(reply.stdout) })
    }

    pub(crate) fn is_stopped(state: &str) -> bool {
        matches!(state, "inactive" | "failed" | "unknown")
    }

    pub(crate) fn start<E>(&self, wait: Wait<'_, E>) -> Result<Result<(), String>, E> {
        let reply = self.run(&["start", &self.name], JOB_TIMEOUT, wait)?;
        Ok(if reply.is_success { Ok(()) } else { Err(reply.stderr) })
    }

    pub(crate) fn is_host_stopping<E>(&self, wait: Wait<'_, E>) -> Result<bool, E> {
        Ok(self.run(&["is-system-running"], QUERY_TIMEOUT, wait)?.stdout == "stopping")
    }

    /// Stops the unit gracefully, and returns whether it stopped within `timeout`.
    pub(crate) fn stop<E>(&self, timeout: Duration, wait: Wait<'_, E>) -> Result<bool, E> {
        self.run(&["stop", "--no-block", &self.name], QUERY_TIMEOUT, wait)?;
        self.wait_until_stopped(timeout, wait)
    }

    /// Kills the unit, and returns only when systemd confirms that it has stopped.
    pub(crate) fn kill(&self) {
        self.kill_processes();
        // Until systemd has the stop job, it may restart the unit or carry out a pending start.
        let wait = &mut |time| sleep(time).map(|()| self.kill_processes());
        for attempt in 0_u64.. {
            // The stop job keeps Restart= from starting the unit again.
            let Ok(_) = self.run(&["stop", "--no-block", &self.name], QUERY_TIMEOUT, wait);
            let Ok(_) = self.run(&["kill", "--signal=KILL", &self.name], QUERY_TIMEOUT, wait);
            if self.wait_until_stopped(KILL_TIMEOUT, wait) == Ok(true) {
                return;
            }
            if attempt % 30 == 0 {
                tracing::error!(
                    unit = self.name,
                    "cannot confirm that the unit has stopped; this node keeps the service's lock. See 'systemctl status'"
                );
            }
        }
    }

    fn wait_until_stopped<E>(&self, timeout: Duration, wait: Wait<'_, E>) -> Result<bool, E> {
        let started = Instant::now();
        while !self.state(wait)?.is_ok_and(|state| Self::is_stopped(&state)) {
            if started.elapsed() >= timeout {
                return Ok(false);
            }
            wait(STATE_POLL)?;
        }
        Ok(true)
    }

    fn run<E>(&self, arguments: &[&str], timeout: Duration, wait: Wait<'_, E>) -> Result<Reply, E> {
        let failed = |stderr| Ok(Reply { stderr, ..Reply::default() });
        let mut command = Command::new(&self.systemctl);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => return failed(format!("cannot run systemctl: {error}")),
        };
        let started = Instant::now();
        loop {
            if let Ok(Some(status)) = child.try_wait() {
                let (stdout, stderr) = (first_line(child.stdout), first_line(child.stderr));
                return Ok(Reply { is_success: status.success(), stdout, stderr });
            }
            let waited = wait(POLL);
            if waited.is_err() || started.elapsed() >= timeout {
                child.kill().and_then(|()| child.wait()).ok();
                waited?;
                return failed(format!("systemctl did not finish within {} s", timeout.as_secs()));
            }
        }
    }
}

/// Does not block if a process that systemctl left behind keeps the pipe open.
fn first_line(pipe: Option<impl Read + std::os::fd::AsFd>) -> String {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe.filter(|pipe| rustix::io::ioctl_fionbio(pipe, true).is_ok()) {
        pipe.take(1024).read_to_end(&mut bytes).ok();
    }
    quoted(String::from_utf8_lossy(&bytes).lines().next().unwrap_or_default())
}
