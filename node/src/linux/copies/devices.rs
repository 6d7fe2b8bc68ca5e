//! Finds the block devices of this host that hold a volume. udev's links name only one of them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use cluster::area::Layout;

const PROBES_AT_ONCE: usize = 64;
/// The timeout of a probe. A device that takes longer is left out.
const PROBE_MAX: Duration = Duration::from_secs(2);
const PROBED_MAX: usize = 1024;
/// The exit statuses of blkid for a device that is unreadable or has no signature, and for one that has several.
const BLKID_NO_VOLUME: [i32; 2] = [2, 8];

/// The devices in /dev, other than `own`, whose volume has this UUID. Blocks.
///
/// # Errors
/// A device could hold a volume, and blkid does not work.
pub fn with_uuid(uuid: [u8; 16], own: &Path) -> io::Result<Vec<PathBuf>> {
    let number = |file: std::fs::Metadata| file.file_type().is_block_device().then(|| file.rdev());
    let entries = std::fs::read_dir("/dev").into_iter().flatten().flatten();
    let mut devices: BTreeMap<u64, PathBuf> =
        entries.filter_map(|entry| Some((number(entry.metadata().ok()?)?, entry.path()))).collect();
    let own = std::fs::metadata(own).ok().and_then(number);
    devices.retain(|number, _| Some(*number) != own && may_hold_volume(*number));
    let devices = Vec::from_iter(devices.into_values().take(PROBED_MAX));
    let uuid = uuid::Uuid::from_bytes(uuid);
    let found = devices.chunks(PROBES_AT_ONCE).flat_map(|devices| probe(devices, uuid));
    let mut found = found.collect::<io::Result<Vec<_>>>()?;
    found.sort();
    Ok(found)
}

/// Whether the device `number` could hold a volume, judged by sysfs and udev without reading it. The paths of a
/// multipath device do not count.
fn may_hold_volume(number: u64) -> bool {
    let id = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let sectors = read(format!("/sys/dev/block/{id}/size")).trim().parse().unwrap_or(u64::MAX);
    let is_held = std::fs::read_dir(format!("/sys/dev/block/{id}/holders")).is_ok_and(|mut all| all.next().is_some());
    let is_other = |line: &str| {
        line == "E:DM_MULTIPATH_DEVICE_PATH=1"
            || line.strip_prefix("E:ID_FS_TYPE=").is_some_and(|kind| !["", "gfs2", "lunfs"].contains(&kind))
    };
    Layout::of_volume(sectors.saturating_mul(512)).is_some()
        && !is_held
        && !read(format!("/run/udev/data/b{id}")).lines().any(is_other)
}

/// Takes the lock that the process probing `device` inherits, so that at most one process is stuck on a hung device.
fn lock(device: &Path) -> Option<File> {
    let path = Path::new("/run/lunfs").join(device.file_name()?).with_added_extension("probe");
    File::options().append(true).create(true).mode(0o600).open(path).ok().filter(|file| file.lock().is_ok())
}

/// Returns the `devices` that have `uuid`. blkid processes read them, because a hung read would keep this process from
/// exiting.
fn probe(devices: &[PathBuf], uuid: uuid::Uuid) -> Vec<io::Result<PathBuf>> {
    let (sender, found) = mpsc::channel();
    for device in devices {
        let mut blkid = block::probe::blkid();
        let sender = sender.clone();
        let device = device.clone();
        blkid.args(["-p", "-n", "gfs2", "-o", "export"]).arg(&device);
        let run = move || {
            let output = blkid.stdin(lock(&device).map_or(Stdio::null(), Stdio::from)).output();
            match output.and_then(|output| shows_uuid(&output, uuid)) {
                Ok(false) => {}
                result => _ = sender.send(result.map(|_| device)),
            }
        };
        if let Err(error) = std::thread::Builder::new().name("lunfs-probe".to_owned()).spawn(run) {
            return vec![Err(error)];
        }
    }
    drop(sender);
    let deadline = Instant::now() + PROBE_MAX;
    std::iter::from_fn(|| found.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()).collect()
}

/// Whether blkid has found `uuid`. Fails if it has not examined the device: BusyBox's ignores the options, and succeeds.
fn shows_uuid(output: &Output, uuid: uuid::Uuid) -> io::Result<bool> {
    let text = String::from_utf8_lossy(&output.stdout);
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    match output.status.code() {
        Some(0) if value("DEVNAME=").is_some() => Ok(value("UUID=") == Some(&uuid.to_string())),
        Some(status) if BLKID_NO_VOLUME.contains(&status) => Ok(false),
        _ => Err(io::Error::other(format!("it has ended with {} and no result", output.status))),
    }
}
