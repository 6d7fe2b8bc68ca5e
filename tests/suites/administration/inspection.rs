//! `lunfs debug area`, `lunfs status` and `lunfs events` on a device: the cluster as the disk alone shows it.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use cluster::area::Layout;
use cluster::area::layout::START_BYTES;
use cluster::area::pointer::POINTER_BYTES;
use cluster::area::seal::SEAL_BYTES;
use cluster::id::SlotNo;
use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, binary_named, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

fn lunfs(command: &str, device: &Path, args: &[&str]) -> Outcome {
    run(binary_named("lunfs"), [command.as_ref(), device.as_os_str()].into_iter().chain(args.iter().map(OsStr::new)))
}

fn json(outcome: &Outcome) -> Value {
    serde_json::from_str(&outcome.stdout).unwrap()
}

fn read(image: &Path, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    File::open(image).unwrap().read_exact_at(&mut bytes, offset).unwrap();
    bytes
}

fn write(image: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(image).unwrap().write_all_at(bytes, offset).unwrap();
}

fn make(scratch: &Scratch, name: &str) -> Volume {
    let image = scratch.path(name);
    run(binary_named("mkfs.lunfs"), ["-q", "-j", "2", "-J", "8M", image.to_str().unwrap(), "160M"]).ok();
    Volume::existing(image)
}

/// A node writes its state and its events with a later heartbeat.
fn wait_for_area(image: &Path, condition: impl Fn(&Value) -> bool) {
    let area = || json(&lunfs("debug", image, &["area", "--json"]));
    until("the node updates the cluster area", Duration::from_secs(30), || condition(&area()));
}

/// Corrupts both register copies of a slot.
fn corrupt_register(image: &Path, slot: u8) {
    for copy in [0, 1] {
        write(image, START_BYTES + Layout::SMALL.register(SlotNo(slot), copy) + 100, b"corrupt");
    }
}

/// An adopted volume that node `first` has mounted once, with its pointer erased as by `fsck.gfs2 -y`.
fn adopted_without_pointer(scratch: &Scratch) -> Volume {
    let image = scratch.path("volume.img");
    make_by_gfs2(&image, "200M", &["-j", "2", "-J", "8"]);
    lunfs("adopt", &image, &[]).ok();
    let volume = Volume::existing(image.clone());
    let mount = Mount::new(&volume, &scratch.path("mnt"), "node=first");
    // The first entry is that of `lunfs adopt`.
    wait_for_area(&image, |area| area["event_log_entries"].as_u64() > Some(1));
    mount.umount();
    assert_eq!(json(&lunfs("debug", &image, &["area", "--json"]).ok())["pointer"], "valid");
    write(&image, POINTER_BYTES, &[0; 4096]);
    volume
}

#[test]
fn area_shows_slots_and_epoch_and_names_corrupt_records() {
    need::root_and_fuse();
    let _watchdog = Watchdog::minutes("area_shows_slots_and_epoch", 3);
    let scratch = Scratch::new("area");
    let volume = make(&scratch, "volume.img");
    let image = volume.image();
    let unused = json(&lunfs("debug", image, &["area", "--json"]).ok());
    assert!(unused["slots"].as_array().unwrap().is_empty() && unused["epoch"].is_null(), "{unused}");

    let mount = Mount::new(&volume, &scratch.path("mnt"), "node=first");
    wait_for_area(image, |area| area["slots"][0]["state"] == "member");
    let shown = lunfs("debug", image, &["area", "--json"]).ok();
    let area = json(&shown);
    let slot = &area["slots"][0];
    assert_eq!((&slot["node"], &slot["state"]), (&"first".into(), &"member".into()), "{area}");
    assert_eq!(area["epoch"]["members"][0], format!("{}.{}", slot["slot"], slot["generation"]));
    assert_eq!(area["registers"].as_array().unwrap().len(), 2);
    let key = read(image, START_BYTES + SEAL_BYTES as u64, 4);
    assert!(!shown.stdout.contains(&key.iter().map(|byte| format!("{byte:02x}")).collect::<String>()));
    mount.umount();

    let slot = u8::try_from(slot["slot"].as_u64().unwrap()).unwrap();
    corrupt_register(image, slot);
    write(image, START_BYTES + 200, b"corrupt");
    // The superblock is not needed.
    write(image, 65536, &[0; 512]);
    let text = lunfs("debug", image, &["area"]).status_is(&[1]).stdout;
    for record in ["header copy 0".to_owned(), format!("register copy 1 of slot {slot}")] {
        let is_named = |line: &str| line.contains(&record) && line.ends_with("checksum mismatch");
        assert!(text.lines().any(is_named), "{record}: {text}");
    }
}

