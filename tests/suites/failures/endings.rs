//! Tests the ways in which a mount ends, other than umount and SIGKILL: a signal, a forced unmount, the shutdown ioctl
//! and a failed device.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::load::{Load, Rules, check_recovered, create_skeleton, read_found};
use lunfs_tests::mount::{Mount, daemon_of, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::scratch::{self, Scratch};
use lunfs_tests::volume::{Kind, Volume, binary_named, kind};
use lunfs_tests::watchdog::{Watchdog, step};

const THREADS: u64 = 4;

/// Ends a mount under load with `end`, several times. Each time the daemon writes back its changes and leaves a clean
/// journal, and all data that fsync acknowledged survives.
fn ends_clean_under_load(name: &str, end: impl Fn(&Mount)) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2"]);
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in has no daemon");
        return;
    }
    let _watchdog = Watchdog::minutes("endings", 10);
    let seed = seed();
    println!("repeat with LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let scratch = Scratch::new(name);
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "1", "-J", "16M"]);
    let dir = scratch.path("mnt");
    let mount = Mount::foreground(&volume, &dir, "single");
    let mut histories = create_skeleton(&dir, THREADS);
    mount.umount();
    for round in 0..need::amounts(2, 6, 60) {
        let _step = step(&format!("round {round} of seed {seed}"));
        let mount = Mount::foreground(&volume, &dir, "single");
        let load = Load::start(histories, rng.next_u64(), &dir, u64::MAX);
        load.wait_for(rng.below(1000));
        load.expect_crash();
        end(&mount);
        let (status, log) = mount.wait_for_end();
        assert_eq!(status, Some(0), "the daemon ended with an error:\n{log}");
        histories = load.join();
        volume.assert_clean();

        let mount = Mount::foreground(&volume, &dir, "single");
        check_recovered(&mut histories, &read_found(&dir), Rules { unsynced_may_be_zero: false });
        mount.umount();
        volume.assert_clean();
    }
}

#[test]
fn a_signal_ends_a_busy_mount_cleanly() {
    ends_clean_under_load("signal", |mount| {
        let pid = rustix::process::Pid::from_raw(i32::try_from(mount.pid().unwrap()).unwrap()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    });
}

#[test]
fn a_forced_unmount_ends_a_busy_mount_cleanly() {
    ends_clean_under_load("force", |mount| {
        let outcome = run(binary_named("umount.lunfs"), ["-f".as_ref(), "-l".as_ref(), mount.dir().as_os_str()]);
        outcome.ok();
    });
}

/// A tmpfs for the image, which a test can fill.
struct BackingTmpfs<'a>(&'a Path);

impl<'a> BackingTmpfs<'a> {
    fn create(dir: &'a Path, size: &str) -> Self {
        fs::create_dir(dir).unwrap();
        Self::mount_on(dir, size)
    }

    fn mount_on(dir: &'a Path, size: &str) -> Self {
        run("mount", ["-t", "tmpfs", "-o", &format!("size={size}"), "host", dir.to_str().unwrap()]).ok();
        Self(dir)
    }

    fn grow(&self, size: &str) {
        run("mount", ["-o", &format!("remount,size={size}"), self.0.to_str().unwrap()]).ok();
    }
}

impl Drop for BackingTmpfs<'_> {
    fn drop(&mut self) {
        run("umount", ["-l".as_ref(), self.0.as_os_str()]);
    }
}

