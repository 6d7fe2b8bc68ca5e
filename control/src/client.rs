//! The client side of the control socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::activity::Activity;
use super::faults::Faults;
use super::fence::FenceReport;
use super::file_locks::FileLocks;
use super::quotas::QuotaUsage;
use super::roster::Roster;
use super::symptoms::Symptoms;
use super::{Command, LINE_MAX_BYTES, Nodes, Outcome, Request, Response, VERSION, Volume, scrub};

/// How long the thread of a call outlives its time limit.
const LINGER: Duration = Duration::from_secs(1);

/// How every release begins its refusal of a request that it cannot parse. Clients detect older daemons by it.
pub const NOT_UNDERSTOOD: &str = "not understood";

/// Why a control request to a daemon failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No lunfs volume is mounted there.
    #[error("{}: no lunfs volume is mounted there; give the mount point or the device of a mounted volume", spec.display())]
    NotMounted {
        /// The mount point or device as it was given.
        spec: PathBuf,
    },
    /// The lookup of the mount failed.
    #[error(transparent)]
    Lookup(Box<dyn std::error::Error + Send + Sync>),
    /// The control socket is unreachable.
    #[error("cannot reach the daemon of {} through its control socket", device.display())]
    Unreachable {
        /// The daemon's device.
        device: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The daemon's reply cannot be parsed.
    #[error("cannot parse the reply of the daemon of {}: {problem}; use the lunfs release that mounted the volume", device.display())]
    Foreign {
        /// The daemon's device.
        device: PathBuf,
        /// What is wrong with the reply.
        problem: String,
    },
    /// The daemon lacks the command.
    #[error("the daemon of {} is older than lunfs 0.5.0; unmount the volume and mount it again, or install 0.5.0 and \
         run 'lunfs restart' before you upgrade further", device.display())]
    OldDaemon {
        /// The daemon's device.
        device: PathBuf,
    },
    /// The daemon refused the request.
    #[error("{message}")]
    Refused {
        /// The error number.
        errno: i32,
        /// The daemon's message.
        message: String,
    },
}

/// Sends commands to one daemon, each on a connection of its own.
#[derive(Debug)]
pub struct Client {
    socket: PathBuf,
    device: PathBuf,
    deadline: Option<Instant>,
}

impl Client {
    /// A client of the daemon that listens at `socket`. Errors name the daemon by its `device`.
    #[must_use]
    pub const fn new(socket: PathBuf, device: PathBuf) -> Self {
        Self { socket, device, deadline: None }
    }

    /// Makes all calls fail once `limit` has passed; see [`Client::is_overdue`].
    #[must_use]
    pub fn with_time_limit(self, limit: Duration) -> Self {
        Self { deadline: Instant::now().checked_add(limit), ..self }
    }

    /// Whether the time limit has passed.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Sends `command` and waits for its result, without limit unless the client has a time limit.
    ///
    /// # Errors
    /// `Unreachable`, `Foreign`, `OldDaemon`, `Refused`.
    pub fn call(&self, command: Command) -> Result<Value, ControlError> {
        let unreachable = |source| ControlError::Unreachable { device: self.device.clone(), source };
        let line = self.exchange(&Request { version: VERSION, command }).map_err(unreachable)?;
        match self.parsed::<Response>(serde_json::from_slice(&line))?.outcome {
            Outcome::Result(value) => Ok(value),
            Outcome::Error(refusal) if refusal.message.starts_with(&format!("{NOT_UNDERSTOOD}: unknown variant")) => {
                Err(ControlError::OldDaemon { device: self.device.clone() })
            }
            Outcome::Error(refusal) => Err(ControlError::Refused { errno: refusal.errno, message: refusal.message }),
        }
    }

    /// As [`Client::call`], and parses the result.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn reply_to<T: DeserializeOwned>(&self, command: Command) -> Result<T, ControlError> {
        self.parsed(serde_json::from_value(self.call(command)?))
    }

    fn parsed<T>(&self, reply: serde_json::Result<T>) -> Result<T, ControlError> {
        reply.map_err(|error| ControlError::Foreign { device: self.device.clone(), problem: error.to_string() })
    }

    /// The state and space usage of the volume.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn volume(&self) -> Result<Volume, ControlError> {
        self.reply_to(Command::Volume)
    }

    /// The nodes that have the volume mounted; `None` if the volume has no cluster area.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn nodes(&self) -> Result<Option<Nodes>, ControlError> {
        match self.reply_to(Command::Nodes) {
            Err(ControlError::Refused { errno, .. }) if errno == Errno::OPNOTSUPP.raw_os_error() => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// The counters of the daemon. It replies without waiting for a lock or the disk.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn activity(&self) -> Result<Activity, ControlError> {
        self.reply_to(Command::Activity)
    }

    /// The faults of all nodes. The daemon waits for the disk for at most a few seconds.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn faults(&self) -> Result<Faults, ControlError> {
        self.reply_to(Command::Faults)
    }

    /// The symptoms on this node.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn symptoms(&self) -> Result<Symptoms, ControlError> {
        self.reply_to(Command::Symptoms)
    }

    /// The fencing state of the node.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn fencing(&self) -> Result<FenceReport, ControlError> {
        self.reply_to(Command::Fencing)
    }

    /// The file locks of all nodes, or only those of `inode`. The daemon waits for its peers for at most a second.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn file_locks(&self, inode: Option<u64>) -> Result<FileLocks, ControlError> {
        self.reply_to(Command::FileLocks { inode })
    }

    /// The settings that are in force.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn settings(&self) -> Result<crate::settings::Settings, ControlError> {
        self.reply_to(Command::Settings)
    }

    /// The fullest quotas.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn quotas(&self) -> Result<Vec<QuotaUsage>, ControlError> {
        self.reply_to(Command::Quotas)
    }

    /// The versions of the nodes, and the offline nodes.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn roster(&self) -> Result<Roster, ControlError> {
        self.reply_to(Command::Roster)
    }

    /// Waits at most `limit` for the reply.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn scrub(&self, request: scrub::Request, limit: Duration) -> Result<Option<scrub::Report>, ControlError> {
        Self::new(self.socket.clone(), self.device.clone()).with_time_limit(limit).reply_to(Command::Scrub { request })
    }

    fn exchange(&self, request: &Request) -> io::Result<Vec<u8>> {
        let socket = self.socket.clone();
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        let Some(deadline) = self.deadline else { return Self::converse(&socket, &line, None) };
        // connect(2) blocks once the backlog of a hung daemon is full.
        let rest = deadline.saturating_duration_since(Instant::now());
        let (sender, receiver) = mpsc::channel();
        std::thread::Builder::new().spawn(move || sender.send(Self::converse(&socket, &line, Some(rest + LINGER))))?;
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "the daemon did not reply in time");
        receiver.recv_timeout(rest).map_err(late)?
    }

    fn converse(socket: &Path, line: &[u8], limit: Option<Duration>) -> io::Result<Vec<u8>> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(limit)?;
        stream.write_all(line)?;
        let mut answer = Vec::new();
        BufReader::new(stream).take(LINE_MAX_BYTES).read_until(b'\n', &mut answer)?;
        if answer.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "connection closed: the daemon is exiting or has too many clients; try again",
            ));
        }
        Ok(answer)
    }
}
