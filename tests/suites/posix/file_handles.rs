//! Tests file handles (NFS, `open_by_handle_at`). A handle outlives the mount, and the handle of a deleted file stays
//! stale.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup", "python3"]);
}

#[track_caller]
fn handles(verb: &str, dir: &Path, argument: impl AsRef<OsStr>) -> Outcome {
    let script = need::repository().join("tests/suites/posix/file_handles/handles.py");
    run("python3", ["-B".as_ref(), script.as_os_str(), verb.as_ref(), dir.as_os_str(), argument.as_ref()])
}

const MAKE: &str = r#"cd "$1"; mkdir -p d/e/f; echo 1 > file; echo 2 > d/file; echo 3 > d/e/f/file; ln -s file d/link; ln file d/second
    for i in $(seq 500); do echo $i > d/e/a-long-name-that-fills-leaves-$i; done"#;

#[test]
fn a_handle_opens_the_same_file_after_the_next_mount() {
    needs();
    let _watchdog = Watchdog::minutes("a_handle_opens_the_same_file_after_the_next_mount", 10);
    for (options, with_device) in [("single", false), ("single,transport=fuser", false), ("single", true)] {
        println!("{options}, block device: {with_device}");
        let scratch = Scratch::new("handles");
        let image = scratch.path("volume.img");
        let volume = Volume::make(image.clone(), "64M", &["-j", "1", "-J", "8M"]);
        let device = with_device.then(|| LoopDevice::attach(&image, &["--direct-io=on"]));
        let mounted = device.as_ref().map_or(volume.clone(), |device| Volume::existing(device.path().to_owned()));
        let (dir, list) = (scratch.path("mnt"), scratch.path("handles"));
        let mount = Mount::new(&mounted, &dir, options);
        bash(MAKE, [&dir]).ok();
        let made = handles("make", &dir, &list).ok().stdout;
        assert!(made.lines().count() > 500, "{made}");
        mount.umount();
        for options in [options, "single,ro", options] {
            let mount = Mount::new(&mounted, &dir, options);
            assert_eq!(handles("open", &dir, &list).ok().stdout, made, "{options}");
            // Opening by handle makes the kernel look up `..`. The reply must name the root by its fixed FUSE node ID,
            // or the kernel would create a second inode for it.
            let root = bash("cd \"$1\"; cat file; stat -c %h .", [&dir]).ok();
            assert_eq!(root.stdout, "1\n3\n");
            mount.umount();
        }
        drop(device);
        volume.assert_consistent();
    }
}

#[test]
fn a_handle_of_a_deleted_file_stays_stale_when_its_block_is_reused() {
    needs();
    let _watchdog = Watchdog::minutes("a_handle_of_a_deleted_file_stays_stale_when_its_block_is_reused", 10);
    let scratch = Scratch::new("stale");
    let volume = Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"]);
    let (dir, list) = (scratch.path("mnt"), scratch.path("handles"));
    let numbers = |dir: &Path| {
        let output = bash("cd \"$1\"; find . -mindepth 1 -printf '%i\n'", [dir]).ok().stdout;
        output.lines().map(str::to_owned).collect::<std::collections::BTreeSet<_>>()
    };
    let mount = Mount::new(&volume, &dir, "single");
    bash("cd \"$1\"; mkdir d; for i in $(seq 50); do echo old > d/$i; done", [&dir]).ok();
    handles("make", &dir, &list).ok();
    let old = numbers(&dir);
    bash("rm -r \"$1/d\"", [&dir]).ok();
    let stale = |dir: &Path| {
        let output = handles("open", dir, &list).ok().stdout;
        assert_eq!(output.lines().count(), 51);
        for line in output.lines() {
            assert!(line.ends_with(" Stale file handle"), "{line}");
        }
    };
    stale(&dir);
    mount.umount();
    let mount = Mount::new(&volume, &dir, "single");
    stale(&dir);
    bash("cd \"$1\"; mkdir d; for i in $(seq 200); do echo new > d/$i; done", [&dir]).ok();
    let again = numbers(&dir).intersection(&old).count();
    assert!(again > 20, "only {again} inodes are where others were: this proves little");
    stale(&dir);
    mount.umount();
    let mount = Mount::new(&volume, &dir, "single");
    stale(&dir);
    assert_eq!(bash("cat \"$1\"/d/* | sort -u", [&dir]).ok().stdout, "new\n");
    mount.umount();
    volume.assert_consistent();
}

/// A crash undoes the file's creation and every record of its inode number. The next file gets the same block, and must
/// not match the old handle.
#[test]
fn a_handle_of_a_file_lost_in_a_crash_opens_no_other_file() {
    needs();
    need::uncommitted_changes();
    let _watchdog = Watchdog::minutes("a handle of what a crash has undone", 10);
    let scratch = Scratch::new("undone");
    let volume = Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"]);
    let (dir, list) = (scratch.path("mnt"), scratch.path("handles"));
    let mount = Mount::new(&volume, &dir, "single,commit=600");
    bash("cd \"$1\"; echo old > file", [&dir]).ok();
    let number = |line: &str| line.split(' ').nth(1).unwrap().to_owned();
    let old = number(handles("make", &dir, &list).ok().stdout.trim());
    mount.kill();
    let mount = Mount::new(&volume, &dir, "single");
    assert_eq!(bash("cd \"$1\"; ls; echo new > file", [&dir]).ok().stdout, "");
    let new = number(handles("make", &dir, scratch.path("others")).ok().stdout.trim());
    assert_eq!(old, new, "this proves nothing: the new file is in another place");
    assert_eq!(handles("open", &dir, &list).ok().stdout, "file Stale file handle\n");
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn forged_handles_open_nothing() {
    needs();
    let _watchdog = Watchdog::minutes("forged_handles_open_nothing", 10);
    for options in ["single", "single,transport=fuser"] {
        let scratch = Scratch::new("forged");
        let volume = Volume::make(scratch.path("volume.img"), "24M", &["-j", "1", "-J", "8M"]);
        let dir = scratch.path("mnt");
        let mount = Mount::new(&volume, &dir, options);
        bash("cd \"$1\"; echo 1 > file", [&dir]).ok();
        // Tries each block of the volume and some beyond its end, each with three generations. The root's handle is
        // always valid.
        let output = handles("forge", &dir, "6200").ok().stdout;
        let opened = output.split("'opened': [").nth(1).and_then(|rest| rest.split(']').next()).unwrap_or_default();
        let number = bash("stat -c %i \"$1/file\"", [&dir]).ok().stdout;
        let allowed = ["1", number.trim()];
        assert!(opened.split(", ").all(|number| allowed.contains(&number)), "{output}");
        assert!(output.contains("'Stale file handle': 18"), "{output}");
        assert_eq!(bash("cat \"$1/file\"", [&dir]).ok().stdout, "1\n");
        mount.umount();
        volume.assert_consistent();
    }
}
