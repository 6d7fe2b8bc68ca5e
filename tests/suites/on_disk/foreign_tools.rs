//! Tests what the tools of GFS2 and wipefs(8) can do to a volume from a machine that does not see its nodes: the in-use
//! mark, the checksums after `fsck.gfs2`, and an erased superblock.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, Durability, IoBuf};
use block::mem::MemDevice;
use fs_core::format::log::parse_any_header;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::attr::{Caller, WriteFlags};
use lunfs_tests::command::{Outcome, bash, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::mount::{Mount, detach, expect_evictions};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Volume, is_in_use, make_by_gfs2};
use lunfs_tests::watchdog::{Watchdog, step};
use lunfs_tests::{need, released};

const WAIT_MAX: Duration = Duration::from_secs(60);
const BLOCK_BYTES: u64 = 4096;

struct Disk {
    volume: Volume,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Disk {
    fn new(name: &'static str) -> Self {
        need::root_and_fuse();
        need::tools(&["fsck.gfs2", "mkfs.gfs2", "wipefs"]);
        let _watchdog = Watchdog::minutes(name, 5);
        let scratch = Scratch::new(name);
        Self { volume: Volume::make(scratch.path("volume.img"), "200M", &["-j", "3", "-J", "8M"]), scratch, _watchdog }
    }

    #[track_caller]
    fn mount(&self, node: &str, options: &str) -> Mount {
        Mount::foreground(&self.volume, &self.scratch.path(node), &format!("node={node},{options}"))
    }

    /// Runs a script in the scratch directory. It has the command `lunfs`, and the image in `$disk`.
    #[track_caller]
    fn sh(&self, script: &str) -> Outcome {
        let script = format!(r#"program=$1 disk=$2; lunfs() {{ "$program" "$@"; }}; cd "$3"; {script}"#);
        bash(&script, [need::lunfs(), self.volume.image(), self.scratch.dir()])
    }

    fn is_in_use(&self) -> bool {
        is_in_use(self.volume.image())
    }

    fn has_checksums(&self) -> bool {
        let text = self.sh("lunfs debug $disk sb").status_is(&[0, 1]).stdout;
        text.lines().any(|line| line.split_whitespace().eq(["checksums", "valid"]))
    }

    #[track_caller]
    fn assert_refused_by_gfs2(&self) {
        for flags in ["-y", "-a"] {
            let said = self.sh(&format!("fsck.gfs2 {flags} $disk")).status_is(&[16]).text();
            assert!(said.contains("Unsupported gfs2 format"), "{said}");
        }
    }

    /// Leaves a synced file in a dirty journal.
    fn crash(&self, options: &str) {
        let node = self.mount("one", options);
        let mut file = File::create(node.path("synced")).unwrap();
        file.write_all(b"kept").unwrap();
        file.sync_all().unwrap();
        drop(file);
        self.assert_refused_by_gfs2();
        node.kill();
        detach(&self.scratch.path("one"));
        self.assert_refused_by_gfs2();
    }

    /// Leaves the file `synced` in a dirty journal whose records have summaries. The volume has no in-use mark.
    async fn crash_with_summaries(&self, has_last_header: bool) {
        let content = std::fs::read(self.volume.image()).unwrap();
        let device = Arc::new(MemDevice::new(content.len() as u64));
        device.write(0, IoBuf::copied_from(&content), Durability::Durable).await.unwrap();
        fs_core::mutants::summarize_all(true);
        let fs = Fs::mount(device.clone(), MountOptions::default(), Arc::new(node::linux::clock::Clock)).await.unwrap();
        for name in ["first", "second", "synced"] {
            let file = fs.mknod(fs.root(), name.as_bytes(), 0o100_644, (0, 0), Caller::default()).await.unwrap().ino;
            fs.write(file, 0, b"kept".to_vec(), WriteFlags::default(), Caller::default()).await.unwrap();
            fs.fsync(file).await.unwrap();
        }
        let mut content = device.read(0, IoBuf::zeroed(content.len())).await.unwrap();
        let dirty = |block: &[u8]| parse_any_header(block).filter(|it| !it.is_clean()).map(|it| it.sequence);
        if !has_last_header {
            content.chunks_mut(BLOCK_BYTES.try_into().unwrap()).max_by_key(|block| dirty(block)).unwrap().fill(0);
        }
        std::fs::write(self.volume.image(), &*content).unwrap();
    }

    #[track_caller]
    fn assert_at_rest_with_the_synced_file(&self) {
        assert!(!self.is_in_use());
        // Only a writable mount adds the statfs changes of the failed node.
        let node = self.mount("one", "single");
        assert_eq!(std::fs::read(node.path("synced")).unwrap(), b"kept");
        node.umount();
        self.volume.assert_consistent();
    }
}

#[test]
fn fsck_gfs2_refuses_a_crashed_volume_until_any_command_has_recovered_it() {
    expect_evictions();
    let cases = [
        ("rw", "lunfs mount $disk one -o ro; lunfs umount one"),
        ("rw", "lunfs evict $disk one --confirm-dead; fsck.gfs2 -y $disk || [ $? = 1 ]"),
        ("rw", "lunfs release $disk --to lock_nolock"),
        ("single", "lunfs fsck -p $disk"),
        ("single", "truncate -s 500M $disk; lunfs grow $disk"),
        ("single", "lunfs uuid $disk random --snapshot"),
    ];
    for (options, recovery) in cases {
        let _step = step(recovery);
        let disk = Disk::new("mark-crashed");
        disk.crash(options);
        disk.sh("lunfs fsck -n $disk").ok();
        assert!(disk.is_in_use());
        disk.sh(recovery).ok();
        disk.assert_at_rest_with_the_synced_file();
    }
}

#[test]
fn a_volume_of_gfs2_gets_its_own_format_back() {
    let disk = Disk::new("mark-1801");
    make_by_gfs2(disk.volume.image(), "200M", &["-j", "1", "-J", "8", "-o", "format=1801"]);
    let superblock = || disk.sh("od -j 65536 -N 4096 $disk").ok().stdout;
    let before = superblock();
    for recovery in ["lunfs mount $disk one -o single; lunfs umount one", "lunfs fsck -y $disk"] {
        disk.crash("single");
        disk.sh(recovery).ok();
        disk.assert_at_rest_with_the_synced_file();
        assert_eq!(superblock(), before);
    }
}

#[test]
fn the_mark_stays_exactly_until_the_last_unmount() {
    let disk = Disk::new("mark-races");
    let mut remaining = disk.mount("reader", "ro");
    assert!(disk.is_in_use());
    for round in 0..need::amount(4, 40) {
        // A mount races with the last unmount.
        let joined = std::thread::scope(|scope| {
            let joining = scope.spawn(|| disk.mount(&format!("node{}", round % 2), "rw"));
            std::thread::sleep(Duration::from_millis(round * 37 % 400));
            remaining.umount();
            joining.join().unwrap()
        });
        assert!(disk.is_in_use(), "round {round}");
        let nodes = [joined, disk.mount("second", "rw"), disk.mount("third", "ro")];
        disk.sh(&format!("lunfs label second round{round}")).ok();
        assert!(disk.is_in_use(), "round {round}");
        std::thread::scope(|scope| nodes.map(|node| drop(scope.spawn(|| node.umount()))));
        assert!(!disk.is_in_use(), "round {round}: none of three concurrent unmounts was the last");
        remaining = disk.mount("reader", "ro");
    }
    remaining.umount();
    disk.volume.assert_consistent();
}

#[test]
fn a_restart_keeps_the_mark_and_a_frozen_copy_loses_it_at_its_first_unmount() {
    let disk = Disk::new("mark-restart");
    let node = Detached::mount(disk.volume.image(), disk.scratch.path("one"), "node=one");
    std::thread::scope(|scope| {
        let restart = scope.spawn(|| node.restart().ok());
        while !restart.is_finished() {
            assert!(disk.is_in_use());
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    disk.sh("echo kept >one/file; lunfs freeze one; cp --sparse=always $disk copy.img; lunfs thaw one").ok();
    node.umount();
    assert!(!disk.is_in_use());
    let copy = Volume::existing(disk.scratch.path("copy.img"));
    assert!(is_in_use(copy.image()));
    disk.sh("lunfs mount copy.img one -o single,ro; grep kept one/file; lunfs umount one").ok();
    assert!(!is_in_use(copy.image()));
    copy.assert_consistent();
}

#[test]
fn the_mark_is_withheld_until_the_last_node_of_an_older_release_is_upgraded() {
    let (commit, _) = *released::ALL.iter().rfind(|(_, version)| *version < "0.6").unwrap();
    let program = released::program(commit);
    let disk = Disk::new("mark-mixed");
    let mount_old = |dir: &str| Detached::mount_of(&program, disk.volume.image(), disk.scratch.path(dir), "node=old");
    let old = mount_old("old");
    let new = Mount::traced(&disk.volume, &disk.scratch.path("new"), "node=new", "daemon::server::in_use=debug");
    assert!(!disk.is_in_use());
    // The guardian starts the old program again.
    old.crash();
    let logged = new.log().len();
    old.umount();
    // A node that has marked the volume at its next check would keep the old one out.
    until("the new node has checked the mark", WAIT_MAX, || new.log()[logged..].contains("may return members=1"));
    let old = mount_old("again");
    assert!(!disk.is_in_use());
    old.restart().ok();
    disk.assert_refused_by_gfs2();
    old.umount();
    new.umount();
    mount_old("at-rest").umount();

    // A new daemon cannot know whether the failed node returns with the same release.
    Mount::foreground_of(&program, &disk.volume, &disk.scratch.path("old"), "node=old").kill();
    let new = disk.mount("new", "rw");
    assert!(!disk.is_in_use());
    disk.sh("lunfs forget new old").ok();
    until("the volume is marked", WAIT_MAX, || disk.is_in_use());
    new.umount();
    disk.volume.assert_consistent();
}

#[test]
fn the_next_mount_restores_the_checksums_after_fsck_gfs2() {
    let disk = Disk::new("mark-checksums");
    let image = File::options().write(true).open(disk.volume.image()).unwrap();
    let node = disk.mount("one", "rw");
    disk.sh("mkdir one/dir; echo kept | tee one/dir/{kept,destroyed}").ok();
    let [kept, destroyed] = ["dir/kept", "dir/destroyed"].map(|name| node.path(name).metadata().unwrap().ino());
    node.umount();
    for flags in ["-a", "-y"] {
        if flags == "-y" {
            // The repair changes the directory and the resource group, but not their checksums.
            image.write_all_at(&[0; BLOCK_BYTES as usize], destroyed * BLOCK_BYTES).unwrap();
            disk.volume.repair().status_is(&[1]);
        }
        disk.sh(&format!("fsck.gfs2 {flags} $disk")).ok();
        assert!(!disk.has_checksums());
        let nodes = ["one", "two"].map(|name| disk.mount(name, "rw"));
        assert!(disk.has_checksums());
        disk.sh("grep kept two/dir/kept; touch two/dir/new; lunfs scrub one").ok();
        nodes.into_iter().for_each(Mount::umount);
        disk.volume.assert_consistent();
    }
    // The content of a stuffed file follows the header of its dinode.
    image.write_all_at(b"x", kept * BLOCK_BYTES + 232).unwrap();
    assert!(disk.sh("lunfs fsck -n $disk").status_is(&[4]).text().contains("checksum"));
}

#[test]
fn fsck_lunfs_restores_the_checksums_if_no_mount_could() {
    expect_evictions();
    let disk = Disk::new("mark-unverified");
    disk.sh("fsck.gfs2 -a $disk").ok();
    // A read-only mount does not restore them, and the second one cannot.
    let reader = disk.mount("reader", "ro");
    disk.crash("rw");
    disk.sh("grep kept reader/synced").ok();
    reader.umount();
    assert!(!disk.has_checksums());
    disk.sh("lunfs fsck -y $disk").ok();
    assert!(disk.has_checksums());
    disk.assert_at_rest_with_the_synced_file();
}

#[test]
fn an_erased_superblock_is_reported_and_nothing_is_lost() {
    let disk = Disk::new("mark-wiped");
    let node = disk.mount("one", "rw");
    disk.sh("lunfs status --check one; wipefs -qa $disk; printf kept >one/synced").ok();
    until("status reports it", WAIT_MAX, || disk.sh("lunfs status one").stdout.contains("CORRUPT"));
    let status = disk.sh("lunfs status --check one");
    let text = status.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(status.status != 0 && text.contains("overwritten the superblock") && text.contains("lunfs fsck"), "{text}");
    node.umount();
    assert_eq!(disk.sh("wipefs $disk").ok().stdout, "", "the unmount has written the superblock");
    disk.sh("lunfs fsck -y $disk").status_is(&[1]);
    disk.assert_at_rest_with_the_synced_file();
}

#[tokio::test]
async fn summaries_complete_a_record_and_disturb_neither_gfs2_nor_an_older_release() {
    let (commit, _) = *released::ALL.iter().rfind(|(_, version)| *version < "0.6").unwrap();
    let previous_release = format!("{} fsck -y $disk || [ $? = 1 ]", released::program(commit).display());
    for (has_last_header, replay) in [
        (true, "fsck.gfs2 -y $disk || [ $? = 1 ]"),
        (true, &previous_release),
        (false, "lunfs fsck -y $disk || [ $? = 1 ]"),
        // An image has no checksum of file content. The mount below replays the original.
        (false, "lunfs image save $disk saved; lunfs image restore saved copy; [ $(grep -ca lunfssum copy) = 0 ]"),
    ] {
        let _step = step(replay);
        let disk = Disk::new("summaries");
        disk.crash_with_summaries(has_last_header).await;
        disk.sh("grep -qa lunfssum $disk").ok();
        let said = disk.sh(replay).ok().text();
        assert!(!said.contains("corrupt") && !said.contains("salvage"), "{replay}: {said}");
        disk.assert_at_rest_with_the_synced_file();
    }
}
