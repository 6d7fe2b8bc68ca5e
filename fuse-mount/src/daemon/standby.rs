//! The guardian between two daemons: it holds the connection, and starts daemons until one has taken it over.
//!
//! ```text
//! guardian ── descriptor numbers ──▶ daemon      joins the cluster and mounts the volume
//!          ◀──────── READY ─────────
//!          ───────── GO ───────────▶             the guardian has stopped reading
//!          ◀──────── close ─────────             after the daemon has made itself the ledger's owner, or has failed
//! ```
//!
//! This exchange belongs to the ledger's version, because the daemon may be of a later release.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::fence::process::Process;
use cluster::times::DeadAfter;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::FdFlags;
use rustix::process::{Pid, Signal};

use super::again::Attempt;
use super::guardian::Ending;
use super::restart::Note;
use crate::kernel::{Field, Ledger, Notifier, READER_NAME, Standby, state_of};

pub(super) const READY: u8 = b'r';
pub(super) const GO: u8 = b'g';
/// Instead of [`READY`]: a signal has told the daemon to end.
pub(super) const STOPPED: u8 = b's';

const POLL: Duration = Duration::from_millis(20);
/// A killed thread leaves read(2) or write(2) at once, unless it does not get to run.
const READERS_EXIT_MAX: Duration = Duration::from_secs(1);
const REMIND_EVERY: Duration = Duration::from_secs(30);
/// How long programs wait for a daemon, unless twice `dead_after` is longer.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A connection without a daemon.
pub(super) struct Vacancy<'a> {
    kernel: Notifier,
    ledger: Arc<Ledger>,
    standby: Standby,
    mount_point: &'a Path,
    began: Instant,
    reminded: Instant,
    /// How long programs wait; `None` once their requests fail.
    limit: Option<Duration>,
}

/// How an attempt has ended.
enum Outcome {
    /// The daemon is about to serve, and waits for [`GO`].
    Ready,
    Failed,
    /// The volume was unmounted, or the daemon told to end.
    Cancelled,
}

