//! Detects the removal of a block device. A removed disk does not return under its old number, so waiting for it is
//! futile.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::layers::{DeviceStack, sysfs_entry};

/// The interval at which sysfs is checked.
const POLL: Duration = Duration::from_secs(1);

/// The sysfs entry of a block device, which exists until the device is removed.
#[derive(Debug, Clone)]
pub struct SysfsEntry(PathBuf);

impl SysfsEntry {
    /// `None` if `device` is not a block device, or sysfs does not list it.
    pub fn of(device: &Path) -> Option<Self> {
        sysfs_entry(device).map(Self).filter(|device| !device.is_gone())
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
