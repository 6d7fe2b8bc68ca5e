//! `lunfs image save` and `lunfs image restore` on real volumes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, binary_named, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

const POPULATE: &str = r#"cd "$1"; mkdir dir; echo top-secret > dir/small; head -c 300000 <(yes top-secret) > large
touch journaled; chattr +j journaled; head -c 20000 <(yes top-secret) >> journaled; ln -s dir/small link
setfattr -n user.note -v top-secret large; setfacl -m u:1001:rw large; chown 7:8 large; sync large"#;
const LIST: &str = r#"cd "$1"; find . -printf '%p %y %m %U %s %T@ %l\n' | sort; getfacl -n large; getfattr large"#;

fn lunfs(words: &[&dyn AsRef<OsStr>]) -> Outcome {
    run(binary_named("lunfs"), words.iter().map(AsRef::as_ref))
}

fn make(image: &Path) -> Volume {
    run(binary_named("mkfs.lunfs"), ["-q", "-j", "2", "-J", "8M", image.to_str().unwrap(), "130M"]).ok();
    Volume::existing(image.to_owned())
}

/// The cluster key of a volume, in hex.
fn key(image: &Path) -> String {
    let area: Value = serde_json::from_str(&lunfs(&[&"debug", &image, &"area", &"--json"]).ok().stdout).unwrap();
    let offset = (area["offset_bytes"].as_u64().unwrap() + 56).to_string();
    bash("od -A n -t x1 -j \"$2\" -N 32 \"$1\" | tr -d ' \\n'", [image.as_os_str(), offset.as_ref()]).ok().stdout
}

/// Saves a mounted volume, restores it to a new file and mounts that beside the original.
fn assert_copy_of_live_volume_mounts(scratch: &Scratch, volume: &Volume) {
    let (file, restored) = (scratch.path("metadata"), Volume::existing(scratch.path("restored.img")));
    let mount = Mount::foreground(volume, &scratch.path("mnt"), "node=first,quota=on");
    bash(POPULATE, [mount.dir()]).ok();
    let refused = lunfs(&[&"image", &"save", &volume.image(), &file]).status_is(&[1]);
    assert!(refused.stderr.contains("--live") && !file.exists(), "{}", refused.stderr);
    let has_event = |image: &Path| lunfs(&[&"events", &image]).ok().stdout.contains("node first joined");
    until("the join is logged", Duration::from_secs(30), || has_event(volume.image()));
    let listing = bash(LIST, [mount.dir()]).ok().stdout;
    lunfs(&[&"freeze", &mount.dir()]).ok();
    lunfs(&[&"image", &"save", &"--live", &volume.image(), &file]).ok();
    lunfs(&[&"thaw", &mount.dir()]).ok();
    let in_use = lunfs(&[&"image", &"restore", &"-f", &file, &volume.image()]).status_is(&[1]);
    assert!(in_use.stderr.contains("in use"), "{}", in_use.stderr);

    lunfs(&[&"image", &"restore", &file, &restored.image()]).ok();
    bash("! grep -q top-secret \"$1\"", [restored.image()]).ok();
    let keys = [key(volume.image()), key(restored.image()), "0".repeat(64)];
    assert!(keys[0] != keys[1] && keys[1] != keys[2], "{keys:?}");
    assert!(has_event(restored.image()));
    let copy = Mount::new(&restored, &scratch.path("copy"), "node=second");
    assert_eq!(bash(LIST, [copy.dir()]).ok().stdout, listing);
    assert_eq!(std::fs::read(copy.path("large")).unwrap(), vec![0; 300_000]);
    copy.umount();
    restored.assert_consistent();
    // The copy's mount has not fenced the original's node.
    std::fs::write(mount.path("after"), "alive").unwrap();
    mount.umount();

    std::fs::remove_file(&file).unwrap();
    lunfs(&[&"image", &"save", &volume.image(), &file]).ok();
    lunfs(&[&"image", &"restore", &"-f", &file, &restored.image()]).ok();
    restored.assert_consistent();
}

#[test]
fn a_restored_volume_mounts_without_content_or_key() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "setfacl", "setfattr", "chattr"]);
    let _watchdog = Watchdog::minutes("a_restored_volume_mounts", 3);
    let scratch = Scratch::new("image");
    assert_copy_of_live_volume_mounts(&scratch, &make(&scratch.path("volume.img")));
}

#[test]
fn a_restored_adopted_volume_mounts_without_content_or_key() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2", "fsck.gfs2", "setfacl", "setfattr", "chattr"]);
    let _watchdog = Watchdog::minutes("a_restored_adopted_volume_mounts", 3);
    let scratch = Scratch::new("image-adopted");
    let image = scratch.path("volume.img");
    make_by_gfs2(&image, "130M", &["-b", "1024", "-j", "2", "-J", "8"]);
    lunfs(&[&"adopt", &image]).ok();
    assert_copy_of_live_volume_mounts(&scratch, &Volume::existing(image));
}

#[test]
fn save_and_restore_refuse_to_destroy_data() {
    let scratch = Scratch::new("image-refusals");
    let (image, file, broken) = (scratch.path("volume.img"), scratch.path("metadata"), scratch.path("broken"));
    let (small, new) = (scratch.path("small"), scratch.path("new.vhdx"));
    make(&image);
    bash("\"$1\" image save \"$2\" - > \"$3\"", [&binary_named("lunfs"), &image, &file]).ok();
    let saved = std::fs::read(&file).unwrap();
    assert!(saved.len() < 400_000, "{} bytes", saved.len());
    std::fs::write(&broken, &saved[..saved.len() - 1]).unwrap();
    std::fs::write(&small, vec![0; 1 << 20]).unwrap();
    let checksum = || bash("cksum \"$@\"", [&image, &file]).ok().stdout;
    let before = checksum();
    let cases: [(&[&dyn AsRef<OsStr>], &str); 7] = [
        (&[&"image", &"save", &file, &image], "already exists"),
        (&[&"image", &"restore", &"-f", &image, &file], "not a lunfs metadata image"),
        (&[&"image", &"restore", &file, &image], "add -f"),
        (&[&"image", &"restore", &"-f", &broken, &image], "truncated"),
        (&[&"image", &"restore", &broken, &new], "truncated"),
        (&[&"image", &"restore", &"-f", &file, &file], "onto itself"),
        (&[&"image", &"restore", &"-f", &file, &small], "use a larger device"),
    ];
    for (words, message) in cases {
        let refused = lunfs(words).status_is(&[1]);
        assert!(refused.stderr.contains(message), "{}: {}", refused.line, refused.stderr);
    }
    assert!(checksum() == before && !new.exists());
    lunfs(&[&"image", &"restore", &file, &new]).ok();
    lunfs(&[&"debug", &new, &"check"]).ok();
}
