//! `lunfs uuid` on snapshots and on unmounted volumes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use cluster::area::layout::{Layout, START_BYTES};
use fs_core::format::marker::{self, RawMarker};
use fs_core::format::superblock;
use lunfs_tests::command::{Outcome, bash};
use lunfs_tests::mount::{Mount, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;

const NEW: &str = "123e4567-e89b-42d3-a456-426614174000";

/// Runs lunfs with `line`, in which `@` stands for `path`.
fn lunfs(line: &str, path: &Path) -> Outcome {
    bash(&format!("\"$1\" {}", line.replace('@', "\"$2\"")), [need::lunfs(), path])
}

fn make(name: &'static str) -> (Watchdog, Scratch, Volume) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2"]);
    let scratch = Scratch::new(name);
    let volume = Volume::existing(scratch.path("volume.img"));
    lunfs("mkfs -q -j2 -J8 @ 128M", volume.image()).ok();
    (Watchdog::minutes(name, 5), scratch, volume)
}

fn read(volume: &Volume, offset: u64, len: u64) -> Vec<u8> {
    let mut bytes = vec![0; len.try_into().unwrap()];
    fs::File::open(volume.image()).unwrap().read_exact_at(&mut bytes, offset).unwrap();
    bytes
}

#[test]
fn a_snapshot_with_a_new_uuid_mounts_beside_its_original() {
    let (_watchdog, scratch, volume) = make("uuid-snapshot");
    lunfs("fence set @ no-reservation", volume.image()).ok();
    let original = Mount::foreground(&volume, &scratch.path("a"), "node=a");
    fs::write(original.path("file"), "before").unwrap();
    lunfs("freeze @", original.dir()).ok();
    let snapshot = volume.copy(scratch.path("snapshot.img"));
    lunfs("thaw @", original.dir()).ok();
    assert!(lunfs("uuid @ random --snapshot", volume.image()).status_is(&[1]).stderr.contains("unmount the volume"));
    assert!(lunfs("uuid @ random", snapshot.image()).status_is(&[1]).stderr.contains("--snapshot"));
    lunfs("uuid @ 1234", snapshot.image()).status_is(&[2]);
    assert_eq!(lunfs("uuid @", snapshot.image()).ok().stdout, lunfs("uuid @", original.dir()).ok().stdout);

    lunfs(&format!("uuid @ {NEW} --snapshot"), snapshot.image()).ok();
    assert!(lunfs("uuid @", snapshot.image()).ok().stdout.contains(NEW));
    let uuid = uuid::Uuid::parse_str(NEW).unwrap().into_bytes();
    assert!(RawMarker::parse(&read(&snapshot, marker::OFFSET_BYTES, 4096), uuid).is_some(), "checksums stay on");
    assert_ne!(read(&snapshot, START_BYTES + 56, 32), read(&volume, START_BYTES + 56, 32), "the key is new");
    assert!(lunfs("fence show @", snapshot.image()).ok().stdout.contains("no-reservation"));
    let copy = Mount::foreground(&snapshot, &scratch.path("b"), "node=b");
    fs::write(original.path("file"), "after").unwrap();
    assert_eq!(fs::read_to_string(copy.path("file")).unwrap(), "before");
    [original, copy].into_iter().for_each(Mount::umount);
    snapshot.assert_consistent();
}

#[test]
fn an_adopted_volume_with_a_dirty_journal_keeps_its_synced_files() {
    let (_watchdog, scratch, _) = make("uuid-adopted");
    need::tools(&["mkfs.gfs2"]);
    let volume = Volume::existing(scratch.path("adopted.img"));
    make_by_gfs2(volume.image(), "200M", &["-j", "2", "-J", "8", "-b", "1024"]);
    lunfs("adopt @", volume.image()).ok();
    let mount = Mount::foreground(&volume, &scratch.path("a"), "node=a");
    bash("echo synced >$1/file; sync $1/file $1", [mount.dir()]).ok();
    mount.kill();
    lunfs("uuid @ random --snapshot", volume.image()).ok();
    let mount = Mount::foreground(&volume, &scratch.path("b"), "node=b");
    assert_eq!(fs::read_to_string(mount.path("file")).unwrap(), "synced\n");
    mount.umount();
    volume.assert_consistent();
}

#[test]
fn fsck_completes_a_change_that_was_interrupted() {
    let (_watchdog, scratch, volume) = make("uuid-interrupted");
    let mount = Mount::foreground(&volume, &scratch.path("a"), "node=a");
    fs::write(mount.path("file"), "kept").unwrap();
    mount.umount();
    let changed = volume.copy(scratch.path("changed.img"));
    lunfs("uuid @ random", changed.image()).ok();
    for written in [superblock::OFFSET_BYTES, START_BYTES, START_BYTES + 4096, START_BYTES + Layout::SMALL.header_b] {
        let torn = volume.copy(scratch.path(&format!("{written}.img")));
        let file = fs::File::options().write(true).open(torn.image()).unwrap();
        file.write_all_at(&read(&changed, 0, written), 0).unwrap();
        file.write_all_at(b"fsck_", superblock::OFFSET_BYTES + 96).unwrap();
        mount_lunfs(torn.image(), &scratch.path("a"), "single,norecovery").status_is(&[32]);
        lunfs("fsck -y @", torn.image()).status_is(&[1]);
        lunfs("uuid @ random", torn.image()).ok();
        let mount = Mount::foreground(&torn, &scratch.path("a"), "node=a");
        assert_eq!(fs::read_to_string(mount.path("file")).unwrap(), "kept", "{written}");
        mount.umount();
    }
}
