//! Finds a stacked block device that does not pass flushes on to the write cache of a device below it.
//!
//! The device mapper decides whether a device accepts flushes when it loads the table. If a disk reveals its write
//! cache later, the kernel completes each flush and FUA above it without sending it.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The most block devices that are examined under one volume.
const DEVICES_MAX: usize = 256;

/// A device loses synced data if its storage loses power. The message has the remedy.
#[derive(Debug, thiserror::Error)]
#[error(
    "{lower} has a write cache, but {upper} does not flush it, so a power loss of the storage can lose synced data. \
     Reload the devices above {lower}, from the bottom: multipath -r, kpartx -u, lvchange --refresh"
)]
pub struct DroppedFlushes {
    upper: String,
    lower: String,
}

/// Verifies that a flush of `device` reaches each write cache below it. Only block devices can fail.
///
/// # Errors
/// A layer drops flushes.
pub fn check(device: &Path) -> Result<(), DroppedFlushes> {
    let Some(node) = device.metadata().ok().filter(|node| node.file_type().is_block_device()) else { return Ok(()) };
    let (major, minor) = (rustix::fs::major(node.rdev()), rustix::fs::minor(node.rdev()));
    check_in_sysfs(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
}

fn check_in_sysfs(top: &Path) -> Result<(), DroppedFlushes> {
    let name = |device: &Path| device.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut pending = Vec::from_iter(whole_device(top));
    for _ in 0..DEVICES_MAX {
        let Some(upper) = pending.pop() else { break };
        let entries = std::fs::read_dir(upper.join("slaves")).into_iter().flatten().flatten();
        for lower in entries.filter_map(|entry| whole_device(&entry.path())) {
            if has_write_cache(&upper) == Some(false) && has_write_cache(&lower) == Some(true) {
                return Err(DroppedFlushes { upper: name(&upper), lower: name(&lower) });
            }
            pending.push(lower);
        }
    }
    Ok(())
}

/// A partition has no queue of its own.
fn whole_device(entry: &Path) -> Option<PathBuf> {
    let mut device = entry.canonicalize().ok()?;
    if device.join("partition").exists() {
        device.pop();
    }
    Some(device)
}

/// Whether the kernel sends flushes to the device with this sysfs directory.
#[must_use]
pub fn has_write_cache(device: &Path) -> Option<bool> {
    std::fs::read_to_string(device.join("queue/write_cache")).ok().map(|mode| mode.trim() == "write back")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_through_layer_is_found_at_any_depth_above_a_write_cache() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().join(name);
        for directory in ["dm-1/slaves", "dm-0/slaves", "dm-1/queue", "dm-0/queue", "sda/queue", "sda/sda1/partition"] {
            std::fs::create_dir_all(path(directory)).unwrap();
        }
        std::os::unix::fs::symlink(path("dm-0"), path("dm-1/slaves/dm-0")).unwrap();
        std::os::unix::fs::symlink(path("sda/sda1"), path("dm-0/slaves/sda1")).unwrap();
        for (modes, culprit) in [
            (["through", "through", "through"], None),
            (["back", "back", "back"], None),
            (["back", "back", "through"], None),
            (["through", "back", "back"], Some("dm-1")),
            (["through", "through", "back"], Some("dm-0")),
            (["back", "through", "back"], Some("dm-0")),
        ] {
            for (device, mode) in ["dm-1", "dm-0", "sda"].into_iter().zip(modes) {
                std::fs::write(path(device).join("queue/write_cache"), format!("write {mode}\n")).unwrap();
            }
            let found = check_in_sysfs(&path("dm-1")).err();
            assert_eq!(found.as_ref().map(|dropped| dropped.upper.as_str()), culprit, "{modes:?}");
        }
    }
}
