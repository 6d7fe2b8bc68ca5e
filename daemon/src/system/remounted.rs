//! Keeps the settings of a node that a remount has changed. A guardian starts each daemon with the arguments of the
//! first mount, so the daemons read these options from a file.

use std::io;
use std::path::{Path, PathBuf};

/// The options that remounts have given to the mount of a volume on `target`.
pub(crate) struct RemountedOptions(PathBuf);

impl RemountedOptions {
    pub(crate) fn of(volume: [u8; 16], target: &Path) -> Self {
        let hash = crc32c::crc32c(target.as_os_str().as_encoded_bytes());
        Self(format!("/run/lunfs/{:032x}-{hash:08x}.options", u128::from_be_bytes(volume)).into())
    }

    /// Empty if no remount has changed any.
    pub(crate) fn read(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap_or_default()
    }

    /// Replaces the file in one step, because a daemon may start at any time.
    pub(crate) fn write(&self, list: &str) -> io::Result<()> {
        let new = self.0.with_extension("new");
        std::fs::write(&new, list)?;
        std::fs::rename(new, &self.0)
    }

    pub(crate) fn remove(&self) {
        std::fs::remove_file(&self.0).ok();
    }
}