#[test]
fn a_device_that_fails_makes_the_node_withdraw() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mount", "umount"]);
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in does not withdraw");
        return;
    }
    let _watchdog = Watchdog::minutes("a_device_that_fails", 5);
    let scratch = Scratch::new("withdraw");
    let backing_dir = scratch.path("host");
    let backing = BackingTmpfs::create(&backing_dir, "64M");
    let volume = Volume::make(backing_dir.join("volume.img"), "400M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    let mount = Mount::foreground(&volume, &dir, "single");
    let mut kept = File::create(dir.join("kept")).unwrap();
    kept.write_all(b"acknowledged").unwrap();
    kept.sync_all().unwrap();

    // The tmpfs runs out of space, so a write to the device eventually fails.
    let mut big = File::create(dir.join("big")).unwrap();
    let piece = vec![1; 1 << 20];
    let failed = (0..200).find_map(|_| big.write_all(&piece).and_then(|()| big.sync_data()).err());
    assert_eq!(failed.expect("200 MiB do not fit into 64 MiB").raw_os_error(), Some(5), "EIO");

    // After the withdrawal every call fails. Only the unmount works, and it reports the cause.
    assert_eq!(fs::write(dir.join("later"), "x").unwrap_err().raw_os_error(), Some(5));
    assert_eq!(fs::read_dir(&dir).and_then(|mut entries| entries.next().unwrap()).unwrap_err().raw_os_error(), Some(5));
    drop((kept, big));
    let outcome = run(binary_named("umount.lunfs"), [&dir]).status_is(&[32]);
    assert_eq!(outcome.stderr.lines().count(), 1, "{}", outcome.stderr);
    assert!(outcome.stderr.contains("No space left on device"), "the line keeps the cause: {}", outcome.stderr);
    let (status, log) = mount.wait_for_end();
    assert_ne!(status, Some(0));
    let withdrawals: Vec<_> = log.lines().filter(|line| line.contains("withdrawn from the volume")).collect();
    assert_eq!(withdrawals.len(), 1, "one clear line:\n{log}");
    assert!(withdrawals[0].contains("No space left on device"), "{log}");

    // With free space, the next mount replays the journal and finds the acknowledged data.
    backing.grow("512M");
    mount_lunfs(volume.image(), &dir, "single").ok();
    assert_eq!(fs::read(dir.join("kept")).unwrap(), b"acknowledged");
    assert!(fs::metadata(dir.join("later")).is_err());
    run(binary_named("umount.lunfs"), [&dir]).ok();
    volume.assert_clean();
}

/// Sends FS_IOC_SHUTDOWN, as `xfs_io -x -c shutdown` does.
const SHUT_DOWN: &str = "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, bytes(4))";

#[test]
fn the_shutdown_ioctl_withdraws_and_keeps_earlier_changes() {
    need::root_and_fuse();
    need::tools(&["python3", "setpriv"]);
    let _watchdog = Watchdog::minutes("shutting down", 5);
    let scratch = Scratch::new("shutdown");
    let volume = Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"]);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "single,commit=3600");
    fs::write(mount.path("file"), "text").unwrap();
    let shut_down = ["python3".as_ref(), "-c".as_ref(), SHUT_DOWN.as_ref(), mount.dir().as_os_str()];
    let user = ["--reuid=1000".as_ref(), "--clear-groups".as_ref()];
    assert!(run("setpriv", user.into_iter().chain(shut_down)).status != 0, "only root may");
    run("python3", shut_down.into_iter().skip(1)).ok();
    assert_eq!(fs::write(mount.path("other"), "").unwrap_err().raw_os_error(), Some(5));
    run("umount", ["-l".as_ref(), mount.dir().as_os_str()]);
    let (status, log) = mount.wait_for_end();
    assert!(status != Some(0) && log.contains("shut down by an administrator"), "{status:?}: {log}");
    let mount = Mount::new(&volume, &scratch.path("mnt"), "single");
    assert_eq!(fs::read(mount.path("file")).unwrap(), b"text");
    mount.umount();
    volume.assert_clean();
}

/// strace stops the umount helper after umount(2), until another FUSE mount has the device number of the volume.
#[test]
fn umount_reports_a_failed_daemon_although_another_mount_has_taken_its_device_number() {
    const SCRIPT: &str = include_str!("endings/reused_number.sh");
    need::root_and_fuse();
    need::tools(&["mount", "mountpoint", "pgrep", "python3", "strace", "umount", "unshare"]);
    let _watchdog = Watchdog::minutes("a reused device number", 5);
    let scratch = Scratch::new("reused");
    let volume = Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"]);
    let mut arguments = ["--mount", "bash", "-c", SCRIPT, "bash", SHUT_DOWN].map(PathBuf::from).to_vec();
    arguments.extend(["mount.lunfs", "umount.lunfs"].map(binary_named));
    arguments.extend([volume.image().to_owned(), scratch.path("mnt"), scratch.path("others")]);
    assert!(run("unshare", arguments).status_is(&[32]).stderr.contains("shut down by an administrator"));
}

