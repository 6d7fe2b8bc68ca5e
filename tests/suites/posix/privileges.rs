//! Tests that a change of content clears setuid, setgid and file capabilities in the same cases as on ext4.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use lunfs_tests::ext4::{Ext4, same_on_ext4};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;

#[test]
fn privileges_are_cleared_as_on_ext4() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mkfs.ext4", "python3", "setpriv", "setcap"]);
    let _watchdog = Watchdog::minutes("privileges_are_cleared_as_on_ext4", 10);
    let scratch = Scratch::new("privileges");
    let ext4 = Ext4::new(&scratch);
    let script = need::repository().join("tests/suites/posix/privileges/privileges.py");
    // On the shared mount (`node=one`), most writes bypass the page cache, so the kernel leaves more of the clearing
    // to the daemon.
    for options in ["single", "single,transport=fuser", "node=one"] {
        let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "1", "-J", "8M"]);
        let mount = Mount::new(&volume, &scratch.path("mnt"), options);
        for base in [scratch.dir(), mount.dir(), ext4.dir()] {
            std::fs::set_permissions(base, Permissions::from_mode(0o755)).unwrap();
        }
        let line = "chmod 777 .; python3 -B \"$1\"";
        let output = same_on_ext4("privileges", mount.dir(), ext4.dir(), line, &[&script]);
        for line in [
            "4777 user write: ok 777",
            "4777 root write: ok 4777",
            "before 0 0",
            "after 1000 1000",
            "user write ok False",
        ] {
            assert!(output.lines().any(|found| found == line), "{line} is missing in\n{output}");
        }
        lunfs_tests::command::bash("rm -r \"$1/privileges\" \"$2/privileges\"", [mount.dir(), ext4.dir()]).ok();
        mount.umount();
        volume.assert_consistent();
        std::fs::remove_file(volume.image()).unwrap();
    }
}
