//! Finds the layers under a volume that hosts cannot share, because each host keeps its own state for them.
//!
//! A layer counts as shareable only if it is listed here: it maps each block to a fixed location and caches nothing, or
//! it coordinates the hosts itself.

use std::collections::BTreeSet;
use std::fmt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};

/// The most block devices that are examined under one volume.
const DEVICES_MAX: usize = 256;
const SHAREABLE_TARGETS: [&str; 4] = ["linear", "striped", "multipath", "crypt"];
const SHAREABLE_MD_LEVELS: [&str; 2] = ["raid0", "linear"];
/// The UUID prefixes of the maps of multipathd and kpartx, whose targets are known without dmsetup.
const SHAREABLE_MAPS: [&str; 2] = ["mpath-", "part"];
/// Includes absolute paths, because mount(8) removes `PATH`.
const DMSETUP: [&str; 3] = ["dmsetup", "/usr/sbin/dmsetup", "/sbin/dmsetup"];
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin";
/// LVM reads every disk of the machine, and a multipath device without paths can block it without limit.
const REFRESH_MAX: Duration = Duration::from_secs(30);
const REFRESH_POLL: Duration = Duration::from_millis(50);

/// LVM finds the disk by its UUID, and refuses a volume of which a part is missing. Returns whether it has succeeded.
fn refresh_logical_volume(path: &str) -> bool {
    let mut command = Command::new("lvchange");
    command.args(["--refresh", path]).env("PATH", SYSTEM_PATH).stdin(Stdio::null()).stdout(Stdio::null());
    let Ok(mut lvchange) = command.stderr(Stdio::null()).spawn() else { return false };
    let began = Instant::now();
    while began.elapsed() < REFRESH_MAX {
        if let Ok(Some(status)) = lvchange.try_wait() {
            return status.success();
        }
        std::thread::sleep(REFRESH_POLL);
    }
    // After SIGKILL the volume could remain suspended. LVM defers SIGTERM until it has resumed it.
    rustix::process::kill_process(Pid::from_child(&lvchange), Signal::TERM).ok();
    false
}

/// A device that is not known to be shareable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivateLayer {
    device: String,
    /// `None`: a mapped device whose table is unreadable.
    kind: Option<String>,
}

impl PrivateLayer {
    /// Whether the kind of the layer is known. Otherwise it may be shareable.
    #[must_use]
    pub const fn is_identified(&self) -> bool {
        self.kind.is_some()
    }

    /// The remedy, as a sentence.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        if self.is_identified() {
            "Mount the volume on one host only, or move it to a plain disk, partition or linear logical volume."
        } else {
            "Install dmsetup, and run lunfs doctor as root."
        }
    }
}

impl fmt::Display for PrivateLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let device = self.device.escape_debug();
        match &self.kind {
            Some(kind) => write!(
                f,
                "{device} ({}) may keep state or data on this host, so only one host at a time can mount the volume.",
                kind.escape_debug()
            ),
            None => {
                write!(f, "dmsetup cannot read the table of {device}, so it is unknown whether hosts can share it.")
            }
        }
    }
}

/// The block devices from a volume's device down to its disks.
#[derive(Debug)]
pub struct DeviceStack {
    devices: BTreeSet<PathBuf>,
}

impl DeviceStack {
    /// `None`: `device` is no block device.
    #[must_use]
    pub fn of(device: &Path) -> Option<Self> {
        Some(Self::in_sysfs(&sysfs_entry(device)?))
    }

    /// `top` is the sysfs directory of the volume's device. The disks below DRBD are left out, because they are meant
    /// to be private.
    #[must_use]
    pub fn in_sysfs(top: &Path) -> Self {
        let mut devices = BTreeSet::new();
        let mut pending = vec![top.to_owned()];
        while devices.len() < DEVICES_MAX
            && let Some(next) = pending.pop()
        {
            let Ok(mut device) = next.canonicalize() else { continue };
            if device.join("partition").exists() {
                device.pop();
            }
            if devices.insert(device.clone()) && !kernel_name(&device).starts_with("drbd") {
                pending.extend(lower_devices(&device));
            }
        }
        Self { devices }
    }

    /// The sysfs directories. A partition is represented by its disk.
    #[must_use]
    pub const fn devices(&self) -> &BTreeSet<PathBuf> {
        &self.devices
    }

