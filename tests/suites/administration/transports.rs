//! Tests both FUSE transports: every operation over each, the features of the native one, and volumes on block devices.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::{Mount, mount_lunfs, mountinfo, process_state};
use lunfs_tests::ops::every_operation;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, LoopDevice, Volume, kind};
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{data, need, tree};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, Timespec, Timestamps};

const WAIT_MAX: Duration = Duration::from_secs(60);

/// The values of `transport=`.
const TRANSPORTS: [&str; 2] = ["native", "fuser"];

/// Starts a test. Returns `None` when the suite runs on ext4.
fn needs(name: &'static str) -> Option<(Watchdog, Scratch)> {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "setpriv", "losetup"]);
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in has no transport");
        return None;
    }
    Some((Watchdog::minutes(name, 10), Scratch::new(name)))
}

fn volume(scratch: &Scratch, name: &str) -> Volume {
    Volume::make(scratch.path(name), "300M", &["-j", "1", "-J", "8M"])
}

/// The filesystem type and subtype of the topmost mount at `dir`.
fn fstype(dir: &Path) -> String {
    mountinfo().into_iter().rfind(|line| line.dir == dir).expect("it is mounted").fstype
}

#[test]
fn every_operation_works_over_both_transports() {
    let Some((_watchdog, scratch)) = needs("transports") else { return };
    let dir = scratch.path("mnt");
    for transport in TRANSPORTS {
        let volume = volume(&scratch, transport);
        let options = format!("single,transport={transport}");
        let mount = Mount::new(&volume, &dir, &options);
        every_operation(&dir);
        check_timestamps(&dir, true);
        large_requests(&dir);
        long_listings(&dir);
        let before = tree::read(&dir);
        mount.umount();
        volume.assert_clean();
        // Each transport reads the same tree.
        for reader in TRANSPORTS {
            let mount = Mount::new(&volume, &dir, &format!("single,transport={reader}"));
            tree::assert_same(&format!("written over {transport}, read over {reader}"), &before, &tree::read(&dir));
            check_timestamps(&dir, false);
            mount.umount();
        }
        volume.assert_clean();
    }
}

/// Checks extreme timestamps, after setting them if `set`: fractional ones before 1970, and the earliest and latest.
/// Those two have no fraction, because the kernel would drop it.
fn check_timestamps(dir: &Path, set: bool) {
    for (index, (sec, nsec)) in
        [(-2, 500_000_000), (i64::MIN, 0), (i64::MIN + 1, 1), (-1, 999_999_999), (i64::MAX, 0)].into_iter().enumerate()
    {
        let path = dir.join(format!("time{index}"));
        if set {
            File::create(&path).unwrap();
            let time = Timespec { tv_sec: sec, tv_nsec: nsec };
            let timestamps = Timestamps { last_access: time, last_modification: time };
            rustix::fs::utimensat(CWD, &path, &timestamps, AtFlags::empty()).unwrap();
        }
        let meta = path.metadata().unwrap();
        assert_eq!((meta.mtime(), meta.mtime_nsec()), (sec, nsec));
        assert_eq!((meta.atime(), meta.atime_nsec()), (sec, nsec));
    }
}

/// Reads and writes lengths around the one from which the native transport passes a buffer on instead of copying it,
/// and lengths that need several requests.
fn large_requests(dir: &Path) {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(dir.join("large")).unwrap();
    for (round, len) in [131_071_usize, 131_072, 131_073, 1 << 20, (1 << 20) + 1, 5_000_000, 3].into_iter().enumerate()
    {
        let (seed, offset) = (round as u64, round as u64 * 6_000_000);
        file.write_all_at(&data::bytes(seed, 0, len), offset).unwrap();
        let mut read = vec![0; len];
        file.read_exact_at(&mut read, offset).unwrap();
        assert_eq!(data::first_difference(seed, 0, &read), None, "{len} bytes");
    }
    // Also read past the page cache.
    let direct = i32::try_from(OFlags::DIRECT.bits()).unwrap();
    let file = File::options().read(true).custom_flags(direct).open(dir.join("large")).unwrap();
    let mut buffer = block::device::IoBuf::zeroed(4 << 20);
    file.read_exact_at(&mut buffer, 0).unwrap();
    assert_eq!(data::first_difference(0, 0, &buffer[..131_071]), None);
    assert!(buffer[131_071..].iter().all(|byte| *byte == 0), "the hole between");
}

