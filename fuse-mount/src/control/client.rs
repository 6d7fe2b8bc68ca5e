//! A command's end of the control socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde::Serialize;
use serde_json::Value;

use super::{
    Command, ExtendedCommand, ExtendedRequest, LINE_MAX_BYTES, Locks, Nodes, Outcome, Request, Response, Space,
    VERSION, Volume,
};
pub use crate::error::ControlError;
use crate::error::MountError;
use crate::system::mountinfo::FsId;
use crate::system::registry::{Registered, State, awaits_daemon};
use crate::system::{spec, target};

/// How long the thread of a call outlives its time limit.
const LINGER: Duration = Duration::from_secs(1);

/// What a name that a user typed stands for.
#[derive(Debug)]
pub enum Place {
    /// A volume that is mounted.
    Mounted(Daemon),
    /// A device or image that is not.
    Device(PathBuf),
}

impl Place {
    /// What `spec` (mount point, device, `UUID=`, `LABEL=`) stands for. A mount whose daemon is dead is none.
    ///
    /// # Errors
    /// Nothing of ours is mounted in a directory; there is no such device.
    pub fn find(spec: &Path) -> Result<Self, MountError> {
        // With a trailing slash, resolving a mount point would wait for its daemon.
        let spec = spec.components().as_path();
        let (registered, device) = match target::find_mount(spec) {
            Ok(mount) => (Registered::of(mount.fs), mount.source),
            Err(error) if spec.is_dir() => return Err(error),
            Err(_) => {
                let device = spec::resolve(spec)?;
                (Registered::serving(&device), device)
            }
        };
        let serving = registered.filter(|found| found.record.state == State::Serving);
        Ok(serving.map_or(Self::Device(device), |registered| Self::Mounted(registered.into())))
    }
}

/// A daemon that serves a mounted volume.
#[derive(Debug)]
pub struct Daemon {
    registered: Registered,
    deadline: Option<Instant>,
}

impl From<Registered> for Daemon {
    fn from(registered: Registered) -> Self {
        Self { registered, deadline: None }
    }
}

impl Daemon {
    pub(super) fn fs(&self) -> Option<FsId> {
        self.registered.fs()
    }

    pub(super) const fn pid(&self) -> u32 {
        self.registered.record.pid
    }

    /// The daemon of the volume that `spec` (mount point, device, `UUID=`, `LABEL=`) names.
    ///
    /// # Errors
    /// `NotMounted`, `Lookup`.
    pub fn of(spec: &Path) -> Result<Self, ControlError> {
        match Place::find(spec) {
            Ok(Place::Mounted(daemon)) => Ok(daemon),
            Ok(Place::Device(_)) if target::find_mount(spec).is_ok_and(|mount| awaits_daemon(mount.fs)) => {
                let message = "the mount waits for a new daemon; try again, or see 'lunfs status'".to_owned();
                Err(ControlError::Refused { errno: Errno::AGAIN.raw_os_error(), message })
            }
            Ok(Place::Device(_)) | Err(MountError::NotMounted { .. }) => {
                Err(ControlError::NotMounted { spec: spec.to_owned() })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The daemon of the mount on `point`, an absolute path without links. It does not access the mount, so it neither
    /// blocks nor keeps the mount busy.
    #[must_use]
    pub fn at(point: &Path) -> Option<Self> {
        let mounts = crate::system::mountinfo::read().ok()?;
        let registered = Registered::of(crate::system::mountinfo::at(&mounts, point)?.fs)?;
        (registered.record.state == State::Serving).then(|| registered.into())
    }

    /// All that can be seen from here.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let serving = Registered::all().into_iter().filter(|found| found.record.state == State::Serving);
        serving.map(Self::from).collect()
    }

    /// Makes all calls fail once `limit` has passed; see [`Daemon::is_overdue`].
    #[must_use]
    pub fn with_time_limit(self, limit: Duration) -> Self {
        Self { deadline: Instant::now().checked_add(limit), ..self }
    }

    /// Whether the time limit has passed.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Where the volume was mounted.
    #[must_use]
    pub fn mounted_on(&self) -> &Path {
        &self.registered.record.mounted_on
    }

    /// What is mounted there.
    #[must_use]
    pub fn device(&self) -> &Path {
        &self.registered.record.device
    }

    /// Has `command` carried out, however long that takes unless there is a time limit.
    ///
    /// # Errors
    /// `Unreachable`, `Foreign`, `Refused`.
    pub fn call(&self, command: Command) -> Result<Value, ControlError> {
        self.send(&Request { version: VERSION, command })
    }

    /// The same for a later command.
    ///
    /// # Errors
    /// As [`Daemon::call`]; see [`ControlError::is_unknown_command`].
    pub fn call_extended(&self, command: ExtendedCommand) -> Result<Value, ControlError> {
        self.send(&ExtendedRequest { version: VERSION, command })
    }

    fn send(&self, request: &impl Serialize) -> Result<Value, ControlError> {
        let device = || self.registered.record.device.clone();
        let line = self.exchange(request).map_err(|source| ControlError::Unreachable { device: device(), source })?;
        let response: Response = serde_json::from_slice(&line)
            .map_err(|error| ControlError::Foreign { device: device(), problem: error.to_string() })?;
        match response.outcome {
            Outcome::Result(value) => Ok(value),
            Outcome::Error(refusal) => Err(ControlError::Refused { errno: refusal.errno, message: refusal.message }),
        }
    }

    /// How the volume is.
    ///
    /// # Errors
    /// As [`Daemon::call`].
    pub fn volume(&self) -> Result<Volume, ControlError> {
        let device = self.registered.record.device.clone();
        let value = self.call(Command::Volume)?;
        serde_json::from_value(value).map_err(|error| ControlError::Foreign { device, problem: error.to_string() })
    }

    /// As [`Daemon::volume`]. A daemon of release 0.1.0 never reports stale figures.
    ///
    /// # Errors
    /// As [`Daemon::call`].
    pub fn space(&self) -> Result<Space, ControlError> {
        match self.reply_to(ExtendedCommand::Space) {
            Err(error) if error.is_unknown_command() => Ok(Space { volume: self.volume()?, is_stale: false }),
            result => result,
        }
    }

    /// Who has the volume mounted; `None`: it has no place where nodes meet.
    ///
    /// # Errors
    /// As [`Daemon::call`].
    pub fn nodes(&self) -> Result<Option<Nodes>, ControlError> {
        let device = self.registered.record.device.clone();
        match self.call(Command::Nodes) {
            Ok(value) => serde_json::from_value(value)
                .map(Some)
                .map_err(|error| ControlError::Foreign { device, problem: error.to_string() }),
            Err(ControlError::Refused { errno, .. }) if errno == Errno::OPNOTSUPP.raw_os_error() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// What its node waits for, and locks of files.
    ///
    /// # Errors
    /// As [`Daemon::call`].
    pub fn locks(&self) -> Result<Locks, ControlError> {
        let device = self.registered.record.device.clone();
        let value = self.call(Command::Locks)?;
        serde_json::from_value(value).map_err(|error| ControlError::Foreign { device, problem: error.to_string() })
    }

    fn exchange(&self, request: &impl Serialize) -> io::Result<Vec<u8>> {
        let (socket, mut line) = (self.registered.socket(), serde_json::to_vec(request)?);
        line.push(b'\n');
        let Some(deadline) = self.deadline else { return Self::converse(&socket, &line, None) };
        // connect(2) blocks once the backlog of a hung daemon is full.
        let (rest, (sender, receiver)) = (deadline.saturating_duration_since(Instant::now()), mpsc::channel());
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
