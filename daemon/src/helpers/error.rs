//! The errors of umount and remount.

use std::io;
use std::path::PathBuf;

use mounts::client::ControlError;

use crate::error::{DaemonError, status};

/// Why an unmount or a remount failed.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    /// A failure that a mount can have as well.
    #[error(transparent)]
    Common(DaemonError),
    /// The volume is frozen.
    #[error("{}: the volume is frozen; thaw it first ({})", path.display(), by.as_ref().map_or_else(
        || format!("lunfs thaw {}", path.display()),
        |node| format!("run lunfs thaw on node {node}, which froze it")))]
    Frozen {
        /// The mount point.
        path: PathBuf,
        /// The node that has frozen the volume, if that is a peer.
        by: Option<String>,
    },
    /// Another filesystem is mounted over the volume.
    #[error("{}: another filesystem is mounted over it; unmount that first", path.display())]
    Covered {
        /// The mount point.
        path: PathBuf,
    },
    /// The mount is in use.
    #[error("{}: target is busy (lsof or fuser -m lists the processes that use it)", path.display())]
    Busy {
        /// The mount point.
        path: PathBuf,
    },
    /// The kernel refused a remount.
    #[error("{}: the kernel refused the remount{}", target.display(),
        if source.raw_os_error() == Some(16) { " because files are open for writing (see lsof)" } else { "" })]
    Remount {
        /// The mount point.
        target: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The daemon refused a remount.
    #[error("{}: remount failed", target.display())]
    RemountRefused {
        /// The mount point.
        target: PathBuf,
        /// The daemon's error.
        #[source]
        source: Box<ControlError>,
    },
    /// A setting of the node needs a new daemon or monitor, which could not be started.
    #[error("{}: remount failed: {cause}", target.display())]
    NotApplied {
        /// The mount point.
        target: PathBuf,
        /// The reason.
        cause: String,
    },
    /// A remount tried to change an option that is fixed at mount time.
    #[error("{}: option '{asked}' cannot be changed by a remount{}; omit it, or unmount and mount again",
        target.display(), there.as_ref().map_or_else(String::new, |there| format!(" (currently {there})")))]
    Settled {
        /// The mount point.
        target: PathBuf,
        /// The requested option.
        asked: String,
        /// The option's current setting, if it has one.
        there: Option<String>,
    },
    /// A volume that was first mounted read-only cannot be remounted read-write.
    #[error("{}: cannot remount read-write: it was first mounted read-only; run umount, then mount it with rw",
        target.display())]
    ReadOnlyFromTheStart {
        /// The mount point.
        target: PathBuf,
    },
}

impl<E: Into<DaemonError>> From<E> for HelperError {
    fn from(error: E) -> Self {
        Self::Common(error.into())
    }
}

impl HelperError {
    /// The exit status of mount(8) and umount(8).
    #[must_use]
    pub const fn status(&self) -> u8 {
        match self {
            Self::Common(error) => error.status(),
            Self::Settled { .. } => status::USAGE,
            _ => status::FAILED,
        }
    }
}
