//! Finds the daemon of a volume.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::time::Duration;

use control::Client;
pub use control::ControlError;
use rustix::io::Errno;

use crate::error::LookupError;
use crate::registry::{Registered, awaits_daemon};
use crate::{spec, target};

/// The mounted volume or the device that a command-line argument refers to.
#[derive(Debug)]
pub enum ResolvedSpec {
    /// A volume that is mounted.
    Mounted(Daemon),
    /// A device or image that is not mounted on this host.
    Device(PathBuf),
}

impl ResolvedSpec {
    /// Resolves `spec` (mount point, device, `UUID=`, `LABEL=`). A mount whose daemon is dead yields its device.
    ///
    /// # Errors
    /// `spec` is a directory without a lunfs mount, or there is no such device.
    pub fn find(spec: &Path) -> Result<Self, LookupError> {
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
        let serving = registered.filter(Registered::is_serving);
        Ok(serving.map_or(Self::Device(device), |registered| Self::Mounted(registered.into())))
    }
}

/// A daemon that serves a mounted volume.
#[derive(Debug)]
pub struct Daemon {
    pub(crate) registered: Registered,
    client: Client,
}

impl Deref for Daemon {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl From<Registered> for Daemon {
    fn from(registered: Registered) -> Self {
        Self { client: Client::new(registered.socket(), registered.record.device.clone()), registered }
    }
}

impl Daemon {
    /// The daemon of the volume that `spec` (mount point, device, `UUID=`, `LABEL=`) names.
    ///
    /// # Errors
    /// `NotMounted`, `Lookup`.
    pub fn of(spec: &Path) -> Result<Self, ControlError> {
        match ResolvedSpec::find(spec) {
            Ok(ResolvedSpec::Mounted(daemon)) => Ok(daemon),
            Ok(ResolvedSpec::Device(_)) if target::find_mount(spec).is_ok_and(|mount| awaits_daemon(mount.fs)) => {
                let message = "the mount waits for a new daemon; try again, or see 'lunfs status'".to_owned();
                Err(ControlError::Refused { errno: Errno::AGAIN.raw_os_error(), message })
            }
            Ok(ResolvedSpec::Device(_)) | Err(LookupError::NotMounted { .. }) => {
                Err(ControlError::NotMounted { spec: spec.to_owned() })
            }
            Err(error) => Err(ControlError::Lookup(error.into())),
        }
    }

    /// The daemon of the mount on `point`, an absolute path without links. It does not access the mount, so it neither
    /// blocks nor keeps the mount busy.
    #[must_use]
    pub fn at(point: &Path) -> Option<Self> {
        let mounts = crate::mountinfo::read().ok()?;
        Registered::of(crate::mountinfo::at(&mounts, point)?.fs).filter(Registered::is_serving).map(Self::from)
    }

    /// All serving daemons whose records this process can see.
    #[must_use]
    pub fn all() -> Vec<Self> {
        Registered::all().into_iter().filter(Registered::is_serving).map(Self::from).collect()
    }

    /// Makes all calls fail once `limit` has passed; see [`Client::is_overdue`].
    #[must_use]
    pub fn with_time_limit(self, limit: Duration) -> Self {
        Self { client: self.client.with_time_limit(limit), ..self }
    }

    /// The path on which the volume was mounted.
    #[must_use]
    pub fn mounted_on(&self) -> &Path {
        &self.registered.record.mounted_on
    }

    /// The UUID of the volume.
    #[must_use]
    pub const fn volume_uuid(&self) -> Option<[u8; 16]> {
        self.registered.record.volume
    }

    /// The device or image of the volume.
    #[must_use]
    pub fn device(&self) -> &Path {
        &self.registered.record.device
    }
}
