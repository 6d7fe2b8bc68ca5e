//! `lunfs grow`, and other commands that work on a volume whether or not it is mounted.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::path::Path;

use lunfs_tests::command::{Outcome, bash, run};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::nodes::Nodes;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume, binary_named};
use lunfs_tests::watchdog::Watchdog;

const MIB: u64 = 1 << 20;

#[track_caller]
fn lunfs(command: &str, spec: &Path, words: &[&str]) -> Outcome {
    run(binary_named("lunfs"), [command.as_ref(), spec.as_os_str()].into_iter().chain(words.iter().map(OsStr::new)))
}

#[track_caller]
fn number(command: &str, spec: &Path, words: &[&str], field: &str) -> u64 {
    let json = lunfs(command, spec, &[words, &["--json"]].concat()).ok().stdout;
    let value: serde_json::Value = serde_json::from_str(&json).unwrap();
    value[field].as_u64().unwrap_or_else(|| panic!("{json}"))
}

fn enlarge(image: &Path, size_bytes: u64) {
    OpenOptions::new().write(true).open(image).unwrap().set_len(size_bytes).unwrap();
}

#[test]
fn a_volume_becomes_as_large_as_its_image() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup"]);
    let _watchdog = Watchdog::minutes("a_volume_becomes_as_large_as_its_image", 10);
    let scratch = Scratch::new("grow");
    let (image, dir) = (scratch.path("volume.img"), scratch.path("mnt"));
    let volume = Volume::make(image.clone(), "100M", &["-j", "1", "-J", "8M"]);
    let grow = |spec: &Path| number("grow", spec, &[], "added_bytes");

    // Grow a mounted, full volume.
    let mount = Mount::new(&volume, &dir, "single");
    assert_eq!(grow(&dir), 0);
    bash("! head -c 100M /dev/zero > \"$1/full\"", [&dir]).ok();
    enlarge(&image, 300 * MIB);
    assert!(grow(&dir) > 190 * MIB);
    assert!(number("grow", &image, &[], "size_bytes") > 280 * MIB, "by the name of the image, too");
    bash("head -c 150M /dev/urandom > \"$1/more\" && sync \"$1/more\"", [&dir]).ok();
    mount.umount();
    volume.assert_clean();

    // Grow an unmounted volume.
    enlarge(&image, 500 * MIB);
    assert!(grow(&image) > 190 * MIB);
    volume.assert_clean();
    assert_eq!(number("journals", &image, &[], "journals"), 1);
    assert!(lunfs("journals", &image, &["add", "100"]).status_is(&[1]).stderr.contains("no space"));
    assert_eq!(number("journals", &image, &["add", "2"], "journals"), 3);
    volume.assert_clean();

    // A block device has the new size only after a rescan.
    let device = LoopDevice::attach(&image, &[]);
    let on_device = Volume::existing(device.path().to_owned());
    let mount = Mount::new(&on_device, &dir, "single");
    enlarge(&image, 700 * MIB);
    assert_eq!(grow(&dir), 0, "the device is as large as before");
    run("losetup", ["-c".as_ref(), device.path().as_os_str()]).ok();
    assert!(grow(&dir) > 190 * MIB);
    bash("head -c 300M /dev/urandom > \"$1/most\"", [&dir]).ok();
    mount.umount();
    drop(device);
    volume.assert_clean();
}

#[test]
fn grow_is_refused_until_every_node_has_rescanned() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "losetup"]);
    let _watchdog = Watchdog::minutes("grow_is_refused_until_every_node_has_rescanned", 10);
    let scratch = Scratch::new("rescan");
    let image = scratch.path("volume.img");
    let volume = Volume::make(image.clone(), "200M", &["-j", "3", "-J", "8M"]);
    let devices = [(); 2].map(|()| LoopDevice::attach(&image, &["--direct-io=on"]));
    let rescan = |node: usize| run("losetup", ["-c".as_ref(), devices[node].path()]).ok();
    let [first, second] = [(0, "first"), (1, "second")].map(|(node, name)| {
        let device = Volume::existing(devices[node].path().to_owned());
        Mount::foreground(&device, &scratch.path(name), &format!("node={name}"))
    });
    enlarge(&image, 400 * MIB);
    rescan(0);
    // The flag covers only nodes that do not reply.
    for flags in [&[][..], &["--assume-rescanned"]] {
        let refusal = lunfs("grow", first.dir(), flags).status_is(&[1]).stderr;
        assert!(refusal.contains(&format!("node second sees a device of {} bytes", 200 * MIB)), "{refusal}");
    }
    std::fs::write(second.path("file"), "still mounted").unwrap();
    rescan(1);
    assert!(number("grow", first.dir(), &[], "added_bytes") > 190 * MIB);
    run("fallocate", ["-l".as_ref(), "250M".as_ref(), second.path("big").as_os_str()]).ok();
    first.umount();
    second.umount();
    drop(devices);
    volume.assert_clean();
}

/// Each node has its own device for the disk, as two machines would, so only the disk shows that the other node has the
/// volume mounted.
#[test]
fn offline_commands_refuse_a_volume_that_another_machine_has_mounted() {
    need::root_and_fuse();
    let _watchdog = Watchdog::minutes("offline_commands_refuse_a_volume_that_another_machine_has_mounted", 10);
    let scratch = Scratch::new("elsewhere");
    let image = scratch.path("volume.img");
    let volume = Volume::make(image.clone(), "400M", &["-j", "2", "-J", "8M"]);
    let nodes = Nodes::new(2, &image);
    let theirs = Volume::existing(nodes[0].disk().path().to_owned());
    let mount = Mount::foreground(&theirs, &scratch.path("mnt"), "node=other");
    let ours = nodes[1].disk().path();
    for (command, words) in
        [("grow", &[][..]), ("journals", &["add"]), ("label", &["mine"]), ("quota", &["sync"]), ("quota", &["check"])]
    {
        let outcome = lunfs(command, ours, words);
        assert_eq!(outcome.status, 1, "{}: {}", outcome.line, outcome.text());
        assert!(outcome.stderr.contains("the volume is mounted on other"), "{}: {}", outcome.line, outcome.stderr);
    }
    let outcome = lunfs("mkfs", ours, &["-f"]);
    assert_eq!(outcome.status, 1, "{}", outcome.text());
    assert!(outcome.stderr.contains("the volume is mounted on other; unmount it there first"), "{}", outcome.stderr);
    mount.umount();
    lunfs("label", ours, &["mine"]).ok();
    lunfs("quota", ours, &["sync"]).ok();
    drop(nodes);
    volume.assert_clean();
}
