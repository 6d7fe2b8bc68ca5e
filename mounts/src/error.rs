//! The errors of finding a mount, a mount point or a volume.

use std::io;
use std::path::PathBuf;

/// Why an argument names no usable mount, mount point or volume.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// No volume matches a `UUID=` or `LABEL=` specification.
    #[error("{spec}: no such volume (lsblk -f lists labels and UUIDs)")]
    NoSuchVolume {
        /// The specification.
        spec: String,
    },
    /// The mount point cannot be used.
    #[error("mount point {}: {problem}", path.display())]
    Target {
        /// The mount point.
        path: PathBuf,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The mount point cannot be accessed.
    #[error("cannot access mount point {}", path.display())]
    TargetLookup {
        /// The mount point.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// There is nothing to unmount.
    #[error("{}: not a mounted lunfs volume", path.display())]
    NotMounted {
        /// The path as it was given.
        path: PathBuf,
    },
    /// The mount table is unreadable.
    #[error("reading /proc/self/mountinfo failed")]
    MountTable(#[source] io::Error),
}