/// Lists names of all lengths, so that READDIR replies end at every offset.
fn long_listings(dir: &Path) {
    let many = dir.join("listing");
    fs::create_dir(&many).unwrap();
    for index in 0..3000_usize {
        File::create(many.join(format!("{index:0width$}", width = 4 + index % 252))).unwrap();
    }
    let mut numbers: Vec<usize> =
        fs::read_dir(&many).unwrap().map(|name| name.unwrap().file_name().to_str().unwrap().parse().unwrap()).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(0..3000));
    // `ls -l` also needs the attributes, from READDIRPLUS or GETATTR.
    let outcome = run("ls", ["-lU".as_ref(), many.as_os_str()]).ok();
    assert_eq!(outcome.stdout.lines().count(), 3001);
}

#[test]
fn a_tmpfile_and_a_whiteout_survive_a_kill_after_syncfs_over_both_transports() {
    need::linux_at_least((6, 1), "O_TMPFILE on FUSE");
    let Some((_watchdog, scratch)) = needs("tmpfile") else { return };
    let dir = scratch.path("mnt");
    let (old, new) = (dir.join("old"), dir.join("new"));
    for transport in TRANSPORTS {
        let volume = volume(&scratch, transport);
        let mount = Mount::foreground(&volume, &dir, &format!("single,commit=3600,transport={transport}"));
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(&dir, flags, Mode::RUSR).unwrap());
        file.write_all_at(b"content", 0).unwrap();
        let unnamed = format!("/proc/self/fd/{}", file.as_raw_fd());
        rustix::fs::linkat(CWD, unnamed, CWD, &old, AtFlags::SYMLINK_FOLLOW).unwrap();
        drop(file);
        rustix::fs::renameat_with(CWD, &old, CWD, &new, RenameFlags::WHITEOUT).unwrap();
        rustix::fs::syncfs(File::open(&dir).unwrap()).unwrap();
        mount.kill();
        let mount = Mount::new(&volume, &dir, "single");
        assert_eq!(fs::read(&new).unwrap(), b"content", "{transport}");
        assert!(fs::metadata(&old).unwrap().file_type().is_char_device(), "{transport}");
        mount.umount();
        volume.assert_consistent();
    }
}

#[test]
fn both_transports_mount_a_device_as_fuseblk() {
    let Some((_watchdog, scratch)) = needs("device") else { return };
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    for transport in ["native", "fuser", "native"] {
        let options = format!("single,transport={transport}");
        let mount = Mount::new(&volume, &dir, &options);
        assert_eq!(fstype(&dir), "fuseblk.lunfs");
        write_read_and_remove(&dir, transport);
        // A second mount is refused: the kernel would reuse the superblock of the first.
        let second = mount_lunfs(volume.image(), &scratch.path("mnt"), &options);
        assert!(second.status == 32 && second.stderr.contains("already mounted"), "{}", second.text());
        // No other program can open the device exclusively either.
        let outcome = run("mkfs.ext4", ["-q".as_ref(), volume.image().as_os_str()]);
        assert_ne!(outcome.status, 0, "mkfs on a mounted device");
        mount.umount();
        volume.assert_clean();
    }
    drop(device);
    let mount = Mount::new(&image, &dir, "single,transport=native");
    assert_eq!(fstype(&dir), "fuseblk.lunfs");
    mount.umount();
    image.assert_clean();
}

fn write_read_and_remove(dir: &Path, name: &str) {
    let path = dir.join(name);
    fs::write(&path, data::bytes(1, 0, 2_000_000)).unwrap();
    assert_eq!(fs::read(&path).unwrap(), data::bytes(1, 0, 2_000_000));
    fs::remove_file(&path).unwrap();
}

#[test]
fn umount_of_a_device_waits_without_a_helper() {
    let Some((_watchdog, scratch)) = needs("umount-device") else { return };
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    for round in 0..5 {
        let mount = Mount::new(&volume, &dir, "single,transport=native,commit=3600");
        let pid = mount.pid().unwrap();
        for index in 0..50 {
            fs::write(dir.join(format!("{round}.{index}")), data::bytes(index, 0, 100_000)).unwrap();
        }
        // Not umount(8), which would run the umount helper.
        rustix::mount::unmount(&dir, rustix::mount::UnmountFlags::empty()).unwrap();
        volume.assert_clean();
        until("the daemon has ended", WAIT_MAX, || matches!(process_state(pid), None | Some('Z')));
        drop(mount);
    }
}

