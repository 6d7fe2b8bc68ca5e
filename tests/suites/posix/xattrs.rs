//! Tests extended attributes and ACLs on a real mount, with the usual tools. Where ext4 has the same feature, the same
//! commands run on it and must give the same output.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::path::{Path, PathBuf};

use lunfs_tests::command::bash;
use lunfs_tests::ext4::{Ext4, assert_same_lines, same_on_ext4};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::volume::{Volume, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&[
        "fsck.gfs2",
        "mkfs.gfs2",
        "mkfs.ext4",
        "getfattr",
        "setfattr",
        "getfacl",
        "setfacl",
        "setcap",
        "getcap",
        "setpriv",
        "rsync",
        "tar",
        "python3",
    ]);
}

/// A file of this suite's folder.
fn script(name: &str) -> PathBuf {
    need::repository().join("tests/suites/posix/xattrs").join(name)
}

#[test]
fn errors_match_ext4_on_a_default_mount() {
    errors_match_ext4(Mode::usual());
}

#[test]
fn errors_match_ext4_in_single_node_mode() {
    errors_match_ext4(Mode::Single);
}

fn errors_match_ext4(mode: Mode) {
    needs();
    let _watchdog = Watchdog::minutes("errors_match_ext4_on_a_default_mount", 10);
    let scratch = Scratch::new("xattr-errors");
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "2", "-J", "8M"]);
    let site = Site::new(mode, &volume, &scratch);
    let mount = site.mount();
    let ext4 = Ext4::new(&scratch);
    let errors = script("errors.py");
    let dir = mount.dir().to_owned();
    for base in [dir.as_path(), ext4.dir()] {
        std::fs::set_permissions(base, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    let root = "python3 \"$1\" make; python3 \"$1\" try";
    let output = same_on_ext4("root", &dir, ext4.dir(), root, &[&errors]);
    for line in ["set file trusted.a None", "set fifo user.a EPERM", "set file system.a ENOTSUP", "too long E2BIG"] {
        assert!(output.lines().any(|found| found == line), "{line} is missing in\n{output}");
    }
    let user = "python3 \"$1\" make; setpriv --reuid=1000 --regid=1000 --clear-groups -- python3 - try < \"$1\"";
    let output = same_on_ext4("user", &dir, ext4.dir(), user, &[&errors]);
    for line in ["set file trusted.a EPERM", "set foreign user.a EACCES", "list file ['user.old']"] {
        assert!(output.lines().any(|found| found == line), "{line} is missing in\n{output}");
    }
    drop(ext4);
    site.umount(mount);
}

#[test]
fn access_control_lists_are_those_of_ext4() {
    needs();
    let _watchdog = Watchdog::minutes("access_control_lists_are_those_of_ext4", 20);
    let scratch = Scratch::new("acl");
    let volume = Volume::make(scratch.path("volume.img"), "200M", &["-j", "2", "-J", "8M"]);
    let site = Site::new(Mode::usual(), &volume, &scratch);
    let mount = site.mount();
    let ext4 = Ext4::new(&scratch);
    let dir = mount.dir().to_owned();
    for base in [scratch.dir(), dir.as_path(), ext4.dir()] {
        std::fs::set_permissions(base, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    let output = same_on_ext4("lists", &dir, ext4.dir(), ". \"$1\"", &[&script("lists.sh")]);
    assert!(output.contains("user:1001:rwx"), "lists were set:\n{output}");
    assert!(output.contains("1000 true > c:  -rwxr-xr-x"), "writing takes capabilities away");
    drop(ext4);
    let list = |dir: &Path| bash("cd \"$1\"; getfacl -n -R -P .; getfattr -R -h -d -m - .", [dir]).ok().stdout;
    let before = list(&dir);
    site.umount(mount);
    let mount = site.mount();
    assert_same_lines("before and after a remount", &before, &list(&dir));
    site.umount(mount);

    // With `noacl`, ACLs have no effect and cannot be set, but stored ones are kept.
    let mount = site.mount_with("noacl");
    let denied = bash("cd \"$1/lists\"; touch x; setfacl -m u:5:r x", [&dir]).status_is(&[1]);
    assert!(denied.stderr.contains("Operation not supported"), "{}", denied.stderr);
    let masked =
        bash("umask 027; cd \"$1/lists/in-000-u..rwx_g..rx_o..-\"; touch new; stat -c %a new; rm new ../x", [&dir]);
    assert_eq!(masked.ok().stdout.trim(), "640");
    site.umount(mount);
    let mount = site.mount_with("acl");
    assert_same_lines("before and after a mount without lists", &before, &list(&dir));
    site.umount(mount);
}

/// Sets attributes of many sizes and namespaces on files, directories and a symlink.
const FILL: &str = include_str!("xattrs/fill.sh");
/// Lists the files and their attributes. It omits block counts, which depend on the order in which the attributes were
/// set.
const LIST: &str = r#"cd "$1"; getfattr -R -h -d -m - -e hex . | LC_ALL=C sort | sha256sum; getfacl -R -P -n . ; ls -lnR --time-style=full-iso . | grep -v ^total"#;

#[test]
fn attributes_survive_remounts_and_copies() {
    needs();
    let _watchdog = Watchdog::minutes("attributes_survive_remounts_and_copies", 20);
    let scratch = Scratch::new("xattr-copies");
    for (size, limit) in [("4096", "65536"), ("1024", "65536"), ("512", "20000")] {
        println!("blocks of {size} bytes");
        let image = scratch.path(&format!("{size}.img"));
        let volume = Volume::make(image, "300M", &["-b", size, "-j", "2", "-J", "8M"]);
        let site = Site::new(Mode::usual(), &volume, &scratch);
        let dir = scratch.path("mnt");
        let mount = site.mount();
        bash(&format!("export LIMIT={limit}; {FILL}"), [&dir]).ok();
        let list = |name: &str| bash(LIST, [dir.join(name)]).ok().stdout;
        let before = list("tree");
        site.umount(mount);
        let mount = site.mount();
        assert_same_lines("before and after a remount", &before, &list("tree"));
        let copy = r#"cd "$1"; cp -a tree by-cp; mkdir by-tar by-rsync
            tar -C tree --xattrs --xattrs-include='*' --acls -cf ../t.tar . && tar -C by-tar --xattrs --xattrs-include='*' --acls -xpf ../t.tar
            rm ../t.tar; rsync -aHAX tree/ by-rsync/"#;
        bash(copy, [&dir]).ok();
        for name in ["by-cp", "by-tar", "by-rsync"] {
            assert_same_lines(&format!("{name}, blocks of {size}"), &before, &list(name));
        }
        // Remove everything again, in two steps.
        bash(r#"cd "$1"; rm -r by-cp by-tar; setfattr -x user.many-7 tree/file; setfattr -n user.many-8 -v new tree/file"#, [&dir]).ok();
        site.umount(mount);
        let mount = site.mount();
        let left = bash(r#"cd "$1"; rm -r tree by-rsync; ls -A"#, [&dir]).ok();
        assert_eq!(left.stdout, "");
        site.umount(mount);
        std::fs::remove_file(volume.image()).unwrap();
    }
}

#[test]
fn a_volume_of_the_older_format_has_no_trusted_attributes() {
    needs();
    let _watchdog = Watchdog::minutes("a_volume_of_the_older_format", 5);
    let scratch = Scratch::new("xattr-1801");
    let image = scratch.path("volume.img");
    make_by_gfs2(&image, "200M", &["-j", "1", "-J", "8M", "-o", "format=1801"]);
    let volume = Volume::existing(image);
    let dir = scratch.path("mnt");
    let mount = Mount::new(&volume, &dir, "single");
    let output =
        bash("cd \"$1\"; touch f; setfattr -n user.a -v b f; setfattr -n trusted.a -v b f", [&dir]).status_is(&[1]);
    assert!(output.stderr.contains("Operation not supported"), "{}", output.stderr);
    mount.umount();
    volume.assert_clean();
}
