//! Tests fstrim(8) and `-o discard` on image files and block devices. Free blocks are discarded, and used blocks keep
//! their data.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "fstrim", "losetup", "setpriv", "sha256sum"]);
}

/// The bytes that the host's filesystem has allocated to the image.
fn allocated_bytes(image: &Path) -> u64 {
    std::fs::metadata(image).unwrap().blocks() * 512
}

/// Runs fstrim, and returns the number of bytes that it reports as trimmed.
#[track_caller]
fn fstrim(dir: &Path) -> u64 {
    let output = run("fstrim", ["-v".as_ref(), dir.as_os_str()]).ok().stdout;
    // DIR: 12.3 MiB (12345678 bytes) trimmed
    let bytes = output.split('(').nth(1).and_then(|rest| rest.split(' ').next()).unwrap_or_else(|| panic!("{output}"));
    bytes.parse().unwrap()
}

const FILL: &str = "cd \"$1\"; head -c 40M /dev/urandom > kept; head -c 60M /dev/urandom > gone; sync -f .; sync kept gone; sha256sum kept";

#[test]
fn fstrim_discards_free_space_only_once() {
    needs();
    let _watchdog = Watchdog::minutes("fstrim_discards_free_space_only_once", 10);
    for (options, with_device) in [("single", false), ("single,transport=fuser", false), ("single", true)] {
        println!("{options}, block device: {with_device}");
        let scratch = Scratch::new("fstrim");
        let image = scratch.path("volume.img");
        let volume = Volume::make(image.clone(), "200M", &["-j", "1", "-J", "8M"]);
        let device = with_device.then(|| LoopDevice::attach(&image, &["--direct-io=on"]));
        let mounted = device.as_ref().map_or(volume.clone(), |device| Volume::existing(device.path().to_owned()));
        let dir = scratch.path("mnt");
        let mount = Mount::new(&mounted, &dir, options);
        let sum = bash(FILL, [&dir]).ok().stdout;
        assert!(allocated_bytes(&image) > 100 << 20);
        bash("cd \"$1\"; rm gone; sync kept", [&dir]).ok();
        let first = fstrim(&dir);
        assert!(first > 140 << 20, "{first}");
        assert!(allocated_bytes(&image) < 60 << 20, "{}", allocated_bytes(&image));
        assert_eq!(fstrim(&dir), 0);
        assert_eq!(bash("cd \"$1\"; sha256sum kept", [&dir]).ok().stdout, sum);
        bash("chmod 755 \"$1\"", [&dir]).ok();
        let unprivileged = bash("setpriv --reuid=1000 --regid=1000 --clear-groups fstrim -v \"$1\"", [&dir]);
        assert_ne!(unprivileged.status, 0);
        mount.umount();
        let mount = Mount::new(&mounted, &dir, options);
        assert_eq!(fstrim(&dir), 0, "what is trimmed stands on the disk");
        assert_eq!(bash("cd \"$1\"; sha256sum kept", [&dir]).ok().stdout, sum);
        mount.umount();
        drop(device);
        volume.assert_consistent();
    }
}

#[test]
fn a_mount_with_discard_discards_freed_blocks() {
    needs();
    let _watchdog = Watchdog::minutes("a_mount_with_discard_discards_freed_blocks", 10);
    let scratch = Scratch::new("discard");
    let image = scratch.path("volume.img");
    let volume = Volume::make(image.clone(), "200M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    for (options, discards) in [("single,commit=1", false), ("single,discard,commit=1", true)] {
        let mount = Mount::new(&volume, &dir, options);
        let sum = bash(FILL, [&dir]).ok().stdout;
        let full = allocated_bytes(&image);
        bash("cd \"$1\"; rm gone; sync kept", [&dir]).ok();
        if discards {
            until("the image is smaller", Duration::from_secs(60), || allocated_bytes(&image) < full - (50 << 20));
        }
        // A block that is freed and then allocated again keeps its new content.
        let churn =
            "cd \"$1\"; for i in $(seq $2); do cp kept copy; cmp kept copy || exit 1; rm copy; done; sha256sum kept";
        assert_eq!(bash(churn, [&*dir, need::amounts("4", "30", "30").as_ref()]).ok().stdout, sum);
        mount.umount();
        volume.assert_consistent();
        assert_eq!(allocated_bytes(&image) < full - (50 << 20), discards, "{options}");
    }
}