#[test]
fn commands_refuse_covered_aliased_and_detached_mounts_with_the_cause() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mount", "umount", "losetup"]);
    if kind() == Kind::Ext4 {
        println!("not run: this is about our own commands");
        return;
    }
    let _watchdog = Watchdog::minutes("commands_refuse_covered_aliased_and_detached_mounts_with_the_cause", 5);
    let scratch = Scratch::new("covered");
    let volume = Volume::make(scratch.path("volume.img"), "300M", &["-j", "1", "-J", "8M"]);
    let (dir, other) = (scratch.path("mnt"), scratch.path("other"));
    fs::create_dir(&other).unwrap();

    // An unmount by device is refused while another filesystem covers the mount point.
    let mount = Mount::foreground(&volume, &dir, "single");
    let cover = BackingTmpfs::mount_on(&dir, "1M");
    fs::write(dir.join("precious"), "of somebody else").unwrap();
    let outcome = run(binary_named("umount.lunfs"), [volume.image()]).status_is(&[32]);
    assert!(outcome.stderr.contains("mounted over it"), "{}", outcome.stderr);
    assert!(dir.join("precious").exists());
    drop(cover);

    // An image and its loop device count as the same disk, whichever is mounted first.
    let device = bash("losetup --find --show \"$1\"", [volume.image()]).ok().stdout.trim().to_owned();
    let outcome = mount_lunfs(Path::new(&device), &other, "single").status_is(&[32]);
    assert!(outcome.stderr.contains("in use"), "{}", outcome.stderr);
    mount.umount();
    mount_lunfs(Path::new(&device), &dir, "single").ok();
    let outcome = mount_lunfs(volume.image(), &other, "single").status_is(&[32]);
    assert!(outcome.stderr.contains("in use"), "{}", outcome.stderr);
    run(binary_named("umount.lunfs"), [&dir]).ok();
    run("losetup", ["-d", &device]).ok();
    volume.assert_clean();

    // The mount is lazily unmounted but still in use. The message must not name a mount point where nothing is mounted.
    let mount = Mount::foreground(&volume, &dir, "single");
    let used = File::create(dir.join("used")).unwrap();
    run(binary_named("umount.lunfs"), ["-l".as_ref(), dir.as_os_str()]).ok();
    let outcome = mount_lunfs(volume.image(), &dir, "single").status_is(&[32]);
    assert!(outcome.stderr.contains("cannot be seen from here"), "{}", outcome.stderr);
    drop(used);
    assert_eq!(mount.wait_for_end().0, Some(0));
    volume.assert_clean();
}

#[test]
fn a_daemon_raises_inherited_rlimits_and_a_mount_succeeds_right_after_its_kill() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "bash"]);
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in has no daemon");
        return;
    }
    let _watchdog = Watchdog::minutes("a_daemon_raises_inherited_rlimits_and_a_mount_succeeds_right_after_its_kill", 5);
    let scratch = Scratch::new("limits");
    let volume = Volume::make(scratch.path("volume.img"), "300M", &["-j", "1", "-J", "8M"]);
    let dir = scratch.path("mnt");
    fs::create_dir(&dir).unwrap();
    let limited = |limits: &str| {
        let script = format!("{limits}; umask 777; exec \"$1\" \"$2\" \"$3\" -o single");
        bash(&script, [binary_named("mount.lunfs").as_os_str(), volume.image().as_os_str(), dir.as_os_str()])
    };
    // The mount has to refuse if it may not raise the hard limit. In some containers even root may not.
    let outcome = limited("ulimit -f 64");
    if outcome.status == 0 {
        run(binary_named("umount.lunfs"), [&dir]).ok();
    } else {
        assert!(outcome.status_is(&[2]).stderr.contains("ulimit -f unlimited"));
    }
    limited("ulimit -S -f 64; ulimit -S -v 2000000").ok();
    fs::write(dir.join("big"), vec![7; 30 << 20]).unwrap();
    File::open(dir.join("big")).unwrap().sync_all().unwrap();
    for _ in 0..need::amount(5, 50) {
        // Mount again as soon as the old mount is dead, when some threads of the killed daemon may still exist.
        scratch::kill(daemon_of(volume.image()).unwrap());
        until("the mount is dead", Duration::from_secs(30), || rustix::fs::statfs(&dir).is_err());
        mount_lunfs(volume.image(), &dir, "single").ok();
        assert_eq!(fs::metadata(dir.join("big")).unwrap().len(), 30 << 20);
    }
    run(binary_named("umount.lunfs"), [&dir]).ok();
    volume.assert_clean();
}
