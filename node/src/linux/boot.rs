//! Detects a recent boot, after which a mount waits for peers and disks that are slower to start, as after a power cut.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use block::device::IoBuf;
use support::proc;
use support::progress;

/// Below this uptime, other machines may still be booting too.
const RECENT: Duration = Duration::from_secs(300);
/// The same for a mount from fstab, which systemd may first have kept waiting 900 s for the disk.
const RECENT_FROM_FSTAB: Duration = Duration::from_secs(1200);
/// The systemd generator links the disks that the boot mounts into this directory.
pub const DISKS: &str = "/run/systemd/generator/lunfs-boot-disks";
/// This directory below /run has an entry while systemd starts the mount of a disk that has just appeared.
pub const NEW_DISKS: &str = "lunfs-new-disks";
/// How long a mount on such a machine waits for peers and networks. systemd allows it 900 s.
pub(crate) const MOUNT_WAIT: Duration = Duration::from_secs(870);

/// How long such a mount lets its peers boot before it runs a fence agent.
pub(crate) const PEER_BOOT_GRACE: Duration = Duration::from_secs(60);

static IS_LATE_BOOT_MOUNT: AtomicBool = AtomicBool::new(false);

fn is_uptime_below(limit: Duration) -> bool {
    let text = proc::system("uptime").unwrap_or_default();
    let seconds = text.split(['.', ' ']).next().and_then(|seconds| seconds.parse().ok());
    seconds.is_some_and(|seconds| Duration::from_secs(seconds) < limit)
}

/// Whether this machine has just started, or this process mounts as a part of its start.
#[must_use]
pub fn is_recent() -> bool {
    IS_LATE_BOOT_MOUNT.load(Ordering::Relaxed) || is_uptime_below(RECENT)
}

/// Notes that this process mounts from fstab. If the disk may have been late, the mount counts as a part of the boot.
pub fn note_mount_from_fstab() {
    let has_new_disk = std::fs::read_dir(Path::new("/run").join(NEW_DISKS)).is_ok_and(|mut it| it.next().is_some());
    IS_LATE_BOOT_MOUNT.store(has_new_disk || is_uptime_below(RECENT_FROM_FSTAB), Ordering::Relaxed);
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
