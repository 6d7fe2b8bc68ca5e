//! Looks in sysfs for layers under the volume that give each host its own view of the disk.

use std::path::{Path, PathBuf};

use node::linux::layers::{DeviceStack, PrivateLayer};

use super::Finding;
use crate::text::escape;

const CHECK: &str = "storage";
/// The bit of `exclusive-lock` among the features of an RBD image.
const RBD_EXCLUSIVE_LOCK: u64 = 1 << 2;

/// `is_single`: the volume is used in single-node mode.
pub(super) fn check(path: &Path, is_single: bool) -> Vec<Finding> {
    let Some(stack) = DeviceStack::of(path) else {
        return vec![Finding::skipped(CHECK, "The volume is an image file, so the layers under it are not visible.")];
    };
    check_stack(Path::new("/"), &stack, is_single)
}

/// `root` contains `sys` and `proc`.
fn check_stack(root: &Path, stack: &DeviceStack, is_single: bool) -> Vec<Finding> {
    let disks = stack.devices();
    if disks.is_empty() {
        return vec![Finding::skipped(CHECK, "The device is not listed in /sys.")];
    }
    let mut findings: Vec<Finding> = stack.private_layers().iter().map(|layer| private(layer, is_single)).collect();
    findings.extend(disks.iter().filter_map(|disk| check_disk(root, disk)));
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "No caching or replicating layer is visible under the device."));
    }
    findings.extend(disks.iter().filter_map(|disk| super::multipath::check(disk)));
    findings
}

fn private(layer: &PrivateLayer, is_single: bool) -> Finding {
    if layer.is_identified() && !is_single {
        Finding::problem(CHECK, layer.to_string(), layer.remedy())
    } else {
        Finding::warning(CHECK, layer.to_string(), layer.remedy())
    }
}

fn name(disk: &Path) -> String {
    escape(disk.file_name().unwrap_or_default().as_encoded_bytes())
}

fn read(path: PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn check_disk(root: &Path, disk: &Path) -> Option<Finding> {
    let name = name(disk);
    if let Some(minor) = name.strip_prefix("drbd") {
        return Some(drbd(&name, minor, &read(root.join("proc/drbd"))));
    }
    if let Some(id) = name.strip_prefix("rbd") {
        return Some(rbd(&name, &read(root.join("sys/bus/rbd/devices").join(id).join("features"))));
    }
    let (detail, remedy) = if name.starts_with("loop") && read(disk.join("loop/dio")) == "0" {
        ("uses this host's page cache, so other hosts cannot share it", "Attach it with losetup --direct-io=on.")
    } else if name.starts_with("nbd") {
        ("may be cached by its server process", "Use qemu-nbd --cache=none, or rbd-nbd with rbd_cache = false.")
    } else if name.starts_with("vd") || read(disk.join("device/vendor")) == "QEMU" {
        (
            "is a virtual disk, whose cache mode a guest cannot see",
            "Verify on the hypervisor that it is shareable with cache=none. On Ceph, also disable exclusive-lock.",
        )
    } else {
        return None;
    };
    Some(Finding::warning(CHECK, format!("{name} {detail}."), remedy))
}

/// `status` is `/proc/drbd`, which lists devices only in DRBD 8: `0: cs:Connected ro:… ds:… C r-----`.
fn drbd(name: &str, minor: &str, status: &str) -> Finding {
    let remedy = "Verify with 'drbdsetup show --show-defaults': protocol C and fencing resource-and-stonith.";
    let mut lines = status.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let fields = lines.find(|fields| fields.first().and_then(|first| first.strip_suffix(':')) == Some(minor));
    match fields.as_deref().unwrap_or_default() {
        [_, _, _, _, protocol @ ("A" | "B"), ..] => {
            Finding::problem(CHECK, format!("{name} replicates asynchronously (protocol {protocol})."), remedy)
        }
        [_, "cs:StandAlone", ..] => Finding::problem(
            CHECK,
            format!("{name} is disconnected from its peer, so the two copies can diverge."),
            "Unmount on one host, resolve any split brain, and run drbdadm connect.",
        ),
        _ => Finding::warning(CHECK, format!("{name} diverges after a network split unless DRBD fences."), remedy),
    }
}

fn rbd(name: &str, features: &str) -> Finding {
    let remedy = "Unmap it and run: rbd feature disable IMAGE fast-diff object-map exclusive-lock";
    match features.strip_prefix("0x").and_then(|digits| u64::from_str_radix(digits, 16).ok()) {
        Some(bits) if bits & RBD_EXCLUSIVE_LOCK == 0 => Finding::ok(CHECK, format!("{name} has no exclusive-lock.")),
        Some(_) => Finding::problem(CHECK, format!("{name} has exclusive-lock, which moves with each write."), remedy),
        None => {
            Finding::warning(CHECK, format!("{name} may have exclusive-lock; its features are unreadable."), remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::*;

    #[test]
    fn layers_are_found_under_partitions_and_mapped_devices() {
        let root = std::env::temp_dir().join(format!("lunfs-doctor-sysfs-{}", std::process::id()));
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            std::fs::write(root.join(path), text).unwrap();
        };
        let stack = |upper: &str, lower: &str| {
            let slaves = root.join("sys").join(upper).join("slaves");
            std::fs::create_dir_all(&slaves).unwrap();
            std::os::unix::fs::symlink(root.join("sys").join(lower), slaves.join(lower.replace('/', "-"))).unwrap();
        };
        write("sys/rbd0/rbd0p1/partition", "1\n");
        write("sys/bus/rbd/devices/0/features", "0x000000000000003d\n");
        write("sys/vda/size", "1\n");
        write("sys/sda/device/vendor", "LIO-ORG \n");
        stack("dm-0", "rbd0/rbd0p1");
        stack("dm-0", "dm-0");
        write("sys/dm-0/dm/uuid", "part1-1\n");
        stack("drbd1", "vda");
        write("sys/md0/md/level", "raid1\n");
        let verdicts = |top: &str, is_single| -> Vec<Verdict> {
            let findings = check_stack(&root, &DeviceStack::in_sysfs(&root.join("sys").join(top)), is_single);
            findings.iter().map(|finding| finding.verdict).collect()
        };
        let found = ["dm-0", "drbd1", "vda", "sda", "missing"].map(|top| verdicts(top, false));
        let mirror = [false, true].map(|is_single| verdicts("md0", is_single));
        std::fs::remove_dir_all(&root).unwrap();
        let expected = [Verdict::Problem, Verdict::Warning, Verdict::Warning, Verdict::Ok, Verdict::Skipped];
        assert_eq!(found, expected.map(|verdict| vec![verdict]));
        assert_eq!(mirror, [[Verdict::Problem], [Verdict::Warning]]);
    }

    #[test]
    fn drbd_and_rbd_settings_are_checked() {
        let status = "version: 8.4.11 (api:1/proto:86-101)\n 0: cs:Connected ro:Primary/Primary ds:UpToDate/UpToDate C r-----\n    \
                      ns:0 nr:0\n 1: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate A r-----\n\
                      10: cs:StandAlone ro:Primary/Unknown ds:UpToDate/DUnknown   r-----\n";
        let verdicts = ["0", "1", "10", "2"].map(|minor| drbd("drbd", minor, status).verdict);
        assert_eq!(verdicts, [Verdict::Warning, Verdict::Problem, Verdict::Problem, Verdict::Warning]);
        let verdicts = ["0x1", "0x5", "", "0xg"].map(|features| rbd("rbd0", features).verdict);
        assert_eq!(verdicts, [Verdict::Ok, Verdict::Problem, Verdict::Warning, Verdict::Warning]);
    }
}