/// FIBMAP, which `filefrag -B` uses, returns the device blocks that contain the file's data.
#[test]
fn fibmap_returns_the_device_blocks_of_a_file() {
    const SCRIPT: &str = r#"
import fcntl, os, struct, sys
file, disk = os.open(sys.argv[1], os.O_RDONLY), os.open(sys.argv[2], os.O_RDONLY | os.O_DIRECT)
size, = struct.unpack("i", fcntl.ioctl(file, 2, struct.pack("i", 0)))
import mmap
page = mmap.mmap(-1, 4096)
for at in (0, 4096, 40960, 299008 // 4096 * 4096):
    block, = struct.unpack("i", fcntl.ioctl(file, 1, struct.pack("i", at // size)))
    assert block > 0 and os.preadv(disk, [page], block * size) == 4096
    part = os.pread(file, 4096, at)
    assert part and page[:len(part)] == part, at
print("hole", *struct.unpack("i", fcntl.ioctl(file, 1, struct.pack("i", (1 << 20) // size))))
"#;
    need::linux_at_least((6, 18), "a writable mount without an anchor");
    let Some((_watchdog, scratch)) = needs("fibmap") else { return };
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    let mount = Mount::new(&volume, &dir, "single,transport=native");
    let path = dir.join("file");
    fs::write(&path, data::bytes(1, 0, 300_000)).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    file.set_len(2 << 20).unwrap();
    file.sync_all().unwrap();
    let outcome = run("python3", ["-c".as_ref(), SCRIPT.as_ref(), path.as_os_str(), volume.image().as_os_str()]).ok();
    assert_eq!(outcome.stdout, "hole 0\n");
    drop(file);
    mount.umount();
    volume.assert_clean();
}

#[test]
fn syncfs_reaches_the_daemon_of_a_device() {
    let Some((_watchdog, scratch)) = needs("syncfs") else { return };
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    let mount = Mount::new(&volume, &dir, "single,transport=native,commit=3600");
    fs::write(dir.join("kept"), data::bytes(1, 0, 300_000)).unwrap();
    rustix::fs::syncfs(File::open(&dir).unwrap()).unwrap();
    mount.kill();
    let mount = Mount::new(&volume, &dir, "single,transport=native");
    assert_eq!(fstype(&dir), "fuseblk.lunfs", "the dead mount has been cleared away");
    assert_eq!(fs::read(dir.join("kept")).unwrap(), data::bytes(1, 0, 300_000));
    mount.umount();
    volume.assert_clean();
}

#[test]
fn a_dead_mount_that_is_still_in_use_does_not_stop_the_next_one() {
    let Some((_watchdog, scratch)) = needs("dead-device") else { return };
    need::tools(&["mount"]);
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    let mount = Mount::new(&volume, &dir, "single,transport=native");
    fs::write(dir.join("file"), "content").unwrap();
    let open = File::open(dir.join("file")).unwrap();
    open.sync_all().unwrap();
    mount.kill();
    // The kernel keeps the old superblock, and its claim on the device, as long as a file is open.
    let mount = Mount::new(&volume, &dir, "single,transport=native");
    assert_eq!(fstype(&dir), "fuseblk.lunfs");
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "content");
    mount.umount();
    drop(open);
    let mount = Mount::new(&volume, &dir, "single,transport=native");
    assert_eq!(fstype(&dir), "fuseblk.lunfs");
    mount.umount();
    volume.assert_clean();
}

#[test]
fn a_signal_ends_the_mount_of_a_device() {
    let Some((_watchdog, scratch)) = needs("signal-device") else { return };
    let image = volume(&scratch, "volume.img");
    let device = LoopDevice::attach(image.image(), &[]);
    let (volume, dir) = (Volume::existing(device.path().to_owned()), scratch.path("mnt"));
    for in_use in [false, true] {
        let mount = Mount::new(&volume, &dir, "single,transport=native,commit=3600");
        let pid = mount.pid().unwrap();
        fs::write(dir.join("file"), "content").unwrap();
        let open = in_use.then(|| File::open(dir.join("file")).unwrap());
        let process = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
        rustix::process::kill_process(process, rustix::process::Signal::TERM).unwrap();
        until("the daemon has ended", WAIT_MAX, || matches!(process_state(pid), None | Some('Z')));
        assert!(mountinfo().iter().all(|line| line.dir != dir), "nothing is mounted any more");
        drop((open, mount));
        volume.assert_clean();
    }
}
