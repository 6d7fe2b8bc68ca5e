//! The errors of the daemon and of the command that starts it, and their exit statuses.

use std::io;
use std::path::PathBuf;

use block::OpenError;
use block::claim::ClaimError;
use mounts::error::LookupError;
use node::error::MountError;

/// Exit statuses of mount(8) and its helpers.
pub mod status {
    /// Success.
    pub(crate) const OK: u8 = 0;
    /// Incorrect invocation, or no permission.
    pub const USAGE: u8 = 1;
    /// A system error, such as a missing resource.
    pub(crate) const SYSTEM: u8 = 2;
    /// The user interrupted it.
    pub(crate) const INTERRUPTED: u8 = 8;
    /// The mount or the unmount failed.
    pub const FAILED: u8 = 32;
}

/// Why mount options are refused.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    /// No such option.
    #[error("unknown option '{0}' (see lunfs help mount)")]
    UnknownOption(String),
    /// An option has an invalid value.
    #[error("option '{option}': {expected}")]
    BadValue {
        /// The option as it was given.
        option: String,
        /// A description of the valid values.
        expected: String,
    },
    /// An option that this version cannot honour.
    #[error("option '{option}' is not supported in this version: {reason}; remove it")]
    NotYet {
        /// The option as it was given.
        option: String,
        /// Why it is not supported.
        reason: &'static str,
    },
    /// `errors=panic` is refused: no error on one volume justifies stopping the machine and its other programs.
    #[error(
        "option 'errors=panic' is not supported; use errors=withdraw (the default): after an error the node \
         withdraws from the volume and every access fails with EIO"
    )]
    Panic,
    /// An option is supported only in single-node mode.
    #[error(
        "option '{option}' is not supported on a shared mount; unmount the volume on all other nodes and add \
         '-o single'"
    )]
    NeedsSingle {
        /// The option.
        option: &'static str,
    },
}

/// Why a mount failed, or ended with a failure.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The options are refused.
    #[error(transparent)]
    Options(#[from] OptionError),
    /// The volume or the mount point cannot be found.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The device is in use.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The device cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The node has failed.
    #[error(transparent)]
    Node(#[from] MountError),
    /// Mounting needs root.
    #[error("permission denied: this command requires root (try sudo)")]
    NotRoot,
    /// `/dev/fuse` cannot be opened.
    #[error("cannot open /dev/fuse; load the module (modprobe fuse), or give this container access to the device")]
    NoFuse(#[source] io::Error),
    /// A dynamically allocated image cannot be shared: nodes would allocate the same file offset to different blocks.
    #[error(
        "{}: a dynamically allocated VHDX image cannot be shared; mount it with '-o single', or convert it to a \
         fully allocated image: qemu-img convert -O vhdx -o subformat=fixed,block_state_zero=off OLD NEW",
        device.display()
    )]
    Grows {
        /// The image.
        device: PathBuf,
    },
    /// The device holds another volume than before, so an automatic remount would replace one volume with another.
    #[error("{} no longer holds the volume that was mounted on {}; unmount it and mount the volume by its new device name",
        device.display(), target.display())]
    AnotherVolume {
        /// The device.
        device: PathBuf,
        /// The mount point.
        target: PathBuf,
    },
    /// The image exceeds a file size limit that this process cannot raise. A write beyond it would kill the process.
    #[error("the file size limit of this process ({limit_bytes} bytes) is below the size of {}; raise it (ulimit -f \
         unlimited)", image.display())]
    FileSizeLimit {
        /// The image file.
        image: PathBuf,
        /// The limit, in bytes.
        limit_bytes: u64,
    },
    /// A running daemon has the device open, and its mount is not visible to this process.
    #[error("{} is in use by a mount that cannot be seen from here (process {pid}): it was lazily unmounted \
         while busy, or is in another mount namespace; stop the processes that still use it", device.display())]
    MountedUnseen {
        /// The device.
        device: PathBuf,
        /// The daemon's process ID.
        pid: u32,
    },
    /// A running daemon has the device mounted.
    #[error("{} is already mounted on {} (process {pid}); unmount it there first",
        device.display(), mounted_on.display())]
    MountedAlready {
        /// The device.
        device: PathBuf,
        /// The mount point.
        mounted_on: PathBuf,
        /// The daemon's process ID.
        pid: u32,
    },
    /// The kernel refused the mount.
    #[error("the kernel refused the mount on {}", target.display())]
    Refused {
        /// The mount point.
        target: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The daemon exited before it reported a result.
    #[error("the daemon exited before the volume was mounted ({0}); see its log (journalctl -t lunfs, or dmesg)")]
    DaemonEnded(std::process::ExitStatus),
    /// An error that the daemon reported to the process that started it.
    #[error("{message}")]
    Reported {
        /// Its exit status.
        status: u8,
        /// Its message.
        message: String,
    },
    /// This node was evicted from the cluster.
    #[error("{}: this node was evicted from the cluster; a new daemon rejoins it", device.display())]
    Evicted {
        /// The device.
        device: PathBuf,
    },
    /// This node had a read-only mount without being a member, and other nodes have mounted the volume since.
    #[error("{}: the mount was shut down: other nodes mounted the volume, and this node cannot join them because its \
         device is read-only; unmount it, and mount it again after they have unmounted", device.display())]
    Outdated {
        /// The device.
        device: PathBuf,
    },
    /// The kernel refused to unmount.
    #[error("{}: unmount failed", path.display())]
    Unmount {
        /// The mount point.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
}

impl DaemonError {
    /// The exit status of mount(8).
    #[must_use]
    pub const fn status(&self) -> u8 {
        match self {
            Self::Options(_) | Self::NotRoot | Self::Grows { .. } => status::USAGE,
            Self::Lookup(LookupError::MountTable(_))
            | Self::Node(MountError::System { .. })
            | Self::FileSizeLimit { .. }
            | Self::NoFuse(_)
            | Self::DaemonEnded(_) => status::SYSTEM,
            Self::Node(MountError::Interrupted) => status::INTERRUPTED,
            Self::Reported { status, .. } => *status,
            _ => status::FAILED,
        }
    }

    /// Returns a function for `map_err` that wraps the error of the named operation.
    pub(crate) fn system(operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| MountError::system(operation)(source).into()
    }
}
