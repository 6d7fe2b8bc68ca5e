//! Opens a device for reading, and detects its other users.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use block::OpenOptions;
use block::device::BlockDevice;
use support::proc;

use crate::text::escape;
use crate::{cluster_area, presence};

/// Opens `path` for reading.
pub fn open(path: &Path) -> anyhow::Result<Arc<dyn BlockDevice>> {
    // There are only a few sequential reads. Threads serve them as well as io_uring does, and are available everywhere.
    Ok(block::open(path, OpenOptions { read_only: true, io_uring: false })?)
}

/// Describes the use of the volume on this host or another.
pub async fn user(path: &Path, opened: &Arc<dyn BlockDevice>) -> Option<String> {
    if let Some(user) = in_use(path) {
        return Some(user);
    }
    let (_, nodes) = presence::observe(&cluster_area::find(opened).await.ok()?).await.ok()?;
    let live = nodes.iter().filter(|node| node.is_live());
    let names: Vec<String> = live.map(|node| escape(node.descriptor.name.as_bytes())).collect();
    (!names.is_empty()).then(|| format!("mounted on {}", names.join(", ")))
}

/// Describes the use of the device on this machine. Takes no lock, so it cannot disturb another program.
pub fn in_use(path: &Path) -> Option<String> {
    if is_claimed(path) {
        return Some("in use by another program on this machine".to_owned());
    }
    mounted_at(path).map(|dir| format!("mounted at {dir}"))
}

/// Whether `/proc/locks` lists a lock on the device or image.
fn is_claimed(path: &Path) -> bool {
    let Ok(file) = std::fs::metadata(path) else { return false };
    let major = rustix::fs::major(file.dev());
    let minor = rustix::fs::minor(file.dev());
    let number = format!("{major:02x}:{minor:02x}:{}", file.ino());
    let locks = proc::system("locks").unwrap_or_default();
    locks.lines().any(|lock| lock.split_ascii_whitespace().any(|word| word == number))
}

/// The mount point of the device, according to the mount table.
fn mounted_at(path: &Path) -> Option<String> {
    let path = path.canonicalize().ok()?;
    let mounts = proc::text("self", "mounts").ok()?;
    let mount = mounts.lines().find(|line| line.split(' ').next() == path.to_str())?;
    mount.split(' ').nth(1).map(str::to_owned)
}
