//! Finds in sysfs the disk below a volume, and the paths by which this machine reaches it.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use block::flushes::has_write_cache;

/// The maximum depth of stacked devices; more than any real setup has.
const DEPTH_MAX: usize = 8;
/// A partition of up to this many sectors, 1 MiB, holds no data: an extended partition or a BIOS boot partition.
const STUB_SECTORS_MAX: u64 = 2048;
/// A logical volume fills its physical volume if it leaves at most this many sectors, 64 MiB, to metadata and rounding.
const SLACK_SECTORS_MAX: u64 = 131_072;
/// Windows creates this empty partition when it initializes a disk.
const RESERVED_PARTITION: &str = "PARTNAME=Microsoft reserved partition";

/// The command set for the disk's reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskProtocol {
    Scsi,
    Nvme,
}

/// The SCSI or NVMe disk below a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BackingDisk {
    pub(super) kind: DiskProtocol,
    /// The sysfs directory of each path. It has the name of the device.
    pub(super) paths: Vec<PathBuf>,
    /// The sysfs directory of the multipath device, which outlasts its paths.
    pub(super) multipath: Option<PathBuf>,
    /// Describes other data that the disk may hold. A reservation would block writes to it from other hosts.
    pub(super) other_use: Option<String>,
}

impl BackingDisk {
    /// The disk below a block device, or the reason why there is none that could be reserved.
    pub(super) fn below(device: &Path) -> Result<Self, String> {
        Self::in_sysfs(&sysfs_directory(device)?)
    }

    fn in_sysfs(device: &Path) -> Result<Self, String> {
        let mut stack = StackWalk::default();
        stack.descend(device, DEPTH_MAX);
        let StackWalk { paths, multipath, other_use } = stack;
        if paths.iter().any(|path| is_drbd(path)) {
            return Err(
                "the volume is on DRBD, and a reservation on the local disk cannot fence another node".to_owned()
            );
        }
        let kind_of = |path: &PathBuf| match path.file_name()?.to_str()? {
            name if name.starts_with("sd") => Some(DiskProtocol::Scsi),
            name if name.starts_with("nvme") => Some(DiskProtocol::Nvme),
            _ => None,
        };
        let paths: Vec<PathBuf> = paths.into_iter().collect();
        let kind = paths.first().and_then(kind_of).filter(|kind| paths.iter().all(|path| kind_of(path) == Some(*kind)));
        let kind = kind.ok_or("the volume is not on a SCSI or NVMe disk")?;
        // A failed path may not report its identity, so the paths of one multipath device are not compared.
        let is_one_map = multipath.as_ref().is_some_and(|map| entries(&map.join("slaves")) == paths);
        let mut names = paths.iter().map(|path| identity(path));
        let first = names.next().flatten();
        if paths.len() > 1 && !is_one_map && (first.is_none() || names.any(|name| name != first)) {
            return Err("the volume spans several disks".to_owned());
        }
        Ok(Self { kind, paths, multipath, other_use })
    }

    /// The paths that the kernel has not marked as failed. A command on a blocked path waits until the transport gives
    /// up.
    pub(super) fn working_paths(&self) -> Vec<PathBuf> {
        let works = |path: &&PathBuf| {
            text(&path.join("device/state")).is_none_or(|state| matches!(state.as_str(), "running" | "live"))
        };
        self.paths.iter().filter(works).cloned().collect()
    }
}

pub(super) fn sysfs_directory(device: &Path) -> Result<PathBuf, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", device.display());
    let metadata = std::fs::metadata(device).map_err(failed)?;
    if !metadata.file_type().is_block_device() {
        return Err("the volume is an image file".to_owned());
    }
    let major = rustix::fs::major(metadata.rdev());
    let minor = rustix::fs::minor(metadata.rdev());
    std::fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).map_err(failed)
}

/// Makes the kernel ask a SCSI path again whether the disk has a write cache, if it assumes none. Blocks.
///
/// A reserved disk may refuse MODE SENSE to a host that is not registered, as tgt does. A host that boots meanwhile
/// assumes write-through, and drops every flush and FUA.
pub(super) fn redetect_write_cache(path: &Path) {
    if has_write_cache(path) == Some(false)
        && let Err(error) = std::fs::write(path.join("device/rescan"), "1")
    {
        tracing::warn!(path = name(path), %error, "cannot rescan the disk to detect its write cache");
    }
}

/// The findings of a walk from a device down to its disks.
#[derive(Default)]
struct StackWalk {
    paths: BTreeSet<PathBuf>,
    multipath: Option<PathBuf>,
    other_use: Option<String>,
}