/// The threads of a process, as directories of /proc.
fn threads(pid: u32) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn text(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Whether the main thread of a process has ended.
pub(super) fn is_dead(pid: u32) -> bool {
    state_of(&text(format!("/proc/{pid}/stat").into())) == Some('Z')
}

impl<'a> Vacancy<'a> {
    /// Holds the connection of the daemon `pid`, which has stopped reading or was killed.
    ///
    /// # Errors
    /// As [`Standby::start`], or the ledger is incomplete.
    pub(super) fn begin(
        (kernel, ledger): (&Notifier, &Arc<Ledger>),
        pid: u32,
        (ending, dead_after): (Ending, DeadAfter),
        mount_point: &'a Path,
    ) -> io::Result<Self> {
        let (is_restart, is_killed) = (ending == Ending::Restarts, ending.is_abrupt());
        if !ledger.is_complete() {
            return Err(io::Error::other("the daemon was short of memory"));
        }
        let began = Instant::now();
        let may_use_connection = |thread: PathBuf| {
            text(thread.join("comm")).starts_with(READER_NAME)
                || is_killed && state_of(&text(thread.join("stat"))) == Some('R')
        };
        while began.elapsed() < READERS_EXIT_MAX && threads(pid).any(may_use_connection) {
            std::thread::sleep(POLL / 20);
        }
        let standby = Standby::start(kernel.descriptor()?, Arc::clone(ledger), is_restart, !is_restart)?;
        if !is_restart {
            standby.fail_fatal_requests(ending != Ending::Died || super::crash::has_crashed(ledger, pid));
        }
        let (kernel, ledger) = (kernel.clone(), Arc::clone(ledger));
        let limit = Some(WAIT_MAX.max(2 * Duration::from_millis(dead_after.as_ms().into())));
        Ok(Self { kernel, ledger, standby, mount_point, began, reminded: began, limit })
    }

    /// See [`Standby::invalidate_pages`].
    pub(super) fn invalidate_pages(&self) -> bool {
        self.standby.invalidate_pages()
    }

    pub(super) fn has_lost_changes(&self) -> bool {
        self.standby.has_lost_changes()
    }

    /// Waits for the exit of the old daemon, which the next one needs in order to fence it.
    pub(super) fn wait_for_exit(&mut self, daemon: &Process) {
        while !is_readable(daemon, POLL) && !self.standby.is_over() {
            self.remind();
        }
    }

    /// Enforces the limit, and logs why programs wait or fail.
    fn remind(&mut self) {
        if let Some(limit) = self.limit.take_if(|limit| self.began.elapsed() >= *limit) {
            tracing::error!(
                mount_point = %self.mount_point.display(),
                waited_s = limit.as_secs(),
                "no new daemon can serve the mount, so programs get EIO until one does. Earlier messages give the cause; check the disk and the network"
            );
        }
        if self.limit.is_none() {
            self.standby.fail_all();
        } else if self.reminded.elapsed() >= REMIND_EVERY {
            self.reminded = Instant::now();
            tracing::warn!(
                mount_point = %self.mount_point.display(),
                waited_s = self.began.elapsed().as_secs(),
                requests = self.standby.waiting(),
                "the mount has no daemon yet, and programs that use it wait. To make them fail instead, run: umount -f"
            );
        }
    }

    /// Starts daemons until one serves the connection or the volume is unmounted.
    ///
    /// # Errors
    /// The connection cannot be held any longer.
    pub(super) fn fill(mut self, mut attempt: Attempt) -> io::Result<()> {
        let note = Note::of(&self.ledger);
        let mut program = note.as_ref().map(|note| note.program.clone());
        loop {
            let due = Instant::now() + attempt.delay();
            while Instant::now() < due && !self.standby.is_over() {
                std::thread::sleep(POLL);
                self.remind();
            }
            if self.standby.is_over() {
                return Ok(());
            }
            // If the installed program fails, this one still works.
            match self.start(&attempt, program.take().as_deref()) {
                Ok((mut daemon, mut socket)) => {
                    match self.wait_until_ready(&mut socket) {
                        Outcome::Ready => {
                            drop(self.standby);
                            socket.write_all(&[GO]).and_then(|()| socket.read(&mut [0])).ok();
                            if self.ledger.get(Field::Owner) == u64::from(daemon.id()) {
                                return Ok(());
                            }
                            self.standby = Standby::start(
                                self.kernel.descriptor()?,
                                Arc::clone(&self.ledger),
                                note.is_some(),
                                false,
                            )?;
                        }
                        Outcome::Cancelled => {
                            rustix::process::kill_process(Pid::from_child(&daemon), Signal::TERM).ok();
                            return Ok(());
                        }
                        Outcome::Failed => {}
                    }
                    // Its exit can wait for the disk.
                    while matches!(daemon.try_wait(), Ok(None)) && !self.standby.is_over() {
                        std::thread::sleep(POLL);
                        self.remind();
                    }
                }
                Err(error) => tracing::error!(%error, "cannot start a new daemon, will retry"),
            }
            attempt.failed();
        }
    }

    fn start(&self, attempt: &Attempt, program: Option<&Path>) -> io::Result<(Child, UnixStream)> {
        let (mut socket, theirs) = UnixStream::pair()?;
        let (fuse, [ledger, spill]) = (self.kernel.descriptor()?, self.ledger.for_child()?);
        rustix::io::fcntl_setfd(&fuse, FdFlags::empty())?;
        writeln!(socket, "{} {} {}", fuse.as_raw_fd(), ledger.as_raw_fd(), spill.as_raw_fd())?;
        let daemon = attempt.command(program).stdin(Stdio::from(OwnedFd::from(theirs))).spawn()?;
        Ok((daemon, socket))
    }

    fn wait_until_ready(&mut self, socket: &mut UnixStream) -> Outcome {
        while !is_readable(socket, POLL) {
            if self.standby.is_over() {
                tracing::info!(mount_point = %self.mount_point.display(), "the volume has been unmounted; not starting a new daemon");
                return Outcome::Cancelled;
            }
            self.remind();
        }
        let mut message = [0];
        match socket.read_exact(&mut message).map(|()| message) {
            Ok([READY]) => Outcome::Ready,
            Ok([STOPPED]) => Outcome::Cancelled,
            _ => Outcome::Failed,
        }
    }
}

fn is_readable(fd: &impl std::os::fd::AsFd, within: Duration) -> bool {
    rustix::event::poll(&mut [PollFd::new(fd, PollFlags::IN)], Timespec::try_from(within).ok().as_ref()) == Ok(1)
}
