//! Detects a recent boot, after which a mount waits for peers and disks that are slower to start, as after a power cut.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use block::device::IoBuf;
use support::proc;

use crate::linux::progress;

/// Below this uptime, other machines may still be booting too.
const RECENT: Duration = Duration::from_secs(300);
/// How long a mount on such a machine waits for peers and networks. The manual's fstab line allows 900 s.
pub(crate) const MOUNT_WAIT: Duration = Duration::from_secs(870);

/// How long such a mount lets its peers boot before it runs a fence agent.
pub(crate) const PEER_BOOT_GRACE: Duration = Duration::from_secs(60);

/// Whether this machine has just started.
#[must_use]
pub fn is_recent() -> bool {
    let text = proc::system("uptime").unwrap_or_default();
    let seconds = text.split(['.', ' ']).next().and_then(|seconds| seconds.parse().ok());
    seconds.is_some_and(|seconds| Duration::from_secs(seconds) < RECENT)
}

/// Waits for the disk after a failed mount that `began` soon after the boot, while reads fail and `is_wanted` holds.
/// Returns whether the disk had failed and has returned, so that another attempt is worthwhile.
pub fn wait_for_disk(device: &Path, began: Instant, is_wanted: impl Fn() -> bool) -> bool {
    let fails = || {
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(device);
        let error = file.and_then(|file| file.read_at(&mut IoBuf::zeroed(4096), 0)).err();
        matches!(error.and_then(|error| error.raw_os_error()), Some(libc::EIO | libc::ENOLINK | libc::ETIMEDOUT))
    };
    if !fails() {
        return false;
    }
    let _reporting =
        progress::report(|| Some("for the disk: it fails reads. Check the storage path (dmesg)".to_owned()));
    while began.elapsed() < MOUNT_WAIT && is_wanted() {
        std::thread::sleep(Duration::from_secs(1));
        if !fails() {
            return true;
        }
    }
    false
}
