//! Tests `lunfs install`, and then mount(8), umount(8) and fstab. Each test runs in a private mount namespace over
//! copies of the system's directories, so the host does not change.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use lunfs_tests::installed::in_a_copy_of_the_system;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::watchdog::Watchdog;

fn needs() -> Watchdog {
    need::root_and_fuse();
    need::tools(&["unshare", "mount", "umount", "fsck.gfs2", "pgrep"]);
    Watchdog::minutes("install", 5)
}

#[test]
fn mount_umount_and_fstab_work_after_install() {
    let _watchdog = needs();
    let scratch = Scratch::new("install");
    in_a_copy_of_the_system(&scratch, include_str!("install/mount.sh")).ok();
}

#[test]
fn the_generator_completes_the_shared_lines_of_fstab() {
    let _watchdog = needs();
    need::tools(&["findmnt"]);
    let scratch = Scratch::new("install-generator");
    in_a_copy_of_the_system(&scratch, include_str!("install/generator.sh")).ok();
}

#[test]
fn the_mount_table_shows_the_link_from_fstab_and_commands_follow_the_daemon() {
    let _watchdog = needs();
    need::tools(&["findmnt", "losetup"]);
    let scratch = Scratch::new("install-link");
    in_a_copy_of_the_system(&scratch, include_str!("install/link.sh")).ok();
}

#[test]
fn umount_reports_a_mount_in_another_namespace() {
    let _watchdog = needs();
    let scratch = Scratch::new("install-namespace");
    in_a_copy_of_the_system(&scratch, include_str!("install/namespace.sh")).ok();
}

#[test]
fn install_completes_although_its_output_cannot_be_written() {
    let _watchdog = needs();
    let scratch = Scratch::new("install-output");
    let script = r#""$lunfs" install --prefix "$here/prefix" >/dev/full; test -L /usr/sbin/fsck.lunfs"#;
    in_a_copy_of_the_system(&scratch, script).ok();
}

#[test]
fn install_does_not_overwrite_a_foreign_file() {
    let _watchdog = needs();
    let scratch = Scratch::new("install-foreign");
    let outcome = in_a_copy_of_the_system(
        &scratch,
        r#"
        rm -f /usr/sbin/mount.lunfs
        echo 'of somebody else' > /usr/sbin/mount.lunfs
        status=0; "$lunfs" install --prefix "$here/prefix" || status=$?
        grep -q 'of somebody else' /usr/sbin/mount.lunfs
        test $status -ne 0
        "#,
    );
    let outcome = outcome.ok();
    assert!(outcome.stderr.contains("mount.lunfs"), "the message names the file");
}
