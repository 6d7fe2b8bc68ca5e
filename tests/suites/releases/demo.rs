//! Runs `lunfs demo` as root, as an ordinary user, and where io_uring is refused.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{Outcome, finish, until};
use lunfs_tests::mount::{Mount, mounts_below};
use lunfs_tests::need;
use lunfs_tests::no_io_uring::without_io_uring;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

/// Allows all users to open /dev/fuse until the guard is dropped.
fn open_fuse_to_all_users() -> Guard {
    let path = PathBuf::from("/dev/fuse");
    let guard = Guard::new(Leftover::Mode(path.clone(), path.metadata().unwrap().mode() & 0o7777));
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
    guard
}

/// Runs the demo and asserts that it was complete and left nothing behind.
fn demo(scratch: &Scratch, before: &[&str]) -> Outcome {
    // A copy that any user can execute, and a directory in which any user can create files.
    let (binary, tmp) = (scratch.path("lunfs"), scratch.path("tmp"));
    std::fs::set_permissions(scratch.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::copy(need::lunfs(), &binary).unwrap();
    std::fs::create_dir(&tmp).unwrap();
    std::fs::set_permissions(&tmp, std::fs::Permissions::from_mode(0o777)).unwrap();
    let mut words = before.to_vec();
    words.extend([binary.to_str().unwrap(), "demo"]);
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).env("TMPDIR", &tmp).env("HOME", &tmp).env("NO_COLOR", "1").current_dir("/");
    let outcome = finish(command).ok();
    println!("{}", outcome.stdout);
    for step in [
        "create a volume",
        "mount it",
        "copy a directory tree",
        "SIGKILL",
        "fsync acknowledged",
        "moved back",
        "fsck.lunfs -n",
    ] {
        assert!(outcome.stdout.contains(step), "the demo does not show \"{step}\":\n{}", outcome.text());
    }
    assert_eq!(mounts_below(&tmp), 0, "the demo has left a mount");
    assert_eq!(std::fs::read_dir(&tmp).unwrap().count(), 0, "the demo has left files");
    assert!(!is_running(&binary), "the demo has left a process");
    outcome
}

/// Whether a process runs this binary.
fn is_running(binary: &Path) -> bool {
    let links = std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path().join("exe"));
    links.filter_map(|link| std::fs::read_link(link).ok()).any(|exe| exe == binary)
}

fn needs() -> Watchdog {
    need::root_and_fuse();
    need::tools(&["setpriv"]);
    Watchdog::minutes("demo", 10)
}

/// As when the terminal is closed: the demo gets a signal, and its output has no reader any more.
#[test]
fn an_interrupted_demo_with_closed_output_ends_and_leaves_nothing() {
    let _watchdog = needs();
    let scratch = Scratch::new("demo-unheard");
    let (binary, tmp) = (scratch.path("lunfs"), scratch.path("tmp"));
    std::fs::copy(need::lunfs(), &binary).unwrap();
    let all = ["messages", "source/many/file 100", "node1/generated/many", "node3/load/writer5"];
    let some = [all[1], all[3]];
    for made in need::amount(&some[..], &all[..]) {
        std::fs::create_dir(&tmp).unwrap();
        let mut command = Command::new(&binary);
        command.arg("demo").env("TMPDIR", &tmp).env("NO_COLOR", "1").current_dir("/");
        let mut demo = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Interrupt the demo while it mounts, generates files, copies them to the volume, or writes to it.
        until(&format!("there is {made}"), Duration::from_secs(120), || {
            let folders = std::fs::read_dir(&tmp).unwrap().flatten();
            folders.map(|folder| folder.path().join(made)).any(|path| path.exists())
        });
        drop(demo.stdout.take());
        drop(demo.stderr.take());
        let pid = rustix::process::Pid::from_child(&demo);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        assert!(!demo.wait().unwrap().success());
        until("the demo's processes are gone", Duration::from_secs(60), || !is_running(&binary));
        assert_eq!(mounts_below(&tmp), 0, "the demo has left a mount");
        std::fs::remove_dir(&tmp).unwrap_or_else(|_| panic!("interrupted when there was {made}, it has left files"));
    }
}

#[test]
fn the_demo_runs_as_an_ordinary_user() {
    let _watchdog = needs();
    let _fuse = open_fuse_to_all_users();
    demo(&Scratch::new("demo-user"), &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]);
}

#[test]
fn the_demo_names_dev_fuse_if_the_user_may_not_open_it() {
    let _watchdog = needs();
    let scratch = Scratch::new("demo-refused");
    std::fs::set_permissions(scratch.dir(), std::fs::Permissions::from_mode(0o777)).unwrap();
    std::fs::copy(need::lunfs(), scratch.path("lunfs")).unwrap();
    if Path::new("/dev/fuse").metadata().unwrap().mode() & 0o006 == 0o006 {
        println!("not run: everybody may open /dev/fuse here");
        return;
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(scratch.path("lunfs")).arg("demo");
    let outcome = finish(command);
    assert_ne!(outcome.status, 0);
    assert!(outcome.stderr.contains("/dev/fuse") && outcome.stderr.trim().lines().count() == 1, "{}", outcome.stderr);
}

/// This run also covers the demo as root.
#[test]
fn the_demo_runs_where_io_uring_is_refused() {
    let _watchdog = needs();
    without_io_uring(|| demo(&Scratch::new("demo-no-uring"), &["env"]));
}

#[test]
fn a_mount_logs_once_that_io_uring_is_refused() {
    let _watchdog = needs();
    let scratch = Scratch::new("no-uring");
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M"]);
    let with_option = Mount::foreground(&volume, &scratch.path("mnt"), "single,no_io_uring");
    lunfs_tests::ops::every_operation(&scratch.path("mnt"));
    with_option.umount();
    volume.assert_clean();
    let mount = without_io_uring(|| Mount::foreground(&volume, &scratch.path("mnt"), "single"));
    assert!(lunfs_tests::tree::read(&scratch.path("mnt")).len() > 100);
    let lines = mount.log().lines().filter(|line| line.contains("io_uring")).count();
    assert_eq!(lines, 1, "one line about io_uring:\n{}", mount.log());
    mount.umount();
}