impl StackWalk {
    fn descend(&mut self, device: &Path, depth: usize) {
        if let Some(disk) = device.parent().filter(|_| is_partition(device)) {
            self.note_siblings(device, partitions(disk).into_iter());
            return self.descend(disk, depth);
        }
        let below = entries(&device.join("slaves"));
        if below.is_empty() || depth == 0 || is_drbd(device) {
            self.paths.insert(device.to_owned());
            return;
        }
        let uuid = text(&device.join("dm/uuid")).unwrap_or_default();
        for lower in below {
            if uuid.starts_with("mpath-") {
                self.multipath = Some(device.to_owned());
            } else {
                self.note_siblings(device, entries(&lower.join("holders")).into_iter());
                // kpartx maps all partitions. Logical volumes that are active only on other hosts are invisible here.
                if !uuid.starts_with("part") && !fills(device, &lower) {
                    self.other_use.get_or_insert_with(|| format!("{} does not fill {}", name(device), name(&lower)));
                }
            }
            self.descend(&lower, depth - 1);
        }
    }

    fn note_siblings(&mut self, device: &Path, mut siblings: impl Iterator<Item = PathBuf>) {
        if let Some(other) = siblings.find(|sibling| sibling.file_name() != device.file_name() && holds_data(sibling)) {
            self.other_use.get_or_insert_with(|| format!("the disk also holds {}", name(&other)));
        }
    }
}

/// The entries of a directory, sorted, with links resolved.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let entries: BTreeSet<PathBuf> = entries.filter_map(|entry| std::fs::canonicalize(entry.path()).ok()).collect();
    entries.into_iter().collect()
}

/// The partitions of a disk, sorted. This runs periodically, so it examines only the subdirectories.
fn partitions(disk: &Path) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(disk).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path()).filter(|entry| is_partition(entry)).collect()
}

fn is_partition(device: &Path) -> bool {
    device.join("partition").exists()
}

fn is_drbd(device: &Path) -> bool {
    device.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"drbd"))
}

fn holds_data(device: &Path) -> bool {
    let is_reserved =
        text(&device.join("uevent")).is_some_and(|text| text.lines().any(|line| line == RESERVED_PARTITION));
    !is_reserved && sectors(device).is_none_or(|sectors| sectors > STUB_SECTORS_MAX)
}

fn fills(device: &Path, lower: &Path) -> bool {
    sectors(device).zip(sectors(lower)).is_some_and(|(used, all)| all.saturating_sub(used) <= SLACK_SECTORS_MAX)
}

fn sectors(device: &Path) -> Option<u64> {
    text(&device.join("size"))?.parse().ok()
}

