//! Reads the RAID stripe geometry of a block device from sysfs.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use mkfs::stripe::Stripe;

/// `None`: `device` is no block device, or reports no stripes that resource groups can be aligned to.
pub(super) fn stripe(device: &Path) -> Option<Stripe> {
    let number = std::fs::metadata(device).ok().filter(|metadata| metadata.file_type().is_block_device())?.rdev();
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    in_sysfs(Path::new(&format!("/sys/dev/block/{major}:{minor}")))
}

fn in_sysfs(device: &Path) -> Option<Stripe> {
    let number = |name: &str| std::fs::read_to_string(device.join(name)).ok()?.trim().parse::<u64>().ok();
    // A partition has the queue of its disk, and its own offset.
    let limit = |name| number(&format!("queue/{name}")).or_else(|| number(&format!("../queue/{name}")));
    let unit = limit("minimum_io_size")?;
    let width = limit("optimal_io_size")?;
    // Plain disks report their sector as the minimum. The offset is -1 if no offset suits all the disks below.
    Stripe::new(unit, width, number("alignment_offset")?).filter(|_| limit("physical_block_size") < Some(unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plausible_io_sizes_are_a_stripe() {
        let disk = tempfile::tempdir().unwrap();
        let write = |name: &str, number: i64| {
            let path = disk.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{number}\n")).unwrap();
        };
        write("queue/physical_block_size", 4096);
        write("alignment_offset", 0);
        for (minimum, optimal, is_stripe) in [
            (4096, 0, false),
            (4096, 1 << 20, false),
            (65_536, 0, false),
            (65_536, 33_553_920, false),
            (65_536, 196_608, true),
        ] {
            write("queue/minimum_io_size", minimum);
            write("queue/optimal_io_size", optimal);
            assert_eq!(in_sysfs(disk.path()).is_some(), is_stripe, "{minimum} {optimal}");
        }
        for (offset, stripe) in [(8192, Stripe::new(65_536, 196_608, 8192)), (3584, None), (-1, None)] {
            write("sda1/alignment_offset", offset);
            assert_eq!(in_sysfs(&disk.path().join("sda1")), stripe, "{offset}");
        }
    }
}
