//! Tests invalid uses of mkfs, mount, umount and debug. Each prints one line that names the error, has the right exit
//! status, and changes nothing.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::{Mount, mountinfo, mounts_below};
use lunfs_tests::need;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::tree::hash_file;
use lunfs_tests::volume::{LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;

/// An invalid use: the bash command line, its exit status, and words that its message must contain.
type Case = (&'static str, i32, &'static [&'static str]);

const UNPRIVILEGED: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";
/// Runs a command in a private mount namespace without /dev/fuse.
const NO_FUSE: &str =
    "unshare --mount sh -c 'mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && exec \"$@\"' sh";

/// `prepare` creates the files that these command lines name.
const MOUNT: &[Case] = &[
    ("mount.lunfs good.img mnt -o defaults", 32, &["too small", "-o single"]),
    ("mount.lunfs good.img mnt", 32, &["too small", "-o single"]),
    ("mount.lunfs good.img mnt -o single,addr=nowhere", 1, &["addr"]),
    ("mount.lunfs good.img mnt -o single,nonsense", 1, &["nonsense"]),
    ("mount.lunfs good.img mnt -o single,commit=never", 1, &["commit"]),
    ("mount.lunfs good.img mnt -o single,quota=yes", 1, &["quota=yes"]),
    ("mount.lunfs good.img mnt -o single,data=journal", 1, &["data=journal", "ordered or writeback"]),
    ("mount.lunfs good.img mnt -o single,errors=panic", 1, &["errors=panic", "not supported", "errors=withdraw"]),
    ("mount.lunfs", 1, &["required"]),
    ("mount.lunfs good.img", 1, &["required"]),
    ("$UNPRIVILEGED mount.lunfs good.img mnt -o single", 1, &["root"]),
    ("$NO_FUSE mount.lunfs good.img mnt -o single", 2, &["/dev/fuse", "modprobe fuse"]),
    ("mount.lunfs none.img mnt -o single", 32, &["none.img", "no such"]),
    ("mount.lunfs /dev/nosuchdisk mnt -o single", 32, &["nosuchdisk", "no such"]),
    ("mount.lunfs UUID=00000000-1111-2222-3333-444444444444 mnt -o single", 32, &["00000000-1111", "no such"]),
    ("mount.lunfs folder mnt -o single", 32, &["folder", "is a directory"]),
    ("mount.lunfs /dev/null mnt -o single", 32, &["/dev/null", "character"]),
    ("mount.lunfs good.img none -o single", 32, &["none", "does not exist"]),
    ("mount.lunfs good.img good.img -o single", 32, &["good.img", "not a directory"]),
    ("mount.lunfs ext4.img mnt -o single", 32, &["ext4.img", "not a lunfs or GFS2 volume", "contains ext4"]),
    ("mount.lunfs zeroes.img mnt -o single", 32, &["zeroes.img", "not a lunfs or GFS2 volume"]),
    ("mount.lunfs empty.img mnt -o single", 32, &["empty.img"]),
    ("mount.lunfs half.img mnt -o single", 32, &["half.img"]),
    ("mount.lunfs head.img mnt -o single", 32, &["head.img"]),
    ("mount.lunfs not.vhdx mnt -o single", 32, &["not.vhdx"]),
    (
        "mount.lunfs grows.vhdx mnt",
        1,
        &["grows.vhdx", "-o single", "qemu-img convert -O vhdx -o subformat=fixed,block_state_zero=off"],
    ),
    ("mount.lunfs $READONLY mnt -o single", 32, &["read-only"]),
    ("mount.lunfs mounted.img mnt -o single", 32, &["mounted.img", "already mounted"]),
    ("mount.lunfs repaired.img mnt -o single", 32, &["fsck"]),
    ("umount.lunfs mnt", 32, &["mnt", "not a mounted"]),
    ("umount.lunfs none.img", 32, &["none.img"]),
    ("umount.lunfs", 1, &["required"]),
    ("exec 9<busy/.; umount.lunfs busy 9<&-", 32, &["busy"]),
];

const MKFS: &[Case] = &[
    ("mkfs.lunfs", 1, &["required"]),
    ("mkfs.lunfs --nonsense new.img 300M", 1, &["--nonsense"]),
    ("mkfs.lunfs none.img", 1, &["none.img"]),
    ("mkfs.lunfs none/new.img 300M", 1, &["new.img"]),
    ("mkfs.lunfs folder", 1, &["folder", "directory"]),
    ("mkfs.lunfs /dev/null", 1, &["/dev/null"]),
    ("$UNPRIVILEGED mkfs.lunfs good.img -f", 1, &["good.img", "permission denied"]),
    ("mkfs.lunfs new.img 1M", 1, &["too small"]),
    ("mkfs.lunfs new.img 0", 1, &[]),
    ("mkfs.lunfs new.img many", 1, &["many"]),
    ("mkfs.lunfs -b 3000 new.img 300M", 1, &["3000"]),
    ("mkfs.lunfs -b 65536 new.img 300M", 1, &["65536"]),
    ("mkfs.lunfs -j 0 new.img 300M", 1, &["-j"]),
    ("mkfs.lunfs -j 16 -J 128M new.img 300M", 1, &["journals"]),
    ("mkfs.lunfs -J 1M new.img 300M", 1, &["-J"]),
    ("mkfs.lunfs -r 1M new.img 300M", 1, &["-r"]),
    ("mkfs.lunfs -U nonsense new.img 300M", 1, &["nonsense"]),
    ("mkfs.lunfs -L \"$(printf '%0100d' 0)\" new.img 300M", 1, &["label"]),
    ("mkfs.lunfs ext4.img", 1, &["ext4", "-f"]),
    ("mkfs.lunfs good.img", 1, &["-f"]),
    ("mkfs.lunfs mounted.img", 1, &["mounted.img"]),
    ("mkfs.lunfs -f mounted.img", 1, &["mounted.img"]),
    ("mkfs.lunfs -f $READONLY", 1, &["read-only"]),
    ("mkfs.lunfs -f $MOUNTED_EXT4", 1, &["in use"]),
];

const DEBUG: &[Case] = &[
    ("lunfs debug", 2, &["Usage"]),
    ("lunfs debug good.img", 2, &[]),
    ("lunfs debug good.img nonsense", 2, &["nonsense"]),
    ("lunfs debug none.img sb", 1, &["none.img", "no such"]),
    ("lunfs debug folder sb", 1, &["folder", "directory"]),
    ("$UNPRIVILEGED lunfs debug secret.img sb", 1, &["secret.img", "permission denied"]),
    ("lunfs debug ext4.img sb", 1, &[]),
    ("lunfs debug empty.img sb", 1, &["empty.img"]),
    ("lunfs debug good.img rgrp 9999", 1, &["9999"]),
    ("lunfs debug good.img journal 9999", 1, &["9999"]),
    ("lunfs debug good.img inode 1", 1, &[]),
    ("lunfs debug good.img block 99999999999", 1, &["99999999999"]),
    ("lunfs debug good.img path /not/there", 1, &["not"]),
    ("lunfs debug good.img inode many", 2, &["many"]),
    ("lunfs nonsense", 2, &["nonsense"]),
    ("lunfs", 2, &[]),
];

/// Fills the directory in which the command lines run.
fn prepare(dir: &Path) {
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    let bin = dir.join("bin");
    std::fs::create_dir(&bin).unwrap();
    // A copy that any user can execute: the build directory may be private.
    std::fs::copy(need::lunfs(), bin.join("lunfs")).unwrap();
    for name in ["mkfs.lunfs", "mount.lunfs", "umount.lunfs"] {
        symlink("lunfs", bin.join(name)).unwrap();
    }
    let script = include_str!("wrong_uses/prepare.sh");
    bash(script, [dir]).ok();
}

fn check(dir: &Path, variables: &[(&str, &str)], (line, status, words): Case) -> Result<(), String> {
    let mut script = format!("cd \"$1\"; PATH=\"$1/bin:$PATH:/usr/sbin:/sbin\"; UNPRIVILEGED='{UNPRIVILEGED}'\n");
    script.push_str("no_fuse() { unshare --mount sh -c 'mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && exec \"$@\"' sh \"$@\"; }\n");
    for (name, value) in variables {
        script.push_str(&format!("{name}='{value}'\n"));
    }
    script.push_str(&format!("set +e +u\n{}\nexit $?", line.replace("$NO_FUSE", "no_fuse")));
    let outcome: Outcome = bash(&script, [dir]);
    let mut wrong = Vec::new();
    if outcome.status != status {
        wrong.push(format!("ended with {} instead of {status}", outcome.status));
    }
    let message = outcome.stderr.trim();
    for word in words {
        if !message.to_lowercase().contains(&word.to_lowercase()) {
            wrong.push(format!("does not say \"{word}\""));
        }
    }
    // A syntax error may print the usage. Every other error is a single line.
    let usage = message.contains("Usage:") || message.starts_with("error: ");
    if !usage && message.lines().count() != 1 {
        wrong.push(format!("says {} lines instead of one", message.lines().count()));
    }
    if message.contains("panicked") {
        wrong.push("panics".to_owned());
    }
    if wrong.is_empty() {
        println!("{status:3}  {line}\n     {}", message.lines().next().unwrap_or_default());
        return Ok(());
    }
    Err(format!("`{line}`: {}\n    it said: {message}", wrong.join(", ")))
}

fn check_all(cases: &[Case]) {
    need::root_and_fuse();
    need::tools(&["setpriv", "unshare", "mkfs.ext4", "losetup"]);
    assert!(NO_FUSE.contains("/dev/null"));
    let scratch = Scratch::new("wrong");
    let dir = scratch.dir();
    prepare(dir);
    let readonly = LoopDevice::attach(&dir.join("readonly.img"), &["--read-only"]);
    let ext4 = LoopDevice::attach(&dir.join("ext4mounted.img"), &[]);
    // Declared after the loop device, so that it is dropped first.
    let ext4_mount = Guard::new(Leftover::Mount(dir.join("ext4mnt")));
    run("mount", [ext4.path(), &dir.join("ext4mnt")]).ok();
    let mounted = Mount::new(&Volume::existing(dir.join("mounted.img")), &dir.join("folder"), "single");
    let busy = Mount::new(&Volume::existing(dir.join("busy.img")), &dir.join("busy"), "single");
    let variables = [("READONLY", readonly.path().to_str().unwrap()), ("MOUNTED_EXT4", ext4.path().to_str().unwrap())];
    let untouched =
        ["good.img", "ext4.img", "half.img", "head.img", "zeroes.img", "repaired.img", "not.vhdx", "secret.img"];
    let before = untouched.map(|name| hash_file(&dir.join(name)));
    let mounts = mounts_below(dir);

    let wrong: Vec<String> = cases.iter().filter_map(|case| check(dir, &variables, *case).err()).collect();

    let changed: Vec<&str> = untouched
        .iter()
        .zip(&before)
        .filter(|(name, hash)| hash_file(&dir.join(name)) != **hash)
        .map(|(name, _)| *name)
        .collect();
    assert_eq!(mounts_below(dir), mounts, "a wrong use has mounted something:\n{:#?}", mountinfo());
    std::fs::write(dir.join("folder/still-alive"), "x").unwrap();
    mounted.umount();
    busy.umount();
    drop(ext4_mount);
    assert!(
        wrong.is_empty(),
        "{} of {} wrong uses are answered wrongly:\n{}",
        wrong.len(),
        cases.len(),
        wrong.join("\n")
    );
    assert!(changed.is_empty(), "a wrong use has changed {changed:?}");
}

#[test]
fn invalid_mount_and_umount_commands_are_refused() {
    let _watchdog = Watchdog::minutes("wrong uses of mount", 5);
    check_all(MOUNT);
}

#[test]
fn invalid_mkfs_commands_are_refused() {
    let _watchdog = Watchdog::minutes("wrong uses of mkfs", 5);
    check_all(MKFS);
}

#[test]
fn invalid_debug_commands_are_refused() {
    let _watchdog = Watchdog::minutes("wrong uses of debug", 5);
    check_all(DEBUG);
}
