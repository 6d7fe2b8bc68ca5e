//! A disk that is gone does not come back under its old number: whoever waits for it waits for ever.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often it is looked at.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// A block device, as the kernel lists it while it is there.
#[derive(Debug, Clone)]
pub struct Listed(PathBuf);

impl Listed {
    /// `None`: it is no block device, or they are not listed here.
    pub fn of(device: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(device).ok().filter(|metadata| metadata.file_type().is_block_device())?;
        let number = metadata.rdev();
        let entry = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        Some(Self(entry.into())).filter(|device| !device.is_gone())
    }

    /// Whether the kernel no longer lists it.
    pub fn is_gone(&self) -> bool {
        !self.0.exists()
    }

    /// Returns when it is gone.
    pub async fn gone(self) {
        while !self.is_gone() {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
}