#[test]
fn area_of_an_adopted_volume_is_found_without_writing_its_pointer() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2"]);
    let _watchdog = Watchdog::minutes("area_of_an_adopted_volume", 3);
    let scratch = Scratch::new("area-adopted");
    let volume = adopted_without_pointer(&scratch);
    let area = json(&lunfs("debug", volume.image(), &["area", "--json"]).ok());
    assert_eq!((&area["pointer"], &area["slots"][0]["node"]), (&"missing".into(), &"first".into()), "{area}");
    assert_eq!(read(volume.image(), POINTER_BYTES, 4096), [0; 4096]);
}

/// The status of the volume on `image`, and its first line as text.
fn status(image: &Path) -> (Value, String) {
    let all = json(&lunfs("status", image, &["--json"]).ok());
    let volume = all["volumes"].as_object().unwrap().values().next().unwrap().clone();
    (volume, lunfs("status", image, &[]).ok().stdout.lines().next().unwrap().to_owned())
}

#[test]
fn status_and_events_of_an_adopted_volume_write_nothing() {
    need::root_and_fuse();
    need::tools(&["mkfs.gfs2"]);
    let _watchdog = Watchdog::minutes("status_and_events_of_an_adopted_volume", 3);
    let scratch = Scratch::new("status-adopted");
    let volume = adopted_without_pointer(&scratch);
    let (shown, line) = status(volume.image());
    assert!(line.ends_with("HEALTHY, not mounted") && shown["shared"] == true, "{shown}");
    let events = lunfs("events", volume.image(), &[]).ok().stdout;
    assert!(events.contains("node first joined"), "{events}");
    assert_eq!(read(volume.image(), POINTER_BYTES, 4096), [0; 4096]);
}

#[test]
fn status_of_a_device_tells_live_nodes_from_nodes_that_did_not_unmount() {
    need::root_and_fuse();
    let _watchdog = Watchdog::minutes("status_of_a_device_tells_live_nodes", 3);
    let scratch = Scratch::new("status-disk");
    let volume = make(&scratch, "volume.img");
    let mount = Mount::foreground(&volume, &scratch.path("mnt"), "node=first");
    bash("echo data > \"$1/file\"; sync \"$1/file\"", [mount.dir()]).ok();
    // In a mount namespace without this host's mounts and daemon records, the node is as invisible as a remote one.
    let remote =
        "exec unshare -m sh -c 'umount -i -l \"$3\"; mount -t tmpfs none /run; \"$1\" status --json \"$2\"' - \"$@\"";
    let all = json(&bash(remote, [&binary_named("lunfs"), volume.image(), mount.dir()]).ok());
    let live = all["volumes"].as_object().unwrap().values().next().unwrap();
    assert_eq!((&live["health"], &live["mounted_here"]), (&"healthy".into(), &false.into()), "{live}");
    assert_eq!((&live["nodes"][0]["name"], &live["nodes"][0]["heartbeat"]), (&"first".into(), &"advancing".into()));
    assert_eq!(live["journals"][0]["state"], "in use");

    bash("echo more > \"$1/file\"; sync \"$1/file\"", [mount.dir()]).ok();
    mount.kill();
    let (dead, line) = status(volume.image());
    assert!(line.contains("DEGRADED, node first did not unmount"), "{line}");
    assert!(dead["problems"][0].as_str().unwrap().ends_with("volume.img first --confirm-dead"), "{dead}");
    assert_eq!((&dead["journals"][0]["state"], &dead["journals"][0]["node"]), (&"dirty".into(), &"first".into()));

    Mount::new(&volume, &scratch.path("mnt"), "node=second").umount();
    let (recovered, line) = status(volume.image());
    assert!(line.ends_with("DEGRADED, node first failed and is offline"), "{recovered}");
    lunfs("forget", volume.image(), &["first"]).ok();
    assert!(status(volume.image()).1.ends_with("HEALTHY, not mounted"));
    corrupt_register(volume.image(), 20);
    assert!(status(volume.image()).1.ends_with("CORRUPT, the register of slot 20 is corrupt"));
}

#[test]
fn status_reads_a_vhdx_file_and_refuses_other_data() {
    let scratch = Scratch::new("status-files");
    let volume = make(&scratch, "volume.vhdx");
    assert!(status(volume.image()).1.ends_with("HEALTHY, not mounted"));
    assert!(json(&lunfs("events", volume.image(), &["--json"]).ok())["events"].is_array());
    let other = scratch.path("other");
    std::fs::write(&other, vec![7; 1 << 20]).unwrap();
    assert!(lunfs("status", &other, &[]).status_is(&[1]).stderr.contains("not a lunfs or GFS2 volume"));
}
