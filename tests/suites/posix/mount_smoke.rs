//! Runs every operation once on a real mount, and copies real trees onto it. The tree is the same after a remount, and
//! the volume passes `fsck.gfs2`. Covers volumes of lunfs and of `mkfs.gfs2`, every block size, and .vhdx images.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::path::{Path, PathBuf};

use lunfs_tests::command::{bash, run};
use lunfs_tests::need;
use lunfs_tests::ops::every_operation;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::site::{Mode, Site};
use lunfs_tests::tree;
use lunfs_tests::volume::{Kind, Volume, assert_fsck_clean, kind, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;

fn needs() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "mkfs.gfs2", "setpriv", "rsync", "qemu-img"]);
}

/// Runs every operation, and asserts that the tree is the same after a remount.
fn operations_on(site: &Site) {
    let dir = site.dir();
    let mount = site.mount();
    every_operation(dir);
    let before = tree::read(dir);
    site.umount(mount);
    let mount = site.mount();
    tree::assert_same("before and after a remount", &before, &tree::read(dir));
    site.umount(mount);
}

#[test]
fn every_operation_in_every_block_size() {
    needs();
    Mode::usual().need_writable_mappings();
    let _watchdog = Watchdog::minutes("every_operation_in_every_block_size", 10);
    let scratch = Scratch::new("operations");
    for size in ["4096", "2048", "1024", "512"] {
        if kind() == Kind::Ext4 && size != "4096" {
            continue;
        }
        println!("blocks of {size} bytes");
        let volume = Volume::make(scratch.path(&format!("{size}.img")), "300M", &["-b", size, "-j", "2", "-J", "8M"]);
        operations_on(&Site::new(Mode::usual(), &volume, &scratch));
    }
}

#[test]
fn every_operation_on_a_volume_of_mkfs_gfs2() {
    needs();
    let _watchdog = Watchdog::minutes("every_operation_on_a_volume_of_mkfs_gfs2", 10);
    let scratch = Scratch::new("foreign");
    operations_on(&Site::new(Mode::Single, &made_by_gfs2(&scratch.path("foreign.img"), "300M"), &scratch));
}

/// A volume that `mkfs.gfs2` made.
fn made_by_gfs2(image: &Path, size: &str) -> Volume {
    if kind() == Kind::Ext4 {
        return Volume::make(image.to_owned(), size, &[]);
    }
    make_by_gfs2(image, size, &["-j", "2", "-J", "16M"]);
    Volume::existing(image.to_owned())
}

/// The trees to copy. The host's files differ between machines, so CI takes those of the repository.
fn sources() -> Vec<PathBuf> {
    let part = ["/usr/share/doc", "/usr/share/perl", "/usr/share/zoneinfo"];
    let chosen = need::amounts::<&[&str]>(&["fs-core", "tests/fixtures"], &part, &["/usr"]);
    chosen.iter().map(|path| need::repository().join(path)).filter(|path| path.is_dir()).collect()
}

/// Fewer trees, to shorten the tests on `mkfs.gfs2` volumes and .vhdx images.
fn fewer_sources() -> Vec<PathBuf> {
    let all = sources();
    if need::full() { all } else { all.into_iter().skip(1).collect() }
}

/// Copies `sources`, and compares them before and after a remount. `check` examines the image after each unmount.
fn copy_of_a_tree(site: &Site, sources: &[PathBuf], check: impl Fn()) {
    let dir = site.dir();
    let mount = site.mount();
    for source in sources {
        let target = dir.join(source.strip_prefix("/").unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        let outcome = run("cp", ["-a".as_ref(), source.as_os_str(), target.as_os_str()]);
        assert!(outcome.status == 0, "cp -a {}: {}", source.display(), outcome.text());
    }
    let pairs = || sources.iter().map(|source| (source, dir.join(source.strip_prefix("/").unwrap())));
    for (source, target) in pairs() {
        run("diff", ["-r".as_ref(), "--no-dereference".as_ref(), source.as_os_str(), target.as_os_str()]).ok();
    }
    site.umount_unchecked(mount);
    check();
    let mount = site.mount();
    for (source, target) in pairs() {
        let outcome =
            bash("rsync -aHAXn --checksum --delete --itemize-changes \"$1/\" \"$2/\"", [source, &target]).ok();
        assert!(outcome.stdout.trim().is_empty(), "rsync sees differences:\n{}", outcome.stdout);
    }
    site.umount_unchecked(mount);
    check();
}

#[test]
fn a_copied_tree_is_the_same_after_a_remount() {
    needs();
    let _watchdog = Watchdog::minutes("a_copied_tree", need::amount(15, 60));
    let scratch = Scratch::new("copy");
    let volume = Volume::make(scratch.path("volume.img"), need::amount("1G", "16G"), &["-j", "2", "-J", "64M"]);
    copy_of_a_tree(&Site::new(Mode::usual(), &volume, &scratch), &sources(), || volume.assert_clean());
}

#[test]
fn a_copied_tree_on_a_volume_of_mkfs_gfs2() {
    needs();
    let _watchdog = Watchdog::minutes("a_copied_tree_on_a_volume_of_mkfs_gfs2", need::amount(15, 60));
    let scratch = Scratch::new("copy-foreign");
    let volume = made_by_gfs2(&scratch.path("foreign.img"), need::amount("1G", "16G"));
    copy_of_a_tree(&Site::new(Mode::Single, &volume, &scratch), &fewer_sources(), || volume.assert_clean());
}

#[test]
fn a_copied_tree_on_fixed_and_dynamic_vhdx() {
    needs();
    let _watchdog = Watchdog::minutes("a_copied_tree_on_vhdx", need::amount(15, 90));
    if kind() == Kind::Ext4 {
        println!("not run: the stand-in knows no .vhdx");
        return;
    }
    let scratch = Scratch::new("copy-vhdx");
    for subformat in ["fixed", "dynamic"] {
        let (image, raw) = (scratch.path(&format!("{subformat}.vhdx")), scratch.path("converted.raw"));
        let size = need::amounts("128M", "1G", "16G");
        bash(
            "qemu-img create -q -f vhdx -o subformat=$2 \"$1\" $3",
            [image.as_os_str(), subformat.as_ref(), size.as_ref()],
        )
        .ok();
        run(
            lunfs_tests::volume::binary_named("mkfs.lunfs"),
            ["-q".as_ref(), "-j".as_ref(), "1".as_ref(), image.as_os_str()],
        )
        .ok();
        let volume = Volume::existing(image.clone());
        copy_of_a_tree(&Site::new(Mode::Single, &volume, &scratch), &fewer_sources(), || {
            // `fsck.gfs2` reads only raw images. `qemu-img` converts the file, and so also checks the VHDX
            // independently.
            bash("qemu-img check -q \"$1\" && qemu-img convert -O raw \"$1\" \"$2\"", [&image, &raw]).ok();
            assert_fsck_clean(&raw);
            std::fs::remove_file(&raw).unwrap();
        });
        std::fs::remove_file(&image).unwrap();
    }
}
