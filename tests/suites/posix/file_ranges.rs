//! Tests allocating, zeroing, punching and copying ranges of files on a real mount. The same calls on ext4 give the
//! expected results.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::ext4::{Ext4, same_on_ext4};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mkfs.ext4", "python3", "fallocate"]);
}

/// A file of this suite's folder.
fn script(name: &str) -> PathBuf {
    need::repository().join("tests/suites/posix/file_ranges").join(name)
}

/// Runs the script `name` on volumes of several kinds and on ext4, asserts equal output, and returns it.
fn compare_with_ext4(name: &str) -> String {
    needs();
    let scratch = Scratch::new(name);
    let mut all = String::new();
    let ext4 = Ext4::new(&scratch);
    let kinds = [("4096", "single"), ("512", "single,transport=fuser")];
    for (block_bytes, options) in kinds.into_iter().take(need::amounts(1, 2, 2)) {
        println!("blocks of {block_bytes} bytes, {options}");
        let image = scratch.path("volume.img");
        let volume = Volume::make(image.clone(), "200M", &["-b", block_bytes, "-j", "1", "-J", "8M"]);
        let mount = Mount::new(&volume, &scratch.path("mnt"), options);
        let args = [&*script(&format!("{name}.py"))];
        all = same_on_ext4(name, mount.dir(), ext4.dir(), "python3 -B \"$1\"", &args);
        bash("rmdir \"$1\" \"$2\"", [mount.dir().join(name), ext4.dir().join(name)]).ok();
        mount.umount();
        volume.assert_consistent();
        std::fs::remove_file(image).unwrap();
    }
    all
}

/// A handled signal is delivered after the reply. A fatal signal interrupts the request.
#[test]
fn a_signal_does_not_end_fallocate_unless_it_ends_the_process() {
    needs();
    let _watchdog = Watchdog::minutes("a_signal_does_not_end_fallocate", 10);
    let scratch = Scratch::new("fallocate-signals");
    let volume = Volume::make(scratch.path("volume.img"), "4G", &["-j", "1"]);
    let mount = Mount::new(&volume, &scratch.path("mnt"), "single");
    // The call goes through ctypes, because Python's own wrapper would retry after EINTR.
    let allocate = r#"
import ctypes, os, signal, sys
came = []
signal.signal(signal.SIGALRM, lambda *_: came.append(1))
libc = ctypes.CDLL(None, use_errno=True)
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
done = libc.fallocate(file, 0, ctypes.c_long(0), ctypes.c_long(int(sys.argv[2])))
signal.setitimer(signal.ITIMER_REAL, 0)
assert done == 0, os.strerror(ctypes.get_errno())
assert came, "no signal came in time: this shows nothing"
"#;
    let arguments = |bytes: &str| ["-c".into(), allocate.into(), mount.dir().join("f").into_os_string(), bytes.into()];
    run("python3", arguments("100000000")).ok();
    let mut killed = std::process::Command::new("python3").args(arguments("3000000000")).spawn().unwrap();
    // Watch the image, because a stat of the file would wait until the call has ended.
    let on_disk = || volume.image().metadata().unwrap().blocks();
    let before = on_disk();
    until("it has begun", Duration::from_secs(60), || on_disk() > before + 100_000);
    killed.kill().unwrap();
    killed.wait().unwrap();
    assert!(mount.dir().join("f").metadata().unwrap().blocks() < 5_800_000, "it was finished all the same");
    mount.umount();
    volume.assert_clean();
}

#[test]
fn fallocate_matches_ext4() {
    let _watchdog = Watchdog::minutes("fallocate_matches_ext4", 20);
    let output = compare_with_ext4("allocate");
    assert!(output.lines().count() > 900 && output.contains("# privileges"), "{output}");
}

#[test]
fn copy_file_range_matches_ext4() {
    let _watchdog = Watchdog::minutes("copy_file_range_matches_ext4", 20);
    let output = compare_with_ext4("copy");
    assert!(output.lines().count() > 250 && output.contains("# many"), "{output}");
}

/// ext4 supports collapsing and inserting ranges, but GFS2 does not.
#[test]
fn collapse_and_insert_range_are_not_supported() {
    needs();
    let _watchdog = Watchdog::minutes("collapse_and_insert_range_are_not_supported", 5);
    let scratch = Scratch::new("collapse");
    let volume = Volume::make(scratch.path("volume.img"), "64M", &["-j", "1", "-J", "8M"]);
    let mount = Mount::new(&volume, &scratch.path("mnt"), "single");
    for option in ["-c", "-i"] {
        let line = format!("head -c 20000 /dev/zero > \"$1/f\"; fallocate {option} -o 0 -l 4096 \"$1/f\"");
        let refused = bash(&line, [mount.dir()]).status_is(&[1]);
        assert!(refused.stderr.contains("not supported"), "{}", refused.stderr);
    }
    mount.umount();
    volume.assert_consistent();
}
