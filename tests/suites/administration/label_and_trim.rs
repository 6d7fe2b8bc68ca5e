//! Tests `lunfs label` and `lunfs trim` on mounts and on devices, as root and as an unprivileged user.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch, forget};
use lunfs_tests::tree::hash_file;
use lunfs_tests::volume::{LoopDevice, Volume, binary_named, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mkfs.gfs2", "mkfs.ext4", "blkid", "losetup", "setpriv", "python3"]);
}

#[track_caller]
fn lunfs<A: AsRef<OsStr>>(words: impl IntoIterator<Item = A>) -> Outcome {
    run(binary_named("lunfs"), words)
}

#[track_caller]
fn label(spec: &Path, words: &[&str]) -> Outcome {
    lunfs(["label".as_ref(), spec.as_os_str()].into_iter().chain(words.iter().map(OsStr::new)))
}

/// The label, from the JSON output of `lunfs label`.
#[track_caller]
fn label_of(spec: &Path) -> String {
    let json = label(spec, &["--json"]).ok().stdout;
    let value: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(value["output_version"], 1, "{json}");
    value["label"].as_str().unwrap().to_owned()
}

/// Asserts exit status 1 and a single line on standard error that contains each of `words`.
#[track_caller]
fn assert_refused(outcome: &Outcome, words: &[&str]) {
    assert_eq!((outcome.status, outcome.stderr.lines().count()), (1, 1), "{}: {}", outcome.line, outcome.text());
    for word in words {
        assert!(outcome.stderr.contains(word), "{}: {}", outcome.line, outcome.stderr);
    }
}

#[test]
fn a_label_is_shown_and_changed_on_mounts_and_on_devices() {
    needs();
    let _watchdog = Watchdog::minutes("a_label_is_shown_and_changed", 10);
    let scratch = Scratch::new("label");
    let image = scratch.path("volume.img");
    let volume = Volume::make(image.clone(), "64M", &["-j", "1", "-J", "8M", "-L", "first"]);
    let dir = scratch.path("mnt");
    assert_eq!(label_of(&image), "first");
    assert_eq!(label(&image, &["second"]).ok().stdout.trim(), "label              second");
    volume.assert_consistent();
    let blkid = || run("blkid", ["-p", "-s", "LABEL", "-o", "value", image.to_str().unwrap()]).stdout.trim().to_owned();
    assert_eq!(blkid(), "second");

    let mount = Mount::new(&volume, &dir, "single");
    assert_eq!([label_of(&dir), label_of(&image)], ["second"; 2]);
    label(&dir, &["by its directory"]).ok();
    assert_eq!([label_of(&dir), label_of(&image)], ["by its directory"; 2]);
    label(&image, &["by volume.img"]).ok();
    assert_eq!([label_of(&dir), label_of(&image)], ["by volume.img"; 2]);
    let df = lunfs(["df".as_ref(), "--json".as_ref(), dir.as_os_str()]).ok().stdout;
    assert!(df.contains("\"by volume.img\""), "{df}");
    assert_refused(&label(&dir, &[&"x".repeat(64)]), &["64 bytes", "at most 63"]);
    // `lunfs label` and mkfs refuse the same labels with the same message. The ioctl refuses them with EINVAL.
    for odd in ["two\nlines", "a/b", "a\"b", "a\\b", "x".repeat(64).as_str()] {
        let ours = label(&dir, &[odd]).stderr;
        let (_, words) = ours.trim().split_once(": ").unwrap();
        assert!(words.starts_with("the label "), "{ours}");
        assert_refused(&run(binary_named("mkfs.lunfs"), ["-n", "-L", odd, image.to_str().unwrap()]), &[words, "-L"]);
        let by_ioctl = "import fcntl, os, sys
try: fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x41009432, sys.argv[2].encode().ljust(256, b'\\0'))
except OSError as error: print(error.errno)";
        let errno = run("python3", ["-c", by_ioctl, dir.to_str().unwrap(), odd]).ok().stdout;
        assert_eq!(errno.trim(), "22", "EINVAL for {odd:?}");
    }
    assert_refused(&label(scratch.dir(), &[]), &["not a mounted lunfs volume"]);
    mount.umount();
    assert_eq!(blkid(), "by volume.img");

    let mount = Mount::new(&volume, &dir, "single,ro");
    assert_refused(&label(&dir, &["other"]), &["read-only"]);
    mount.umount();
    label(&image, &[""]).ok();
    assert_eq!(label_of(&image), "");
    label(&image, &["ä label"]).ok();
    assert_eq!(label_of(&image), "ä label");

    // A block device can be labelled too, unless it is read-only.
    let device = LoopDevice::attach(&image, &[]);
    label(device.path(), &["block"]).ok();
    drop(device);
    let device = LoopDevice::attach(&image, &["--read-only"]);
    assert_eq!(label_of(device.path()), "block");
    assert_refused(&label(device.path(), &["other"]), &["read-only"]);
    drop(device);
    volume.assert_consistent();
}

