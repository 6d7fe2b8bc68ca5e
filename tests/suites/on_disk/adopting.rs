//! Tests `lunfs adopt`, which makes a volume of kernel GFS2 mountable by several lunfs nodes, and `lunfs release`,
//! which reverses that.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, binary_named, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;

#[track_caller]
fn lunfs(command: &str, device: &Path, words: &[&str]) -> Outcome {
    run(binary_named("lunfs"), [command.as_ref(), device.as_os_str()].into_iter().chain(words.iter().map(OsStr::new)))
}

fn superblock(image: &Path) -> String {
    run("gfs2_edit", ["-p".as_ref(), "sb".as_ref(), image.as_os_str()]).ok().stdout
}

#[test]
fn a_volume_of_gfs2_is_shared_after_adopt_and_released_again() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2", "fsck.gfs2", "gfs2_edit", "diff"]);
    let _watchdog = Watchdog::minutes("a_volume_of_gfs2_is_shared", 10);
    for block_bytes in ["512", "4096"] {
        let scratch = Scratch::new("adopt");
        let image = scratch.path("volume.img");
        make_by_gfs2(&image, "400M", &["-b", block_bytes, "-j", "2", "-J", "8", "-p", "lock_dlm", "-t", "web:data"]);
        let volume = Volume::existing(image.clone());
        let dir = |node: usize| scratch.path(&format!("node{node}"));
        let single = Mount::new(&volume, &dir(0), "single");
        bash("cp -r /usr/include/linux \"$1/tree\"; echo kept > \"$1/file\"", [&dir(0)]).ok();
        single.umount();
        let refused = mount_lunfs(&image, &dir(0), "");
        assert!(refused.status != 0 && refused.stderr.contains("lunfs adopt"), "{}", refused.stderr);

        let output = lunfs("adopt", &image, &[]).ok().stdout;
        assert!(output.contains("all nodes can mount it now"), "{output}");
        assert!(lunfs("adopt", &image, &[]).ok().stdout.contains("already"));
        volume.assert_clean();
        let nodes: Vec<Mount> =
            (0..3).map(|node| Mount::foreground(&volume, &dir(node), &format!("node=n{node}"))).collect();
        bash("diff -r --no-dereference /usr/include/linux \"$1/tree\" && echo more >> \"$1/file\"", [&dir(1)]).ok();
        assert_eq!(std::fs::read_to_string(dir(2).join("file")).unwrap(), "kept\nmore\n");
        assert!(std::fs::remove_file(dir(2).join(".lunfs-nodes")).is_err(), "the nodes' place is not to be removed");
        nodes.into_iter().for_each(Mount::umount);
        volume.assert_clean();

        // `fsck.gfs2 -y` erases the pointer to the cluster area. Nodes that then failed to find each other would
        // corrupt the volume.
        run("fsck.gfs2", ["-y".as_ref(), image.as_os_str()]);
        bash("dd if=/dev/zero of=\"$1\" bs=4096 count=16 conv=notrunc status=none", [&image]).ok();
        let nodes: Vec<Mount> = (0..2).map(|node| Mount::new(&volume, &dir(node), &format!("node=n{node}"))).collect();
        std::fs::write(dir(0).join("again"), "seen").unwrap();
        assert_eq!(std::fs::read_to_string(dir(1).join("again")).unwrap(), "seen");
        nodes.into_iter().for_each(Mount::umount);
        assert!(lunfs("adopt", &image, &[]).ok().stdout.contains("already"));

        for table in [&[][..], &["--table", "web"], &["--table", "web:all data"], &["--table", "web:data:more"]] {
            let refused = lunfs("release", &image, &[&["--to", "lock_dlm"], table].concat());
            assert!(refused.status != 0 && refused.stderr.contains("--table"), "{table:?}: {}", refused.stderr);
        }
        lunfs("release", &image, &["--to", "lock_dlm", "--table", "web:data"]).ok();
        let after = superblock(&image);
        assert!(after.contains("lock_dlm") && after.contains("web:data"), "{after}");
        volume.assert_clean();
        assert!(mount_lunfs(&image, &dir(0), "").status != 0, "it is the kernel's");
        let single = Mount::new(&volume, &dir(0), "single");
        assert_eq!(std::fs::read_to_string(dir(0).join("file")).unwrap(), "kept\nmore\n");
        assert!(!dir(0).join(".lunfs-nodes").exists());
        single.umount();
    }
}

