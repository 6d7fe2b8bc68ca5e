//! A mount never mistakes a snapshot or a rolled-back disk for its volume, although both have the volume's UUID.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::area::layout::SECTOR_BYTES;
use cluster::area::seal::{Kind, SEAL_BYTES};
use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::detached::{Detached, daemon_at, wait_for_successor};
use lunfs_tests::mount::{mount_lunfs, process_state};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume};
use lunfs_tests::watchdog::Watchdog;

const WAIT_MAX: Duration = Duration::from_secs(90);

/// A volume, and a snapshot of it in which `orders` is "old".
struct Array {
    volume: Volume,
    snapshot: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

fn lunfs(command: &str, path: &Path) -> Outcome {
    run(need::lunfs(), [command.as_ref(), path.as_os_str()])
}

fn write(mount: &Detached, text: &str) {
    fs::write(mount.path("orders"), text).and_then(|()| File::open(mount.path("orders"))?.sync_all()).unwrap();
}

fn read(mount: &Detached) -> String {
    fs::read_to_string(mount.path("orders")).unwrap()
}

fn await_refusal(mount: &Detached) {
    until("status names the cause", WAIT_MAX, || lunfs("status", mount.dir()).stdout.contains("rolled back"));
}

/// A device that a mount finds when it searches this host.
fn attach(volume: &Volume) -> LoopDevice {
    let device = LoopDevice::attach(volume.image(), &["--direct-io=on"]);
    let minor = rustix::fs::minor(device.path().metadata().unwrap().rdev());
    fs::remove_file(format!("/run/udev/data/b7:{minor}")).ok();
    device
}

impl Array {
    fn new(name: &'static str) -> Self {
        let watchdog = Watchdog::minutes(name, 5);
        need::root_and_fuse();
        need::tools(&["losetup", "blkid"]);
        let scratch = Scratch::new(name);
        let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "2", "-J", "8"]);
        let first = Detached::mount(volume.image(), scratch.path("first"), "node=first");
        write(&first, "old");
        first.umount();
        Self { snapshot: volume.copy(scratch.path("snapshot.img")), volume, scratch, _watchdog: watchdog }
    }

    fn mount(&self, device: &Path, node: &str) -> Detached {
        Detached::mount(device, self.scratch.path(node), &format!("node={node}"))
    }

    fn snapshot_frozen(&self, mount: &Detached) -> Volume {
        lunfs("freeze", mount.dir()).ok();
        let snapshot = self.volume.copy(self.scratch.path("frozen.img"));
        lunfs("thaw", mount.dir()).ok();
        snapshot
    }

    fn refusal(&self, device: &Path, options: &str) -> String {
        let dir = self.scratch.path("refused");
        fs::create_dir_all(&dir).unwrap();
        mount_lunfs(device, &dir, options).status_is(&[32]).stderr
    }

    /// Points one symlink at `device` and returns it. A later call redirects the same link, as udev does.
    fn link(&self, device: &LoopDevice) -> PathBuf {
        let link = self.scratch.path("by-label");
        bash(r#"ln -sfn "$1" "$2""#, [device.path(), &link]).ok();
        link
    }
}

#[test]
fn a_new_daemon_waits_for_its_disk_instead_of_continuing_on_a_snapshot() {
    let array = Array::new("snapshot-replaces");
    let (image, lost) = (array.volume.image(), array.scratch.path("lost.img"));
    let mount = array.mount(image, "node");
    for snapshot in [&array.snapshot_frozen(&mount), &array.snapshot] {
        write(&mount, "new");
        let checksum = || run("cksum", [snapshot.image()]).ok().stdout;
        let before = checksum();
        fs::rename(image, &lost).and_then(|()| fs::hard_link(snapshot.image(), image)).unwrap();
        let old = mount.kill();
        await_refusal(&mount);
        fs::rename(&lost, image).unwrap();
        wait_for_successor(mount.dir(), old);
        assert_eq!(read(&mount), "new");
        assert_eq!(checksum(), before, "the snapshot was written");
    }
    mount.umount();
    array.volume.assert_clean();
}