/// A dirty journal does not prevent a change of the label, and its replay does not undo the change.
#[test]
fn a_label_set_after_a_crash_survives_replay() {
    needs();
    let _watchdog = Watchdog::minutes("a_label_set_after_a_crash_survives_replay", 5);
    let scratch = Scratch::new("label-crash");
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    let volume = Volume::make(image.clone(), "64M", &["-j", "1", "-J", "8M", "-b", "1024", "-L", "first"]);
    let mount = Mount::foreground(&volume, &dir, "single,commit=3600");
    bash("cd \"$1\"; echo x > f; sync f", [&dir]).ok();
    mount.kill();
    label(&image, &["second"]).ok();
    let mount = Mount::new(&volume, &dir, "single");
    assert_eq!(label_of(&dir), "second");
    assert_eq!(bash("cat \"$1/f\"", [&dir]).ok().stdout, "x\n");
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn labels_of_foreign_filesystems_are_not_changed() {
    needs();
    let _watchdog = Watchdog::minutes("labels_of_foreign_filesystems_are_not_changed", 5);
    let scratch = Scratch::new("label-others");
    let (gfs2, ext4, dir) = (scratch.path("gfs2.img"), scratch.path("ext4.img"), scratch.path("mnt"));
    make_by_gfs2(&gfs2, "64M", &["-j", "1", "-J", "8M", "-t", "cluster:name"]);
    bash("truncate -s 64M \"$1\"; mkfs.ext4 -q -F -L theirs \"$1\"", [&ext4]).ok();
    let repaired = scratch.path("repaired.img");
    Volume::make(repaired.clone(), "64M", &["-j", "1", "-J", "8M"]);
    bash(r#"printf 'fsck_lunfs\0' | dd of="$1" bs=1 seek=$((65536 + 96)) conv=notrunc status=none"#, [&repaired]).ok();
    let before = [&gfs2, &ext4, &repaired].map(|image| hash_file(image));
    assert_eq!(label_of(&gfs2), "cluster:name");
    assert_refused(&label(&gfs2, &["mine"]), &["tunegfs2"]);
    assert_refused(&label(&ext4, &["mine"]), &["ext4.img"]);
    assert_refused(&label(&repaired, &["mine"]), &["fsck.lunfs"]);
    assert_refused(&label(&scratch.path("none.img"), &["mine"]), &["none.img"]);
    assert_eq!([&gfs2, &ext4, &repaired].map(|image| hash_file(image)), before);
    let volume = Volume::existing(gfs2);
    let mount = Mount::new(&volume, &dir, "single");
    assert_refused(&label(&dir, &["mine"]), &["tunegfs2"]);
    // An ext4 mount covers the volume. It supports the label ioctl too, so the commands must not reach it.
    let top = Guard::new(Leftover::Mount(dir.clone()));
    run("mount", ["-o".as_ref(), "loop".as_ref(), ext4.as_os_str(), dir.as_os_str()]).ok();
    assert_refused(&label(volume.image(), &["mine"]), &["tunegfs2"]);
    assert_refused(&label(&dir, &["mine"]), &["not a mounted lunfs volume"]);
    lunfs(["trim".as_ref(), volume.image().as_os_str()]).ok();
    run("umount", [&dir]).ok();
    // Dropping the guard would unmount the lunfs volume underneath.
    forget(&Leftover::Mount(dir.clone()));
    std::mem::forget(top);
    assert_eq!(run("blkid", ["-p", "-s", "LABEL", "-o", "value", ext4.to_str().unwrap()]).stdout.trim(), "theirs");
    mount.umount();
}

#[test]
fn an_unprivileged_user_cannot_set_a_label_or_trim() {
    needs();
    let _watchdog = Watchdog::minutes("an_unprivileged_user_cannot_set_a_label_or_trim", 5);
    let scratch = Scratch::new("label-users");
    std::fs::set_permissions(scratch.dir(), PermissionsExt::from_mode(0o755)).unwrap();
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    let volume = Volume::make(image.clone(), "64M", &["-j", "1", "-J", "8M", "-L", "first"]);
    std::fs::set_permissions(&image, PermissionsExt::from_mode(0o644)).unwrap();
    // A copy that any user can execute.
    std::fs::copy(need::lunfs(), scratch.path("lunfs")).unwrap();
    let as_user = |words: &str| {
        let line = format!("cd \"$1\"; setpriv --reuid=1000 --regid=1000 --clear-groups ./lunfs {words}");
        bash(&line, [scratch.dir()])
    };
    assert!(as_user("label volume.img").ok().stdout.contains("first"));
    assert_refused(&as_user("label volume.img mine"), &["ermission denied"]);
    let mount = Mount::new(&volume, &dir, "single");
    bash("chmod 755 \"$1\"", [&dir]).ok();
    assert!(as_user("label mnt").ok().stdout.contains("first"));
    assert_refused(&as_user("label mnt mine"), &["only root"]);
    assert_refused(&as_user("trim mnt"), &["only root"]);
    mount.umount();
    assert_eq!(label_of(&image), "first");
    volume.assert_consistent();
}

#[test]
fn trim_discards_free_space() {
    needs();
    let _watchdog = Watchdog::minutes("trim_discards_free_space", 10);
    let scratch = Scratch::new("trim-command");
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    let volume = Volume::make(image.clone(), "128M", &["-j", "1", "-J", "8M"]);
    let allocated = || std::fs::metadata(&image).unwrap().blocks() * 512;
    let trimmed = |words: &[&str]| {
        let outcome = lunfs(
            ["trim".as_ref(), "--json".as_ref(), dir.as_os_str()].into_iter().chain(words.iter().map(OsStr::new)),
        );
        let value: serde_json::Value = serde_json::from_str(&outcome.ok().stdout).unwrap();
        value["trimmed_bytes"].as_u64().unwrap()
    };
    assert_refused(&lunfs(["trim".as_ref(), image.as_os_str()]), &["is not mounted"]);
    let mount = Mount::new(&volume, &dir, "single");
    let fill = "cd \"$1\"; head -c 20M /dev/urandom > kept; head -c 60M /dev/urandom > gone; sync kept gone; rm gone; sync kept";
    bash(fill, [&dir]).ok();
    assert!(allocated() > 80 << 20);
    assert_eq!(trimmed(&["--minimum", "1T"]), 0);
    assert_refused(&lunfs(["trim".as_ref(), "--length=100".as_ref(), dir.as_os_str()]), &["shorter than one"]);
    assert!(trimmed(&["--offset", "0", "--length", "4M"]) < 4 << 20);
    let rest = trimmed(&[]);
    assert!(rest > 60 << 20, "{rest}");
    assert!(allocated() < 40 << 20, "{}", allocated());
    let again = lunfs(["trim".as_ref(), image.as_os_str()]).ok().stdout;
    assert!(again.contains("trimmed bytes      0 (0 bytes)"), "{again}");
    bash("cd \"$1\"; sync kept; test $(stat -c %s kept) = 20971520", [&dir]).ok();
    mount.umount();
    let mount = Mount::new(&volume, &dir, "single,ro");
    assert_refused(&lunfs(["trim".as_ref(), dir.as_os_str()]), &["read-only"]);
    mount.umount();
    volume.assert_consistent();
}