/// A lunfs disk that `mkfs.gfs2` has reformatted keeps remnants of the old volume. The new volume has resource groups
/// where the old cluster area was.
#[test]
fn the_cluster_area_of_an_earlier_volume_is_ignored() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2", "fsck.gfs2"]);
    let _watchdog = Watchdog::minutes("the_cluster_area_of_an_earlier_volume_is_ignored", 5);
    let scratch = Scratch::new("earlier");
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    let volume = Volume::make(image.clone(), "400M", &["-j", "2", "-J", "8M"]);
    // With stripe alignment and without discard, `mkfs.gfs2` leaves the start of the old cluster area intact.
    let make = "mkfs.gfs2 -O -K -o sunit=65536,swidth=1048576 -p lock_nolock -j 1 -J 8 \"$1\"";
    bash(make, [&image]).ok();
    let marks = "od -A n -c -j 131072 -N 4096 \"$1\" | grep -c '[a-z]'";
    assert_ne!(bash(marks, [&image]).stdout.trim(), "0", "nothing is left there: this test shows nothing");
    let single = Mount::new(&volume, &dir, "single");
    bash("cp -r /usr/include/linux \"$1\"", [&dir]).ok();
    single.umount();
    volume.assert_clean();
}

/// A user may already have a file with the name of the file that holds the cluster area.
#[test]
fn adopt_refuses_to_replace_a_users_file_of_the_same_name() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2", "fsck.gfs2"]);
    let _watchdog = Watchdog::minutes("adopt_refuses_to_replace_a_users_file_of_the_same_name", 5);
    let scratch = Scratch::new("same-name");
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    make_by_gfs2(&image, "400M", &["-j", "1", "-J", "8"]);
    let volume = Volume::existing(image.clone());
    let single = Mount::new(&volume, &dir, "single");
    std::fs::write(dir.join(".lunfs-nodes"), "mine").unwrap();
    single.umount();
    let refused = lunfs("adopt", &image, &[]);
    assert!(refused.status == 1 && refused.stderr.contains("rename that file"), "{}", refused.stderr);
    let single = Mount::new(&volume, &dir, "single");
    assert_eq!(std::fs::read_to_string(dir.join(".lunfs-nodes")).unwrap(), "mine");
    std::fs::remove_file(dir.join(".lunfs-nodes")).unwrap();
    single.umount();
    lunfs("adopt", &image, &[]).ok();
    let mount = Mount::new(&volume, &dir, "");
    assert!(dir.join(".lunfs-nodes").exists());
    mount.umount();
    volume.assert_clean();
}

#[test]
fn a_lunfs_volume_is_released_and_adopted_again() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "gfs2_edit"]);
    let _watchdog = Watchdog::minutes("a_lunfs_volume_is_released_and_adopted_again", 5);
    let scratch = Scratch::new("release");
    let image = scratch.path("volume.img");
    let volume = Volume::make(image.clone(), "200M", &["-j", "2", "-J", "8M", "-L", "shelf"]);
    lunfs("release", &image, &["--to", "lock_nolock"]).ok();
    assert!(superblock(&image).contains("lock_nolock") && superblock(&image).contains("shelf"));
    volume.assert_clean();
    std::fs::create_dir(scratch.path("mnt")).unwrap();
    let refused = mount_lunfs(&image, &scratch.path("mnt"), "");
    assert!(refused.stderr.contains("lunfs adopt"), "{}", refused.stderr);
    lunfs("adopt", &image, &[]).ok();
    Mount::new(&volume, &scratch.path("mnt"), "").umount();
    volume.assert_clean();
    let small = scratch.path("small.img");
    make_by_gfs2(&small, "64M", &["-j", "1", "-J", "8"]);
    let outcome = lunfs("adopt", &small, &[]);
    assert!(outcome.status == 1 && outcome.stderr.contains("128 MiB"), "{}", outcome.stderr);
}
