//! Why a check or repair stopped.

use std::io;

use block::device::DeviceError;

/// Why a check or repair stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The device has neither a superblock nor other metadata.
    #[error("not a lunfs or GFS2 volume")]
    NoVolume,
    /// The volume is corrupt and no repair is known to be right. The text gives the cause and the remedy.
    #[error("cannot repair the volume: {0}")]
    Undecided(String),
    /// The observer cancelled the run.
    #[error("cancelled")]
    Cancelled,
    /// The device failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A file other than the volume failed.
    #[error("cannot {doing}")]
    File {
        /// The failed operation.
        doing: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// An undo file cannot be applied. The text gives the cause.
    #[error("cannot restore the undo file: {0}")]
    Undo(&'static str),
}

impl Error {
    pub(crate) fn file(doing: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::File { doing, source }
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;
