//! Daemonizes: the mount command executes itself again as the daemon, and waits for the daemon's report.
//!
//! The daemon's standard output is a pipe to the command. It carries one report, an exit status and a line of text, and
//! is then closed. The daemon is a new executable image and not a mere fork, so that it inherits no state from the
//! command's threads and locks.
//!
//! The caller of mount(8) may read its output until end of file. The daemon therefore moves both pipes to descriptors
//! that no child inherits before it starts any process, and closes them when it reports.

// Inherited descriptors can be closed only by their numbers.
#![allow(unsafe_code)]

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use mounts::waiting::{WaitingMount, WaitingNote};
use node::error::MountError;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use support::proc;
use support::progress;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{DaemonError, status};

/// Longest report that is read, in bytes.
const REPORT_MAX_BYTES: u64 = 64 << 10;

/// The arguments of this process with one more flag, which goes before a `--` that ends the options.
#[must_use]
pub fn arguments_with(flag: &str) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    arguments.insert(arguments.iter().position(|word| word == "--").unwrap_or(arguments.len()), flag.into());
    arguments
}

/// Starts this program again with `arguments` as the daemon, and waits until it reports.
///
/// # Errors
/// The daemon reports an error, cannot be started, or exits without a report; or a signal interrupts the wait.
pub(crate) fn start(arguments: &[OsString]) -> Result<(), DaemonError> {
    let mut all = std::env::args_os();
    let name = all.next().unwrap_or_else(|| "lunfs".into());
    let program = std::env::current_exe().map_err(DaemonError::system("locating the lunfs executable"))?;
    let (report, sender) = io::pipe().map_err(DaemonError::system("creating a pipe"))?;
    let mut daemon = Command::new(program)
        .arg0(name)
        .args(arguments)
        .env_remove(crate::guardian::successor::BACKOFF_VARIABLE)
        .stdin(Stdio::null())
        .stdout(Stdio::from(sender))
        .spawn()
        .map_err(DaemonError::system("starting the daemon"))?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()
        .map_err(DaemonError::system("waiting for the daemon"))?;
    let text = runtime.block_on(read_report(report.into()))?;
    match parse_report(&text) {
        Some((status::OK, _)) => Ok(()),
        Some((status, message)) => Err(DaemonError::Reported { status, message }),
        None => {
            let exit_status = daemon.wait().map_err(DaemonError::system("waiting for the daemon"))?;
            Err(DaemonError::DaemonEnded(exit_status))
        }
    }
}

/// Reads until the daemon closes its end. SIGINT or SIGTERM ends the wait; the daemon then finds the pipe without a
/// reader and abandons the mount.
async fn read_report(report: std::os::fd::OwnedFd) -> Result<String, DaemonError> {
    let failed = DaemonError::system;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed("listening for signals"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed("listening for signals"))?;
    let mut report =
        pipe::Receiver::from_owned_fd(report).map_err(failed("waiting for the daemon"))?.take(REPORT_MAX_BYTES);
    let mut text = String::new();
    tokio::select! {
        read = report.read_to_string(&mut text) => read.map(|_| text).map_err(failed("waiting for the daemon")),
        _ = interrupt.recv() => Err(DaemonError::Node(MountError::Interrupted)),
        _ = terminate.recv() => Err(DaemonError::Node(MountError::Interrupted)),
    }
}

fn parse_report(text: &str) -> Option<(u8, String)> {
    let (status, message) = text.split_once(' ')?;
    Some((status.parse().ok()?, message.trim_end().to_owned()))
}

/// The daemon's end of the pipe on which it reports the outcome of the mount.
/// The default, for a daemon in the foreground, reports to no process.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    pipe: Option<File>,
    /// The only strong reference. The report drops it, and with it the note.
    waiting: Option<Arc<Mutex<Option<WaitingNote>>>>,
}

impl Reporter {
    /// Turns this process into a daemon whose standard output leads to the command that started it. Must be called
    /// before the process opens any descriptor.
    ///
    /// # Errors
    /// The standard descriptors cannot be redirected.
    pub(super) fn of_daemon(kept: &[i32]) -> io::Result<Self> {
        close_inherited(kept);
        lift_resource_limits();
        let pipe = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let null = File::options().read(true).write(true).open("/dev/null")?;
        progress::redirect(io::stderr().as_fd().try_clone_to_owned().ok().map(File::from));
        rustix::stdio::dup2_stdout(&null)?;
        rustix::stdio::dup2_stderr(&null)?;
        // Until it reports, the daemon still receives the terminal's signals. It ignores them, notices an interrupted
        // mount command through the pipe, and leaves the cluster cleanly.
        for signal in [libc::SIGINT, libc::SIGQUIT, libc::SIGTSTP, libc::SIGHUP] {
            // SAFETY: `SIG_IGN` installs no handler.
            unsafe { libc::signal(signal, libc::SIG_IGN) };
        }
        Ok(Self { pipe: Some(pipe), waiting: None })
    }

