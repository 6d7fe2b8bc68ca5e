//! A command's end of the control socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::Serialize;
use serde_json::Value;

use super::{
    Command, ExtendedCommand, ExtendedRequest, LINE_MAX_BYTES, Locks, Nodes, Outcome, Request, Response, VERSION,
    Volume,
};
pub use crate::error::ControlError;
use crate::error::MountError;
use crate::system::mountinfo::FsId;
use crate::system::registry::{Registered, State, awaits_daemon};
use crate::system::{spec, target};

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
        let (registered, device) = match target::find_mount(spec) {
            Ok(mount) => (Registered::of(mount.fs), mount.source),
            Err(error) if spec.is_dir() => return Err(error),
            Err(_) => {
                let device = spec::resolve(spec)?;
                (Registered::serving(&device), device)
            }
        };
        let serving = registered.filter(|found| found.record.state == State::Serving);
        Ok(serving.map_or(Self::Device(device), |registered| Self::Mounted(Daemon { registered })))
    }
}

/// A daemon that serves a mounted volume.
#[derive(Debug)]
pub struct Daemon {
    registered: Registered,
}

impl From<Registered> for Daemon {
    fn from(registered: Registered) -> Self {
        Self { registered }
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
        (registered.record.state == State::Serving).then_some(Self { registered })
    }

    /// All that can be seen from here.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let serving = Registered::all().into_iter().filter(|found| found.record.state == State::Serving);
        serving.map(|registered| Self { registered }).collect()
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

    /// Has `command` carried out, however long that takes.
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
        let mut stream = UnixStream::connect(self.registered.socket())?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line)?;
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