#[test]
fn a_new_daemon_finds_its_disk_after_a_snapshot_has_taken_the_name() {
    let array = Array::new("snapshot-renames");
    let (disk, copy) = (attach(&array.volume), attach(&array.snapshot));
    let mount = array.mount(&array.link(&disk), "node");
    write(&mount, "new");
    array.link(&copy);
    mount.crash();
    assert_eq!(read(&mount), "new");
    mount.umount();
}

#[test]
fn a_new_daemon_reads_no_other_device_while_a_peer_runs_on_its_disk() {
    let array = Array::new("snapshot-unread");
    let disk = attach(&array.volume);
    let (mount, peer) = (array.mount(disk.path(), "node"), array.mount(disk.path(), "peer"));
    let other = attach(&array.snapshot);
    // Each probe of a device creates this lock file.
    let lock = Path::new("/run/lunfs").join(other.path().file_name().unwrap()).with_extension("probe");
    fs::remove_file(&lock).ok();
    mount.crash();
    assert!(!lock.exists(), "a hung device would have delayed the first heartbeat");
    peer.umount();
    mount.crash();
    assert!(lock.exists(), "the only node has not looked for a later copy");
    mount.umount();
}

#[test]
fn running_daemons_stop_at_a_rollback_and_the_disk_mounts_again_afterwards() {
    let array = Array::new("snapshot-rollback");
    let mounts = ["one", "two"].map(|node| array.mount(array.volume.image(), node));
    let snapshot = array.snapshot_frozen(&mounts[0]);
    write(&mounts[0], "new");
    // Each node writes further heartbeats meanwhile.
    mounts.iter().for_each(|mount| drop(mount.restart().ok()));
    let daemons = mounts.each_ref().map(|mount| daemon_at(mount.dir()).to_string());
    run("kill", ["-STOP", &daemons[0], &daemons[1]]).ok();
    until("both have stopped", WAIT_MAX, || daemons.iter().all(|pid| process_state(pid.parse().unwrap()) == Some('T')));
    bash(r#"dd if="$1" of="$2" bs=4M conv=notrunc,fsync"#, [snapshot.image(), array.volume.image()]).ok();
    run("kill", ["-CONT", &daemons[0], &daemons[1]]).ok();
    mounts.iter().for_each(await_refusal);
    for mount in mounts {
        run(need::lunfs(), ["umount".as_ref(), "-f".as_ref(), mount.dir().as_os_str()]);
    }
    let again = array.mount(array.volume.image(), "again");
    assert_eq!(read(&again), "old");
    again.umount();
}

/// Writes the heartbeats that a later state of the node `name` would write, until `is_done`.
fn continue_heartbeats(image: &Path, name: &str, is_done: impl Fn() -> bool) {
    let device = block::open(image, block::OpenOptions::default()).unwrap();
    node::admin::runtime().unwrap().block_on(async {
        let area = node::linux::find_area(&device).await.unwrap();
        let slots = area.survey().await.unwrap().slots;
        let mut heartbeats = slots.into_iter().filter_map(|slot| Some((slot.number, slot.heartbeat.record.ok()?)));
        let (slot, heartbeat) = heartbeats.find(|(_, heartbeat)| heartbeat.descriptor.name == name).unwrap();
        let offset = area.header().layout.slot(slot);
        // Only the sequence number changes. Without the release in the sector, the peer would evict the node first.
        let mut sector = area.read_range(offset, SECTOR_BYTES).await.unwrap().to_vec();
        for sequence in (heartbeat.sequence + 100..).step_by(100).take_while(|_| !is_done()) {
            sector[SEAL_BYTES + 8..][..8].copy_from_slice(&sequence.to_be_bytes());
            area.header().seal.close(Kind::Heartbeat, offset, &mut sector);
            area.write(offset, &sector).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

#[test]
fn a_node_that_has_gone_back_in_time_stops_and_rejoins_only_without_its_original() {
    let array = Array::new("snapshot-memory");
    let image = array.volume.image();
    let [reverted, peer] = ["reverted", "peer"].map(|node| array.mount(image, node));
    write(&reverted, "synced");
    let old = File::options().write(true).open(reverted.path("orders")).unwrap();
    let (daemon, peer_daemon) = (daemon_at(reverted.dir()), daemon_at(peer.dir()));
    std::thread::scope(|scope| {
        let (_running, ended) = std::sync::mpsc::channel::<()>();
        let is_done = move || ended.try_recv() == Err(std::sync::mpsc::TryRecvError::Disconnected);
        scope.spawn(move || continue_heartbeats(image, "reverted", is_done));
        until("the daemon has stopped", WAIT_MAX, || matches!(process_state(daemon), None | Some('Z')));
        assert!(array.refusal(image, "rw").contains("is a clone of the running node reverted"));
        assert!(fs::read(reverted.path("orders")).is_err());
    });
    assert!(old.set_len(0).is_err());
    drop(old);
    until("the node has rejoined", WAIT_MAX, || fs::read(reverted.path("orders")).is_ok());
    assert_eq!((read(&reverted), daemon_at(peer.dir())), ("synced".to_owned(), peer_daemon));
    write(&peer, "later");
    assert_eq!(read(&reverted), "later");
    until("the peer reports the revert and its scrub", WAIT_MAX, || {
        let status = lunfs("status", peer.dir()).stdout;
        status.contains("Node reverted was reverted to a snapshot") && status.contains("on reverted, 0 bad blocks")
    });
    run(need::lunfs(), ["umount".as_ref(), reverted.dir().as_os_str()]);
    peer.umount();
    array.volume.assert_clean();
}

#[test]
fn a_snapshot_is_refused_while_a_member_replies_and_mounts_once_none_does() {
    let array = Array::new("snapshot-members");
    let mount = array.mount(array.volume.image(), "node");
    let frozen = array.snapshot_frozen(&mount);
    mount.restart().ok();
    for (snapshot, options) in [(&array.snapshot, "rw"), (&array.snapshot, "single"), (&frozen, "rw")] {
        assert!(array.refusal(snapshot.image(), options).contains("is an outdated copy: the host"));
    }
    assert!(lunfs("doctor", array.snapshot.image()).status_is(&[1]).stdout.contains("is an outdated copy"));
    let dir = array.scratch.path("refused");
    assert!(mount_lunfs(array.snapshot.image(), &dir, "ro").ok().stderr.contains("is an outdated copy"));
    lunfs("umount", &dir).ok();
    write(&mount, "new");
    let reader = Detached::mount(frozen.image(), array.scratch.path("reader"), "single,ro");
    assert_eq!(read(&reader), "old");
    reader.umount();
    mount.umount();
    let restored = array.mount(array.snapshot.image(), "restored");
    write(&restored, "restored");
    restored.umount();
}

#[test]
fn a_snapshot_is_refused_beside_its_unmounted_original_and_doctor_reports_it() {
    let array = Array::new("snapshot-twins");
    let (disk, copy) = (attach(&array.volume), attach(&array.snapshot));
    let mount = array.mount(disk.path(), "node");
    write(&mount, "new");
    let finding = format!("{} is an outdated copy of", copy.path().display());
    assert!(lunfs("doctor", mount.dir()).status_is(&[1]).stdout.contains(&finding));
    mount.umount();
    assert!(array.refusal(copy.path(), "rw").contains("has the same UUID and later changes"));
    bash(r#""$1" uuid "$2" random --snapshot"#, [need::lunfs(), copy.path()]).ok();
    let mounts = [array.mount(disk.path(), "original"), array.mount(copy.path(), "copy")];
    assert_eq!(mounts.each_ref().map(read), ["new", "old"]);
    mounts.into_iter().for_each(Detached::umount);
}