    /// Shows `lunfs status` why the first mount of `device` on `target` waits, until the report.
    pub(super) fn publish_waits(&mut self, device: PathBuf, target: PathBuf) {
        let note = Arc::downgrade(self.waiting.insert(Arc::default()));
        progress::observe(move |reason| {
            if let Some(note) = note.upgrade() {
                let mount = WaitingMount { device: device.clone(), target: target.clone(), reason: reason.to_owned() };
                *note.lock() = mount.publish();
            }
        });
    }

    /// Whether the mount command still waits for the report. Also true in the foreground and after the report.
    #[must_use]
    pub(crate) fn is_awaited(&self) -> bool {
        let Some(pipe) = &self.pipe else { return true };
        let mut ends = [PollFd::new(pipe, PollFlags::empty())];
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        let polled = rustix::event::poll(&mut ends, Some(&now));
        !(polled.is_ok() && ends.iter().any(|end| end.revents().contains(PollFlags::ERR)))
    }

    /// Whether the report is still to be made.
    #[must_use]
    pub(crate) fn is_reporting(&self) -> bool {
        self.pipe.is_some()
    }

    /// Sends the report and detaches from the terminal. Returns false if the mount command no longer reads the pipe.
    /// Only the first call has an effect.
    pub(crate) fn report(&mut self, status: u8, message: &str) -> bool {
        self.waiting = None;
        let Some(mut pipe) = self.pipe.take() else { return true };
        // Not earlier, because an automount point admits only the process group that systemd started to mount it. The
        // call fails for a process group leader, such as a daemon started by hand, which has no terminal to detach from
        // either.
        rustix::process::setsid().ok();
        let is_delivered = pipe.write_all(format!("{status} {message}\n").as_bytes()).is_ok();
        progress::redirect(None);
        is_delivered
    }
}

/// Lifts the resource limits inherited from the shell that called mount(8). They are not meant for a daemon that serves
/// all users, and exceeding one would end the mount.
fn lift_resource_limits() {
    use rustix::process::{Resource, Rlimit};
    for limit in [Resource::Fsize, Resource::As, Resource::Data, Resource::Cpu, Resource::Memlock] {
        let none = Rlimit { current: None, maximum: None };
        if rustix::process::setrlimit(limit, none).is_err() {
            // A user namespace does not allow that, so raise the soft limit to the hard limit.
            let maximum = rustix::process::getrlimit(limit).maximum;
            rustix::process::setrlimit(limit, Rlimit { current: maximum, maximum }).ok();
        }
    }
    // The daemon's files in /run must be world-readable, whatever the shell's umask.
    rustix::process::umask(rustix::fs::Mode::WGRP | rustix::fs::Mode::WOTH);
}

/// Closes the inherited descriptors above 2 that are not in `kept`. The daemon would otherwise keep the caller's pipes
/// and lock files open for as long as it runs.
pub(super) fn close_inherited(kept: &[i32]) {
    let open: Vec<i32> = proc::numbers("self", "fd").unwrap_or_default();
    // The list includes the descriptor through which /proc/self/fd was read, which is closed by now.
    let is_open = |fd: &i32| std::fs::symlink_metadata(format!("/proc/self/fd/{fd}")).is_ok();
    for fd in open.into_iter().filter(|fd| *fd > 2 && !kept.contains(fd) && is_open(fd)) {
        // SAFETY: the descriptor is open, and this runs before anything else in the process, so no object owns it.
        unsafe { rustix::io::close(fd) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_status_and_text() {
        assert_eq!(parse_report("0 \n"), Some((0, String::new())));
        assert_eq!(parse_report("32 /dev/x: no such device\n"), Some((32, "/dev/x: no such device".to_owned())));
        assert_eq!(parse_report(""), None);
    }

    #[test]
    fn reporter_is_not_awaited_after_the_reader_closes() {
        let (reader, writer) = io::pipe().unwrap();
        let pipe = File::from(std::os::fd::OwnedFd::from(writer));
        let reporter = Reporter { pipe: Some(pipe), waiting: None };
        assert!(reporter.is_awaited());
        drop(reader);
        assert!(!reporter.is_awaited());
    }
}
