//! Which disk a volume lies on, and by which paths this machine reaches it.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// So deep devices may stand on each other: more than anybody builds.
const DEPTH_MAX: usize = 8;

/// Who knows its reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Scsi,
    Nvme,
}

/// A disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    pub(super) kind: Kind,
    /// For each path its folder in sysfs, whose name is that of the device.
    pub(super) paths: Vec<PathBuf>,
    /// The volume is the whole disk. Else a reservation shuts out whoever uses the rest.
    pub(super) is_whole: bool,
}

impl Disk {
    /// The disk below a block device; else why there is none that could be reserved.
    pub(super) fn below(device: &Path) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", device.display());
        let metadata = std::fs::metadata(device).map_err(failed)?;
        if !metadata.file_type().is_block_device() {
            return Err("the volume is an image file".to_owned());
        }
        let number = metadata.rdev();
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        Self::in_sysfs(&std::fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).map_err(failed)?)
    }

    fn in_sysfs(device: &Path) -> Result<Self, String> {
        let (mut paths, mut is_whole) = (BTreeSet::new(), true);
        descend(device, DEPTH_MAX, &mut paths, &mut is_whole);
        let kind_of = |path: &PathBuf| match path.file_name()?.to_str()? {
            name if name.starts_with("sd") => Some(Kind::Scsi),
            name if name.starts_with("nvme") => Some(Kind::Nvme),
            _ => None,
        };
        let paths: Vec<PathBuf> = paths.into_iter().collect();
        let kind = paths.first().and_then(kind_of).filter(|kind| paths.iter().all(|path| kind_of(path) == Some(*kind)));
        let kind = kind.ok_or("the volume is not on a SCSI or NVMe disk")?;
        let mut names = paths.iter().map(|path| identity(path));
        let first = names.next().flatten();
        if paths.len() > 1 && (first.is_none() || names.any(|name| name != first)) {
            return Err("the volume spans several disks".to_owned());
        }
        Ok(Self { kind, paths, is_whole })
    }
}

/// Notes the disks that a device stands on.
fn descend(device: &Path, depth: usize, paths: &mut BTreeSet<PathBuf>, is_whole: &mut bool) {
    if device.join("partition").exists() {
        *is_whole = false;
        return device.parent().into_iter().for_each(|disk| descend(disk, depth, paths, is_whole));
    }
    let below = std::fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    let below: Vec<PathBuf> = below.filter_map(|entry| std::fs::canonicalize(entry.path()).ok()).collect();
    if below.is_empty() || depth == 0 {
        paths.insert(device.to_owned());
        return;
    }
    // Several paths to one disk are one device of the device mapper; everything else that it makes is a part, or a sum.
    *is_whole &= text(&device.join("dm/uuid")).is_some_and(|uuid| uuid.starts_with("mpath-"));
    for device in below {
        descend(&device, depth - 1, paths, is_whole);
    }
}

/// What a disk is called by all who see it.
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

    #[test]
    fn the_paths_of_a_disk_are_found_below_partitions_and_the_device_mapper() {
        let sysfs = tempfile::tempdir().unwrap();
        let sysfs = sysfs.path();
        let write = |name: &str, text: &str| {
            let path = sysfs.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        let on = |name: &str, uuid: &str, below: &[&str]| {
            write(&format!("{name}/dm/uuid"), uuid);
            std::fs::create_dir_all(sysfs.join(name).join("slaves")).unwrap();
            for device in below {
                symlink(sysfs.join(device), sysfs.join(name).join("slaves").join(device.replace('/', "-"))).unwrap();
            }
        };
        for (name, wwid) in [("sda", "naa.1"), ("sdb", "naa.1"), ("sdc", "naa.2")] {
            write(&format!("{name}/device/wwid"), wwid);
        }
        write("sda/sda1/partition", "1\n");
        write("nvme0n1/wwid", "eui.1\n");
        write("vda/size", "1\n");
        on("dm-0", "mpath-1\n", &["sda", "sdb"]);
        on("dm-1", "part1-mpath-1\n", &["dm-0"]);
        on("dm-2", "LVM-1\n", &["sda/sda1"]);
        on("dm-3", "LVM-2\n", &["sdb", "sdc"]);
        on("dm-4", "LVM-3\n", &["sda", "vda"]);

        let find = |name: &str| Disk::in_sysfs(&sysfs.join(name));
        let disk = |kind, paths: &[&str], is_whole| {
            Ok(Disk { kind, paths: paths.iter().map(|name| sysfs.join(name)).collect(), is_whole })
        };
        assert_eq!(find("sda"), disk(Kind::Scsi, &["sda"], true));
        assert_eq!(find("nvme0n1"), disk(Kind::Nvme, &["nvme0n1"], true));
        assert_eq!(find("sda/sda1"), disk(Kind::Scsi, &["sda"], false));
        assert_eq!(find("dm-0"), disk(Kind::Scsi, &["sda", "sdb"], true));
        assert_eq!(find("dm-1"), disk(Kind::Scsi, &["sda", "sdb"], false));
        assert_eq!(find("dm-2"), disk(Kind::Scsi, &["sda"], false));
        for none in ["dm-3", "dm-4", "vda"] {
            assert!(find(none).is_err(), "{none}");
        }
        assert!(Disk::below(Path::new("/proc/self/exe")).is_err());
    }
}