    /// Whether one of the devices is a mapping of cryptsetup.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        // cryptsetup also makes the devices of dm-integrity and dm-verity, which do not encrypt.
        let is_crypt =
            |uuid: &str| uuid.starts_with("CRYPT-") && !uuid.contains("-INTEGRITY-") && !uuid.contains("-VERITY-");
        self.devices.iter().any(|device| is_crypt(&attribute(device, "dm/uuid")))
    }

    /// The mapped devices that still refer to a removed disk. multipathd replaces the paths of its maps itself.
    fn severed(&self) -> impl Iterator<Item = &PathBuf> {
        let is_fixed =
            |device: &Path| device.join("dm").exists() && !attribute(device, "dm/uuid").starts_with("mpath-");
        self.devices.iter().filter(move |it| is_fixed(it) && lower_devices(it).any(|lower| !lower.exists()))
    }

    pub(super) fn has_lost_disk(&self) -> bool {
        self.severed().next().is_some()
    }

    /// Connects the logical volumes to a disk that has returned under another name. Blocks.
    ///
    /// # Errors
    /// A layer still lacks its disk. The text names the command that repairs it.
    pub fn reconnect(&self) -> Result<(), String> {
        for device in self.severed() {
            let name = attribute(device, "dm/name");
            let path = format!("/dev/mapper/{name}");
            let uuid = attribute(device, "dm/uuid");
            let remedy = if uuid.starts_with("LVM-") {
                if refresh_logical_volume(&path) {
                    continue;
                }
                format!("lunfs refreshes it when the disk is back; if not, run: lvchange --refresh {path}")
            } else if uuid.starts_with("CRYPT-") {
                format!("When the disk is back, unmount the volume, run 'cryptsetup close {name}', and open it again")
            } else {
                format!(
                    "When the disk is back, load a table with its new number: dmsetup reload {name}; dmsetup resume {name}"
                )
            };
            return Err(format!("{path} has lost its disk. {remedy}"));
        }
        Ok(())
    }

    /// Runs dmsetup for mapped devices. Blocks.
    #[must_use]
    pub fn private_layers(&self) -> Vec<PrivateLayer> {
        self.devices.iter().filter_map(|device| classify(device, table)).collect()
    }
}

