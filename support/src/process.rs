//! A handle on a process of this host, which a reuse of its PID cannot confuse.
//!
//! It is a pidfd where pidfd_open(2) works. RHEL 8 lacks that call, and seccomp filters may refuse it. There the handle
//! is a descriptor of `/proc/PID`, and a thread polls for the exit.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use crate::proc::{self, Status};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal, test_kill_process};

const POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// A handle on a process. Its descriptor becomes readable when all threads of the process have exited.
#[derive(Debug)]
pub struct ProcessHandle {
    pid: Pid,
    exit: OwnedFd,
    /// `/proc/PID`, unless `exit` is a pidfd.
    directory: Option<OwnedFd>,
}

impl ProcessHandle {
    /// Opens a handle. `None` if no process has this PID.
    ///
    /// # Errors
    /// `InvalidInput` for a number that is not a valid PID; the errors of open(2) and of starting a thread.
    pub fn open(pid: u32) -> io::Result<Option<Self>> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(exit) => Ok(Some(Self { pid, exit, directory: None })),
            Err(Errno::SRCH) => Ok(None),
            Err(_) => Self::open_in_proc(pid),
        }
    }

    fn open_in_proc(pid: Pid) -> io::Result<Option<Self>> {
        let directory = match File::open(proc::path(pid, "")) {
            Ok(directory) => OwnedFd::from(directory),
            // /proc may hide a process that exists.
            Err(_) if test_kill_process(pid) == Err(Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error),
        };
        let (exit, mut exited) = io::pipe()?;
        if has_exited(&directory) {
            exited.write_all(&[0])?;
        } else {
            let watched = directory.try_clone()?;
            std::thread::Builder::new().name("lunfs-exit".to_owned()).spawn(move || {
                while !has_exited(&watched) {
                    // Sleep, but stop if the handle is dropped: the only possible event is the closing of the pipe's
                    // read end.
                    if poll(&mut [PollFd::new(&exited, PollFlags::empty())], Some(&POLL)) == Ok(1) {
                        return;
                    }
                }
                exited.write_all(&[0]).ok();
            })?;
        }
        Ok(Some(Self { pid, exit: exit.into(), directory: Some(directory) }))
    }

    /// Sends SIGKILL, unless the process has exited.
    ///
    /// # Errors
    /// Those of kill(2).
    pub fn kill(&self) -> io::Result<()> {
        let sent =
            match (pidfd_send_signal(self.directory.as_ref().unwrap_or(&self.exit), Signal::KILL), &self.directory) {
                (Err(_), Some(directory)) if has_exited(directory) => Ok(()),
                // To hit another process, the PIDs would have to wrap around between these two calls.
                (Err(_), Some(_)) => kill_process(self.pid, Signal::KILL),
                (sent, _) => sent,
            };
        sent.or_else(|errno| if errno == Errno::SRCH { Ok(()) } else { Err(errno.into()) })
    }

    /// Whether the process exits within `timeout`. `None` waits without limit.
    ///
    /// # Errors
    /// Those of poll(2).
    pub fn wait(&self, timeout: Option<Duration>) -> io::Result<bool> {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        loop {
            match poll(&mut [PollFd::new(self, PollFlags::IN)], timeout.as_ref()) {
                Err(Errno::INTR) => {}
                polled => return Ok(polled? > 0),
            }
        }
    }
}

fn has_exited(directory: &OwnedFd) -> bool {
    let mut status = Vec::new();
    let opened = rustix::fs::openat(directory, "status", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    if let Err(error) = opened.map_err(io::Error::from).and_then(|file| File::from(file).read_to_end(&mut status)) {
        return matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH));
    }
    Status::new(String::from_utf8_lossy(&status)).has_exited()
}

impl AsFd for ProcessHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.exit.as_fd()
    }
}

impl From<ProcessHandle> for OwnedFd {
    fn from(process: ProcessHandle) -> Self {
        process.exit
    }
}
