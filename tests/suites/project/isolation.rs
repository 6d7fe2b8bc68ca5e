//! Tests that `tests/run` isolates each test from the host and from other tests.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use lunfs_tests::command::{bash, run};
use lunfs_tests::mount::{Mount, process_state};
use lunfs_tests::need;
use lunfs_tests::requests::Counter;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

fn isolate() -> PathBuf {
    need::root_and_fuse();
    std::env::var_os("LUNFS_ISOLATE").unwrap_or_else(|| need::skip("needs tests/run")).into()
}

#[test]
fn a_failed_test_leaves_no_file_device_mode_or_process_and_sees_no_port() {
    let (isolate, listener) = (isolate(), TcpListener::bind("127.0.0.1:0").unwrap());
    let script = r#"touch /run/left /dev/shm/left; chmod 666 /dev/fuse
        if : <"/dev/tcp/127.0.0.1/$0"; then exit 0; fi
        setsid sleep 600 & echo $!; exit 3"#;
    let outcome =
        run(isolate, ["bash", "-ec", script, &listener.local_addr().unwrap().port().to_string()]).status_is(&[1]);
    assert_eq!(process_state(outcome.stdout.trim().parse().unwrap()), None);
    assert!(!Path::new("/run/left").exists() && !Path::new("/dev/shm/left").exists());
    assert_eq!(run("stat", ["-c%a", "/dev/fuse"]).ok().stdout, "600\n");
}

#[test]
fn a_global_sync_reaches_no_mount() {
    isolate();
    need::linux_at_least((6, 18), "a sync(2) that reaches FUSE mounts");
    let (_watchdog, scratch) = (Watchdog::minutes("global sync", 5), Scratch::new("global-sync"));
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M"]);
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "rw");
    let syncs = |script| Counter::of(mount.dir()).during(|| drop(bash(script, [mount.dir()]).ok())).of(&["SYNCFS"]);
    assert_eq!(["sync", r#"sync --file-system "$1""#].map(syncs), [0, 1]);
    mount.umount();
}