/// The name by which an operator knows a device.
pub(super) fn name(device: &Path) -> String {
    text(&device.join("dm/name"))
        .unwrap_or_else(|| device.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

/// The disk's WWID, which is the same on all paths and hosts.
fn identity(disk: &Path) -> Option<String> {
    text(&disk.join("wwid")).or_else(|| text(&disk.join("device/wwid")))
}

fn text(path: &Path) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const GIB: u64 = 1 << 21;

    /// A sysfs tree of block devices.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        /// With three paths: sda and sdb to one disk, sdc to another.
        fn new() -> Self {
            let sysfs = Self(tempfile::tempdir().unwrap());
            for (name, wwid) in [("sda", "naa.1"), ("sdb", "naa.1"), ("sdc", "naa.2")] {
                sysfs.write(&format!("{name}/device/wwid"), wwid);
                sysfs.write(&format!("{name}/size"), &(10 * GIB).to_string());
            }
            sysfs
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().canonicalize().unwrap().join(name)
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
            std::fs::write(self.path(name), format!("{text}\n")).unwrap();
        }

        fn partition(&self, name: &str, sectors: u64) {
            self.write(&format!("{name}/partition"), "1");
            self.write(&format!("{name}/size"), &sectors.to_string());
        }

        fn stack(&self, name: &str, uuid: &str, sectors: u64, below: &[&str]) {
            self.write(&format!("{name}/dm/uuid"), uuid);
            self.write(&format!("{name}/size"), &sectors.to_string());
            for lower in below {
                for (from, links, to) in [(name, "slaves", *lower), (*lower, "holders", name)] {
                    std::fs::create_dir_all(self.path(from).join(links)).unwrap();
                    symlink(self.path(to), self.path(from).join(links).join(to.replace('/', "-"))).unwrap();
                }
            }
        }

        fn find(&self, name: &str) -> Result<BackingDisk, String> {
            BackingDisk::in_sysfs(&self.path(name))
        }

        fn other_use(&self, name: &str) -> Option<String> {
            self.find(name).unwrap().other_use
        }
    }

    #[test]
    fn only_a_write_through_path_is_rescanned() {
        let sysfs = Sysfs::new();
        sysfs.stack("dm-0", "mpath-1", 10 * GIB, &["sda", "sdb"]);
        sysfs.write("sda/queue/write_cache", "write through");
        sysfs.write("sdb/queue/write_cache", "write back");
        ["sda", "sdb"].iter().for_each(|name| redetect_write_cache(&sysfs.path(name)));
        assert!(sysfs.path("sda/device/rescan").exists() && !sysfs.path("sdb/device/rescan").exists());
    }

    #[test]
    fn the_paths_of_a_disk_are_found_below_partitions_and_the_device_mapper() {
        let sysfs = Sysfs::new();
        sysfs.partition("sdc/sdc1", GIB);
        sysfs.write("nvme0n1/wwid", "eui.1");
        sysfs.write("vda/size", "1");
        sysfs.stack("dm-0", "mpath-1", 10 * GIB, &["sda", "sdb"]);
        sysfs.stack("dm-1", "part1-mpath-1", GIB, &["dm-0"]);
        sysfs.stack("dm-2", "LVM-1", GIB, &["sdc/sdc1"]);
        sysfs.stack("dm-3", "LVM-2", GIB, &["dm-0", "sdc"]);
        sysfs.stack("dm-4", "LVM-3", GIB, &["sda", "vda"]);
        for (device, kind, paths) in [
            ("sda", DiskProtocol::Scsi, &["sda"][..]),
            ("nvme0n1", DiskProtocol::Nvme, &["nvme0n1"]),
            ("sdc/sdc1", DiskProtocol::Scsi, &["sdc"]),
            ("dm-0", DiskProtocol::Scsi, &["sda", "sdb"]),
            ("dm-1", DiskProtocol::Scsi, &["sda", "sdb"]),
            ("dm-2", DiskProtocol::Scsi, &["sdc"]),
        ] {
            let disk = sysfs.find(device).unwrap();
            assert_eq!((disk.kind, disk.paths), (kind, paths.iter().map(|name| sysfs.path(name)).collect()));
        }
        for none in ["dm-3", "dm-4", "vda"] {
            assert!(sysfs.find(none).is_err(), "{none}");
        }
        assert!(BackingDisk::below(Path::new("/proc/self/exe")).is_err());
    }

    #[test]
    fn a_partition_is_alone_until_another_one_can_hold_data() {
        let sysfs = Sysfs::new();
        sysfs.partition("sda/sda1", GIB);
        sysfs.partition("sda/sda2", 2);
        sysfs.partition("sda/sda3", 32_768);
        sysfs.write("sda/sda3/uevent", "PARTN=3\nPARTNAME=Microsoft reserved partition");
        assert_eq!(sysfs.other_use("sda/sda1"), None);
        sysfs.partition("sda/sda4", 4096);
        assert_eq!(sysfs.other_use("sda/sda1").unwrap(), "the disk also holds sda4");
        assert_eq!(sysfs.other_use("sda"), None);
    }

    #[test]
    fn a_kpartx_partition_is_alone_until_there_is_another() {
        let sysfs = Sysfs::new();
        sysfs.stack("dm-0", "mpath-1", 10 * GIB, &["sda", "sdb"]);
        sysfs.stack("dm-1", "part1-mpath-1", GIB, &["dm-0"]);
        assert_eq!(sysfs.other_use("dm-1"), None);
        sysfs.stack("dm-2", "part2-mpath-1", GIB, &["dm-0"]);
        sysfs.write("dm-2/dm/name", "mpatha2");
        assert_eq!(sysfs.other_use("dm-1").unwrap(), "the disk also holds mpatha2");
    }

    #[test]
    fn a_logical_volume_is_alone_only_if_it_fills_the_only_partition() {
        let sysfs = Sysfs::new();
        sysfs.partition("sda/sda1", 4 * GIB);
        sysfs.stack("dm-0", "LVM-1", 4 * GIB - 8192, &["sda/sda1"]);
        assert_eq!(sysfs.other_use("dm-0"), None);
        sysfs.partition("sda/sda2", GIB);
        assert_eq!(sysfs.other_use("dm-0").unwrap(), "the disk also holds sda2");
        sysfs.stack("dm-1", "LVM-2", 9 * GIB, &["sdc"]);
        assert_eq!(sysfs.other_use("dm-1").unwrap(), "dm-1 does not fill sdc");
        sysfs.stack("dm-2", "LVM-3", 10 * GIB - 16_384, &["sdb"]);
        sysfs.stack("dm-3", "LVM-4", 8192, &["sdb"]);
        assert_eq!(sysfs.other_use("dm-2").unwrap(), "the disk also holds dm-3");
    }

    #[test]
    fn the_disk_below_drbd_is_never_used() {
        let sysfs = Sysfs::new();
        sysfs.stack("drbd0", "", 10 * GIB, &["sda"]);
        sysfs.stack("dm-0", "LVM-1", 10 * GIB, &["drbd0"]);
        for device in ["drbd0", "dm-0"] {
            assert!(sysfs.find(device).unwrap_err().contains("DRBD"), "{device}");
        }
    }

    #[test]
    fn a_failed_path_without_an_identity_is_skipped() {
        let sysfs = Sysfs::new();
        sysfs.stack("dm-0", "mpath-1", 10 * GIB, &["sda", "sdb"]);
        sysfs.write("sda/device/wwid", "");
        sysfs.write("sda/device/state", "transport-offline");
        sysfs.write("sdb/device/state", "running");
        assert_eq!(sysfs.find("dm-0").unwrap().working_paths(), [sysfs.path("sdb")]);
    }
}
