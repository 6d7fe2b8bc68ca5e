//! Runs systemctl(1) without blocking the caller's other duties.

use std::io::Read;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::state::{PROPERTIES, State};
use crate::definition::quoted;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Reloading the configuration of a busy host takes seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(5);
/// systemctl asks for one unit after another, so this many stay far within [`QUERY_TIMEOUT`].
const UNITS_PER_QUERY: usize = 64;
/// A mount lists each dependent twice. This holds that for the 131,072 units that systemd allows, with 120 bytes a name.
const OUTPUT_MAX_BYTES: usize = 32 << 20;
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The daemon's `PATH`, followed by the system's directories.
#[must_use]
pub fn search_path() -> String {
    match std::env::var("PATH") {
        Ok(path) if !path.is_empty() => format!("{path}:{SYSTEM_PATH}"),
        _ => SYSTEM_PATH.to_owned(),
    }
}

/// Waits for a while, or returns an error that interrupts the operation.
pub(crate) type Wait<'a, E> = &'a mut dyn FnMut(Duration) -> Result<(), E>;
/// The outer error is that of a [`Wait`]; the inner one is a message for the operator.
pub(crate) type SystemctlResult<T, E> = Result<Result<T, String>, E>;

/// A [`Wait`] that never interrupts.
pub(crate) fn sleep(time: Duration) -> Result<(), std::convert::Infallible> {
    std::thread::sleep(time);
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Systemctl(PathBuf);

impl Systemctl {
    /// Finds systemctl outside `mount`, because stopping a unit must not depend on the volume.
    pub(super) fn find(mount: &Path) -> Option<Self> {
        let path = search_path();
        let directories = std::env::split_paths(&path).filter(|dir| dir.is_absolute() && !dir.starts_with(mount));
        directories.map(|dir| dir.join("systemctl")).find(|program| program.is_file()).map(Self)
    }

    /// The state of each unit, in the order of `units`.
    pub(super) fn show<E>(&self, units: &[String], wait: Wait<'_, E>) -> SystemctlResult<Vec<State>, E> {
        let mut states = Vec::new();
        for batch in units.chunks(UNITS_PER_QUERY) {
            match self.call(&["show", PROPERTIES], batch, wait)? {
                Ok(text) => states.extend(State::parse_all(&text)),
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(if states.len() == units.len() { Ok(states) } else { Err("systemctl show omitted a unit".to_owned()) })
    }

    pub(super) fn reload<E>(&self, wait: Wait<'_, E>) -> SystemctlResult<String, E> {
        self.run(&["daemon-reload"], &[], RELOAD_TIMEOUT, wait)
    }

    /// Only `wait` limits the time.
    pub(super) fn run_job<E>(&self, job: &str, units: &[String], wait: Wait<'_, E>) -> SystemctlResult<String, E> {
        self.run(&[job], units, Duration::MAX, wait)
    }

    /// Runs a command that systemd replies to at once, and returns its output.
    pub(super) fn call<E>(&self, command: &[&str], units: &[String], wait: Wait<'_, E>) -> SystemctlResult<String, E> {
        self.run(command, units, QUERY_TIMEOUT, wait)
    }

    fn run<E>(
        &self,
        command: &[&str],
        units: &[String],
        timeout: Duration,
        wait: Wait<'_, E>,
    ) -> SystemctlResult<String, E> {
        let mut systemctl = Command::new(&self.0);
        systemctl.args(command).arg("--").args(units);
        let mut child = match systemctl.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn() {
            Ok(child) => child,
            Err(error) => return Ok(Err(format!("cannot run systemctl: {error}"))),
        };
        let started = Instant::now();
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        loop {
            let status = child.try_wait();
            read_available(child.stdout.as_mut(), &mut stdout);
            read_available(child.stderr.as_mut(), &mut stderr);
            if stdout.len() >= OUTPUT_MAX_BYTES {
                child.kill().and_then(|()| child.wait()).ok();
                return Ok(Err(format!("systemctl printed more than {} MiB", OUTPUT_MAX_BYTES >> 20)));
            }
            if let Ok(Some(status)) = status {
                let stdout = String::from_utf8_lossy(&stdout);
                let stderr = String::from_utf8_lossy(&stderr);
                let mut errors = stderr.lines().filter(|line| !line.starts_with("Warning:"));
                let error = || errors.next().map_or_else(|| format!("systemctl: {status}"), quoted);
                return Ok(status.success().then(|| stdout.into_owned()).ok_or_else(error));
            }
            let waited = wait(POLL);
            if waited.is_err() || started.elapsed() >= timeout {
                child.kill().and_then(|()| child.wait()).ok();
                waited?;
                return Ok(Err(format!("systemctl did not finish within {} s", timeout.as_secs())));
            }
        }
    }
}

/// Does not block, even if a process that systemctl left behind keeps the pipe open.
fn read_available(pipe: Option<&mut (impl Read + AsFd)>, bytes: &mut Vec<u8>) {
    if let Some(pipe) = pipe.filter(|pipe| rustix::io::ioctl_fionbio(pipe, true).is_ok()) {
        let room = OUTPUT_MAX_BYTES.saturating_sub(bytes.len());
        pipe.take(room.try_into().unwrap_or(0)).read_to_end(bytes).ok();
    }
}
