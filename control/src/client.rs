//! The client side of the control socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

pub(crate) use node::error::ControlError;
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    Command, ExtendedCommand, ExtendedRequest, LINE_MAX_BYTES, Locks, Nodes, Outcome, Request, Response, Space,
    VERSION, Volume,
};

/// How long the thread of a call outlives its time limit.
const LINGER: Duration = Duration::from_secs(1);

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

    /// Another client of the same daemon, with a time limit of its own.
    pub(crate) fn limited(&self, limit: Duration) -> Self {
        Self::new(self.socket.clone(), self.device.clone()).with_time_limit(limit)
    }

    /// Whether the time limit has passed.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Sends `command` and waits for its result, without limit unless the client has a time limit.
    ///
    /// # Errors
    /// `Unreachable`, `Foreign`, `Refused`.
    pub fn call(&self, command: Command) -> Result<Value, ControlError> {
        self.send(&Request { version: VERSION, command })
    }

    /// As [`Client::call`], for a command that older daemons may lack.
    ///
    /// # Errors
    /// As [`Client::call`]; see [`ControlError::is_unknown_command`].
    pub fn call_extended(&self, command: ExtendedCommand) -> Result<Value, ControlError> {
        self.send(&ExtendedRequest { version: VERSION, command })
    }

    pub(crate) fn reply_to<T: DeserializeOwned>(&self, command: ExtendedCommand) -> Result<T, ControlError> {
        self.parsed(serde_json::from_value(self.call_extended(command)?))
    }

    fn parsed<T>(&self, reply: serde_json::Result<T>) -> Result<T, ControlError> {
        reply.map_err(|error| ControlError::Foreign { device: self.device.clone(), problem: error.to_string() })
    }

    fn send(&self, request: &impl Serialize) -> Result<Value, ControlError> {
        let unreachable = |source| ControlError::Unreachable { device: self.device.clone(), source };
        let response: Response = self.parsed(serde_json::from_slice(&self.exchange(request).map_err(unreachable)?))?;
        match response.outcome {
            Outcome::Result(value) => Ok(value),
            Outcome::Error(refusal) => Err(ControlError::Refused { errno: refusal.errno, message: refusal.message }),
        }
    }

    /// The state and space usage of the volume.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn volume(&self) -> Result<Volume, ControlError> {
        self.parsed(serde_json::from_value(self.call(Command::Volume)?))
    }

    /// As [`Client::volume`]. A daemon of release 0.1.0 never reports stale figures.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn space(&self) -> Result<Space, ControlError> {
        match self.reply_to(ExtendedCommand::Space) {
            Err(error) if error.is_unknown_command() => Ok(Space { volume: self.volume()?, is_stale: false }),
            result => result,
        }
    }

    /// The nodes that have the volume mounted; `None` if the volume has no cluster area.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn nodes(&self) -> Result<Option<Nodes>, ControlError> {
        match self.call(Command::Nodes) {
            Ok(value) => self.parsed(serde_json::from_value(value)).map(Some),
            Err(ControlError::Refused { errno, .. }) if errno == Errno::OPNOTSUPP.raw_os_error() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The blocked requests, glock waits and file locks of the daemon's node.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn locks(&self) -> Result<Locks, ControlError> {
        self.parsed(serde_json::from_value(self.call(Command::Locks)?))
    }

    fn exchange(&self, request: &impl Serialize) -> io::Result<Vec<u8>> {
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
