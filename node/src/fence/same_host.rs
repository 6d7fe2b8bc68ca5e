//! Fences a node on the same host by killing its process and waiting for the exit.
//!
//! A process has exited when all its threads have, and a thread does not exit before its write has completed or failed,
//! so the exit is a fencing confirmation.
//!
//! This applies only to a process that this one can identify: it has the same boot and namespaces, and its start time
//! and executable show that the PID has not been reused.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::area::descriptor::HostProcess;
use support::proc::{self, Stat};
use support::process::ProcessHandle;

use super::machine::MachineId;
use super::{FenceError, Target};

const NAME: &str = "same host";

/// The fencing method that kills a process on this host.
#[derive(Debug, Clone)]
pub struct SameHostFence {
    /// This process.
    pub own: HostProcess,
    /// The program that the victim must be running. A process that runs any other is not killed.
    pub executable: PathBuf,
    /// How long to wait for the victim's exit.
    pub timeout: Duration,
}

/// Reads the identity of a process on this host.
///
/// # Errors
/// `/proc` cannot be read, or there is no such process.
pub fn host_of(pid: u32) -> io::Result<HostProcess> {
    let boot = proc::system("sys/kernel/random/boot_id")?;
    Ok(HostProcess {
        machine: MachineId::read().preferred(),
        boot: hex16(&boot),
        namespaces: namespaces(pid)?,
        start_time: start_time(pid)?,
        pid,
    })
}

/// Computes [`HostProcess::namespaces`]. Returns 0 if `/proc` belongs to another PID namespace, where the PID names a
/// different process, whose exit would be a false confirmation. The time namespace is included because its offset
/// changes the start time, which would make one process look like two.
fn namespaces(pid: u32) -> io::Result<u64> {
    if !proc::is_own()? {
        return Ok(0);
    }
    let inode = |kind| proc::namespace(pid, kind);
    // Kernels before 5.6 have no time namespaces.
    Ok(inode("pid")? | inode("time").unwrap_or(0) << 32)
}

/// Parses 32 hexadecimal digits, with or without dashes. Returns zeroes for any other text.
pub(super) fn hex16(text: &str) -> [u8; 16] {
    let digits: String = text.trim().chars().filter(|digit| *digit != '-').collect();
    u128::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 32).map_or([0; 16], u128::to_be_bytes)
}

fn start_time(pid: u32) -> io::Result<u64> {
    Ok(Stat::of(pid)?.started)
}

impl SameHostFence {
    /// Returns a handle that becomes readable when the process exits; `None` if it is already gone.
    ///
    /// # Errors
    /// This process cannot identify it ([`FenceError::Unusable`]) or cannot inspect it.
    pub(crate) fn open(&self, host: &HostProcess) -> Result<Option<ProcessHandle>, FenceError> {
        let failed = |doing| move |source: io::Error| FenceError::Io { method: NAME, doing, source };
        let refuse = |reason: &str| FenceError::Unusable { method: NAME, reason: reason.to_owned() };
        if !self.own.same_boot(host) {
            return Err(refuse("the victim ran on another host, or before the last boot"));
        }
        if self.own.namespaces == 0 || self.own.namespaces != host.namespaces {
            return Err(refuse("the victim is in another PID or time namespace"));
        }
        if host.pid == self.own.pid && host.start_time == self.own.start_time {
            return Err(refuse("the victim is this process"));
        }
        if !i32::try_from(host.pid).is_ok_and(|pid| pid > 0) {
            return Err(refuse("the victim's PID is unknown"));
        }
        let Some(process) = ProcessHandle::open(host.pid).map_err(failed("cannot open the victim's process"))? else {
            return Ok(None);
        };
        // The handle is opened first, so a matching start time proves that it refers to the victim and not to a later
        // user of the PID.
        match start_time(host.pid) {
            Ok(start) if start != host.start_time => return Ok(None),
            Ok(_) => {}
            Err(error) if is_gone(&error) => return Ok(None),
            Err(error) => return Err(failed("cannot inspect the victim's process")(error)),
        }
        Ok(Some(process))
    }

    /// Whether the process has provably exited. Sends no signal.
    ///
    /// # Errors
    /// This process cannot identify it ([`FenceError::Unusable`]) or cannot inspect it.
    pub fn has_exited(&self, host: &HostProcess) -> Result<bool, FenceError> {
        match self.open(host)? {
            None => Ok(true),
            Some(process) => wait(&process, Duration::ZERO),
        }
    }

    /// Tests whether the method works on this host.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn probe(&self) -> Result<(), FenceError> {
        let unusable = |reason: &str| Err(FenceError::Unusable { method: NAME, reason: reason.to_owned() });
        if self.own.boot == [0; 16] || self.own.machine == [0; 16] {
            return unusable("this host has no machine ID or no boot ID");
        }
        if self.own.namespaces == 0 {
            return unusable("/proc belongs to another PID namespace");
        }
        Ok(())
    }

    /// Kills the process of `target`, and waits for its exit.
    ///
    /// # Errors
    /// The exit is not confirmed.
    pub fn fence(&self, target: &Target) -> Result<(), FenceError> {
        let host = &target.descriptor.host;
        let Some(process) = self.open(host)? else { return Ok(()) };
        if wait(&process, Duration::ZERO)? {
            return Ok(());
        }
        match proc::link(host.pid, "exe") {
            Ok(running) if is_same_program(&running, &self.executable) => {}
            Ok(_) => {
                let reason = "the victim's PID belongs to another program".to_owned();
                return Err(FenceError::Unusable { method: NAME, reason });
            }
            // The process is exiting.
            Err(error) if is_gone(&error) => {}
            Err(source) => {
                return Err(FenceError::Io { method: NAME, doing: "cannot inspect the victim's process", source });
            }
        }
        process.kill().map_err(|source| FenceError::Io {
            method: NAME,
            doing: "cannot kill the victim's process",
            source,
        })?;
        if wait(&process, self.timeout)? {
            return Ok(());
        }
        let reason = "the victim was killed but has not exited; it is probably blocked in disk I/O".to_owned();
        Err(FenceError::NotConfirmed { method: NAME, reason })
    }
}

/// Whether two `exe` links name the same program. The kernel appends " (deleted)" once an upgrade has replaced the
/// file.
fn is_same_program(one: &Path, other: &Path) -> bool {
    let name = |path: &Path| {
        let bytes = path.as_os_str().as_bytes();
        bytes.strip_suffix(b" (deleted)").unwrap_or(bytes).to_vec()
    };
    name(one) == name(other)
}

fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
}

/// Whether the process exits within `timeout`.
fn wait(process: &ProcessHandle, timeout: Duration) -> Result<bool, FenceError> {
    let failed = |source| FenceError::Io { method: NAME, doing: "cannot wait for the victim to exit", source };
    process.wait(Some(timeout)).map_err(failed)
}
