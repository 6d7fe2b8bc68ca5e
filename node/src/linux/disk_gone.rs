//! Detects the removal of a block device. A removed disk does not return under its old number, so waiting for it is
//! futile.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::layers::DeviceStack;

/// The interval at which sysfs is checked.
const POLL: Duration = Duration::from_secs(1);

/// The sysfs entry of a block device, which exists until the device is removed.
#[derive(Debug, Clone)]
pub struct SysfsEntry(PathBuf);

impl SysfsEntry {
    /// `None` if `device` is not a block device, or sysfs does not list it.
    pub fn of(device: &Path) -> Option<Self> {
        let metadata = std::fs::metadata(device).ok().filter(|metadata| metadata.file_type().is_block_device())?;
        let number = metadata.rdev();
        let entry = format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        Some(Self(entry.into())).filter(|device| !device.is_gone())
    }

    /// Whether the device has been removed, or a disk that it cannot do without.
    pub fn is_gone(&self) -> bool {
        !self.0.exists() || DeviceStack::in_sysfs(&self.0).has_lost_disk()
    }

    /// Waits until the device has been removed.
    pub(crate) async fn gone(self) {
        while !self.is_gone() {
            tokio::time::sleep(POLL).await;
        }
    }
}
