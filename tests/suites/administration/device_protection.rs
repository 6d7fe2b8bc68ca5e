//! A mounted device is busy for other programs, and a read-only mount leaves a VHDX file unchanged.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::{LoopDevice, Volume, binary_named};
use lunfs_tests::watchdog::Watchdog;

const WAIT_MAX: Duration = Duration::from_secs(120);

fn begin(name: &'static str) -> (Watchdog, Scratch) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup", "wipefs"]);
    (Watchdog::minutes(name, 10), Scratch::new(name))
}

fn open_exclusively(device: &Path) -> std::io::Result<File> {
    File::options().read(true).custom_flags(libc::O_EXCL).open(device)
}

#[test]
fn a_device_is_busy_until_its_last_local_node_unmounts() {
    let (_watchdog, scratch) = begin("device-busy");
    let image = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8M"]);
    let device = LoopDevice::attach(image.image(), &[]);
    let volume = Volume::existing(device.path().to_owned());
    let assert_busy = || assert_ne!(run("wipefs", ["-a".as_ref(), device.path()]).status, 0, "wipefs erased it");

    let first = Mount::foreground(&volume, &scratch.path("a"), "node=a");
    assert_busy();
    let second = Mount::foreground(&volume, &scratch.path("b"), "node=b");
    first.umount();
    assert_busy();
    let third = Mount::foreground(&volume, &scratch.path("c"), "node=c");
    second.umount();
    assert_busy();
    third.umount();

    // Conversely, a device that another program holds is not mounted.
    let mut holder = None;
    until("the device is free", WAIT_MAX, || {
        holder = open_exclusively(device.path()).ok();
        holder.is_some()
    });
    let refused = mount_lunfs(device.path(), &scratch.path("a"), "node=a").status_is(&[32]);
    assert!(refused.stderr.contains("in use"), "{}", refused.stderr);
    drop(holder);
    volume.assert_clean();
}

/// A fixed VHDX file whose volume has the file `hello`.
fn vhdx(scratch: &Scratch) -> Volume {
    let path = scratch.path("disk.vhdx");
    block::vhdx::create(&path, 128 << 20, block::vhdx::VhdxKind::Fixed, 512).unwrap();
    bash("\"$1\" -q -j 2 -J 8M \"$2\"", [&binary_named("mkfs.lunfs"), &path]).ok();
    let volume = Volume::existing(path);
    let mount = Mount::new(&volume, &scratch.path("a"), "single");
    fs::write(mount.path("hello"), "text").unwrap();
    mount.umount();
    volume
}

#[test]
fn read_only_access_leaves_a_vhdx_file_unchanged() {
    let (_watchdog, scratch) = begin("vhdx-read-only");
    let volume = vhdx(&scratch);
    let checksum = || run("cksum", [volume.image()]).ok().stdout;
    let before = checksum();
    for options in ["ro", "single,ro"] {
        let mount = Mount::new(&volume, &scratch.path("a"), options);
        assert_eq!(fs::read(mount.path("hello")).unwrap(), b"text");
        mount.umount();
        assert_eq!(checksum(), before, "{options}");
    }
    run(binary_named("lunfs"), ["journals".as_ref(), volume.image()]).ok();
    assert_eq!(checksum(), before, "lunfs journals");
}

#[test]
fn a_read_only_vhdx_mount_joins_the_cluster_when_a_writer_mounts() {
    let (_watchdog, scratch) = begin("vhdx-joins");
    let (volume, dir) = (vhdx(&scratch), scratch.path("a"));
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    mount_lunfs(volume.image(), &dir, "ro,node=reader").ok();
    let writer = Mount::foreground(&volume, &scratch.path("b"), "node=writer");
    fs::write(writer.path("new"), "more").unwrap();
    until("the reader sees the new file", WAIT_MAX, || fs::read(dir.join("new")).is_ok_and(|text| text == b"more"));
    let late = Mount::foreground(&volume, &scratch.path("c"), "ro,node=late");
    assert_eq!(fs::read(late.path("new")).unwrap(), b"more");
    late.umount();
    run(binary_named("umount.lunfs"), [&dir]).ok();
    writer.umount();
}

#[test]
fn no_command_writes_to_the_parent_of_a_checkpoint_or_to_a_vhd_set() {
    let (_watchdog, scratch) = begin("vhdx-checkpoint");
    let (volume, dir) = (vhdx(&scratch), scratch.path("a"));
    let _mounted = Guard::new(Leftover::Mount(dir.clone()));
    let dry_run = |image: &Path| run(binary_named("mount.lunfs"), ["-f".as_ref(), "-oro".as_ref(), image, &dir]);
    let lunfs = |words: &str| bash(&format!("\"$1\" {words}"), [need::lunfs(), volume.image(), &dir]);
    for name in ["disk2_0A1B.avhdx", "disk_2.vhdx", "disk_2_0A1B.avhdx"] {
        fs::write(scratch.path(name), "").unwrap();
    }
    assert_eq!(dry_run(volume.image()).ok().stderr, "", "the checkpoints of other disks");
    lunfs("label $2 mine").ok();

    fs::write(scratch.path("disk_0A1B.avhdx"), "").unwrap();
    let checksum = || run("cksum", [volume.image()]).ok().stdout;
    let before = checksum();
    for words in [
        "mount $2 $3",
        "mount -o single $2 $3",
        "fsck -fy $2",
        "label $2 other",
        "uuid $2 random",
        "journals $2 add",
        "key rotate $2",
        "fence set $2 reservation",
        "adopt $2",
        "release --to lock_nolock $2",
        "mkfs -f $2",
    ] {
        let outcome = lunfs(words);
        assert!(outcome.status != 0 && outcome.text().contains("disk_0A1B.avhdx"), "{words}: {}", outcome.text());
    }
    lunfs("fsck -n $2").ok();
    assert!(lunfs("mount -o ro $2 $3").ok().stderr.contains("as it was before the checkpoint"));
    assert_eq!(fs::read(dir.join("hello")).unwrap(), b"text");
    lunfs("umount $3").ok();
    assert_eq!(checksum(), before);

    fs::write(scratch.path("set.vhds"), vec![0; 1 << 20]).unwrap();
    let refusal = dry_run(&scratch.path("set.vhds")).status_is(&[32]).stderr;
    assert!(refusal.contains("VHD Set"), "{refusal}");
}