/// The device-mapper table of the device with this sysfs directory. dmsetup masks encryption keys. Blocks.
#[must_use]
pub fn table(device: &Path) -> Option<String> {
    let number = attribute(device, "dev");
    let (major, minor) = number.split_once(':')?;
    let arguments = ["table", "--major", major, "--minor", minor];
    let run = |program| Command::new(program).args(arguments).stdin(Stdio::null()).output().ok();
    let output = DMSETUP.into_iter().find_map(run).filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn classify(device: &Path, table: impl Fn(&Path) -> Option<String>) -> Option<PrivateLayer> {
    let name = kernel_name(device);
    if device.join("dm").exists() {
        let uuid = attribute(device, "dm/uuid");
        if SHAREABLE_MAPS.iter().any(|prefix| uuid.starts_with(prefix)) {
            return None;
        }
        let kind = match table(device) {
            Some(table) => Some(table.lines().find_map(private_target)?),
            None => None,
        };
        return Some(PrivateLayer { device: attribute(device, "dm/name"), kind });
    }
    let kind = if device.join("md").exists() {
        let level = attribute(device, "md/level");
        if SHAREABLE_MD_LEVELS.contains(&level.as_str()) || attribute(device, "md/bitmap/metadata") == "clustered" {
            return None;
        }
        format!("MD {level} without a clustered bitmap")
    } else if name.starts_with("bcache") {
        "bcache".to_owned()
    } else if name.starts_with("drbd") || lower_devices(device).next().is_none() {
        return None;
    } else {
        "an unknown stacking driver".to_owned()
    };
    Some(PrivateLayer { device: name, kind: Some(kind) })
}

/// The target of a table line, if hosts cannot share it. `line` is `START LENGTH TARGET ARGUMENT…`.
fn private_target(line: &str) -> Option<String> {
    let mut fields = line.split_whitespace().skip(2);
    let target = fields.next()?;
    if target == "crypt" && fields.any(|argument| argument.starts_with("integrity:")) {
        return Some("dm-crypt with integrity".to_owned());
    }
    (!SHAREABLE_TARGETS.contains(&target)).then(|| format!("dm-{target}"))
}

/// The link in sysfs to the directory of `device`. `None`: it is no block device.
pub(super) fn sysfs_entry(device: &Path) -> Option<PathBuf> {
    let number = std::fs::metadata(device).ok().filter(|file| file.file_type().is_block_device())?.rdev();
    Some(format!("/sys/dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number)).into())
}

fn lower_devices(device: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(device.join("slaves")).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn kernel_name(device: &Path) -> String {
    device.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn attribute(device: &Path, name: &str) -> String {
    std::fs::read_to_string(device.join(name)).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The name of a device, its sysfs attributes, and the device below it. The attribute `table` stands for dmsetup.
    type Device<'a> = (&'a str, &'a [(&'a str, &'a str)], &'a str);

    /// The kinds of the private layers under the first device.
    fn kinds(devices: &[Device<'_>]) -> Vec<Option<String>> {
        let sysfs = tempfile::tempdir().unwrap();
        std::fs::create_dir(sysfs.path().join("sda")).unwrap();
        for (name, attributes, lower) in devices {
            let device = sysfs.path().join(name);
            std::fs::create_dir_all(device.join("slaves")).unwrap();
            std::os::unix::fs::symlink(sysfs.path().join(lower), device.join("slaves/lower")).unwrap();
            for (attribute, text) in *attributes {
                std::fs::create_dir_all(device.join(attribute).parent().unwrap()).unwrap();
                std::fs::write(device.join(attribute), format!("{text}\n")).unwrap();
            }
        }
        let table = |device: &Path| std::fs::read_to_string(device.join("dm/table")).ok();
        let stack = DeviceStack::in_sysfs(&sysfs.path().join(devices[0].0));
        stack.devices.iter().filter_map(|device| classify(device, table)).map(|layer| layer.kind).collect()
    }

    #[test]
    fn only_listed_targets_are_shareable() {
        for (table, kind) in [
            ("0 8 linear 8:0 0\n8 8 striped 2 128 8:0 0 8:16 0", None),
            ("0 8 multipath 0 0 1 1 round-robin 0 1 1 8:0 1", None),
            ("0 8 crypt aes-xts-plain64 0000 0 8:0 4096 1 allow_discards", None),
            ("0 8 crypt capi:gcm(aes)-random 0000 0 8:0 0 1 integrity:28:aead", Some("dm-crypt with integrity")),
            ("0 8 linear 8:0 0\n8 8 mirror core 1 1024 2 8:0 0 8:16 0", Some("dm-mirror")),
            ("0 8 thin 253:0 1", Some("dm-thin")),
            ("0 8 snapshot-origin 8:0", Some("dm-snapshot-origin")),
            ("0 8 future 8:0", Some("dm-future")),
        ] {
            let expected = Vec::from_iter(kind.map(|kind| Some(kind.to_owned())));
            assert_eq!(kinds(&[("dm-0", &[("dm/table", table)], "sda")]), expected, "{table}");
        }
    }

    #[test]
    fn an_unreadable_table_is_reported_unless_multipathd_or_kpartx_made_it() {
        assert_eq!(kinds(&[("dm-0", &[("dm/uuid", "LVM-1")], "sda")]), [None]);
        let partition: Device<'_> = ("dm-1", &[("dm/uuid", "part1-mpath-1")], "dm-0");
        assert_eq!(kinds(&[partition, ("dm-0", &[("dm/uuid", "mpath-1")], "sda")]), []);
    }

    #[test]
    fn an_array_is_shareable_without_redundancy_or_with_a_clustered_bitmap() {
        for (level, bitmap, count) in
            [("raid0", "", 0), ("linear", "", 0), ("raid1", "clustered", 0), ("raid1", "internal", 1), ("raid5", "", 1)]
        {
            let found = kinds(&[("md0", &[("md/level", level), ("md/bitmap/metadata", bitmap)], "sda")]);
            assert_eq!(found.len(), count, "{level} {bitmap}");
        }
    }

    #[test]
    fn a_layer_is_found_below_shareable_ones_but_not_below_drbd() {
        let linear = |lower| -> Device<'_> { ("dm-0", &[("dm/table", "0 8 linear 9:1 0")], lower) };
        let mirror: Device<'_> = ("md0", &[("md/level", "raid1"), ("md0p1/partition", "1")], "sda");
        assert_eq!(kinds(&[linear("md0/md0p1"), mirror]), [Some("MD raid1 without a clustered bitmap".to_owned())]);
        assert_eq!(kinds(&[linear("drbd0"), ("drbd0", &[], "md0"), mirror]), []);
        assert_eq!(kinds(&[linear("bcache0"), ("bcache0", &[], "sda")]), [Some("bcache".to_owned())]);
        assert_eq!(kinds(&[linear("cas1"), ("cas1", &[], "sda")]), [Some("an unknown stacking driver".to_owned())]);
    }
}
