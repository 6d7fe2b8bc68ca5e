//! `fsck.lunfs` as operators and fsck(8) use it. `repair` tests the repairs themselves.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster::area::Layout;
use cluster::area::layout::START_BYTES;
use cluster::id::SlotNo;
use lunfs_tests::command::{Outcome, bash, reader, run, until};
use lunfs_tests::installed::in_a_copy_of_the_system;
use lunfs_tests::mount::{Mount, detach, mount_lunfs};
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{LoopDevice, Volume, binary_named, make_by_gfs2};
use lunfs_tests::watchdog::Watchdog;
use serde_json::Value;

/// Mounts the volume as another machine would, syncs a file, and kills the daemon.
const CRASH_ELSEWHERE: &str = r#"
echo 0123456789abcdef0123456789abcdef > "$3.id"; mkdir -p "$3"
exec unshare -m bash -ec '
    [ ! -e /etc/machine-id ] || mount --bind "$3.id" /etc/machine-id
    "$1" mount -o node=far,foreground "$2" "$3" &
    until mountpoint -q "$3"; do kill -0 $!; sleep 0.05; done
    echo synced > "$3/far"; sync "$3/far" "$3"
    kill -KILL $!' - "$@"
"#;

/// A volume with the files `/docs/a` and `/docs/b`.
struct Site {
    volume: Volume,
    /// Inode numbers.
    docs: u64,
    a: u64,
    scratch: Scratch,
    _watchdog: Watchdog,
}

impl Site {
    fn new(name: &'static str) -> Self {
        need::root_and_fuse();
        lunfs_tests::mount::expect_evictions();
        let (_watchdog, scratch) = (Watchdog::minutes(name, 5), Scratch::new(name));
        let image = scratch.path("volume.img");
        run(binary_named("mkfs.lunfs"), ["-q", "-j2", "-J8", image.to_str().unwrap(), "128M"]).ok();
        let volume = Volume::existing(image);
        let mount = Mount::foreground(&volume, &scratch.path("setup"), "rw");
        fs::create_dir(mount.path("docs")).unwrap();
        ["docs/a", "docs/b"].iter().for_each(|name| fs::write(mount.path(name), name.repeat(3000)).unwrap());
        let [docs, a] = ["docs", "docs/a"].map(|name| fs::metadata(mount.path(name)).unwrap().ino());
        mount.umount();
        Self { volume, docs, a, scratch, _watchdog }
    }

    fn image(&self) -> &Path {
        self.volume.image()
    }

    fn overwrite(&self, offset: u64, bytes: &[u8]) {
        File::options().write(true).open(self.image()).unwrap().write_all_at(bytes, offset).unwrap();
    }

    fn destroy_block(&self, addr: u64) {
        self.overwrite(addr * 4096, &[0; 4096]);
    }

    fn mount(&self, node: &str) -> Mount {
        Mount::foreground(&self.volume, &self.scratch.path(node), &format!("node={node}"))
    }

    fn fsck(&self, options: &str) -> Outcome {
        fsck(self.image(), options)
    }

    fn assert_consistent_on_two_nodes(&self) {
        self.fsck("-n").ok();
        self.volume.assert_clean();
        let [a, b] = ["a", "b"].map(|node| self.mount(node));
        fs::write(a.path("new"), "shared").unwrap();
        assert_eq!(fs::read_to_string(b.path("new")).unwrap(), "shared");
        [a, b].into_iter().for_each(Mount::umount);
    }
}

fn fsck(device: &Path, options: &str) -> Outcome {
    run(binary_named("fsck.lunfs"), options.split_whitespace().chain([device.to_str().unwrap()]))
}

fn digest(path: &Path) -> String {
    bash("cksum < \"$1\"", [path]).ok().stdout
}

#[track_caller]
fn expect(outcome: Outcome, status: i32, words: &[&str]) {
    let text = outcome.status_is(&[status]).text();
    assert!(words.iter().all(|word| text.contains(word)), "expected {words:?} in:\n{text}");
}

#[test]
fn each_mode_has_its_exit_status_and_names_the_paths() {
    let site = Site::new("fsck-modes");
    expect(site.fsck("-n"), 0, &["clean"]);
    assert_eq!(site.fsck("-q -y").ok().text().trim(), "");
    for wrong in ["-n -y", "-p -y", "-x", "-C x", "-n --undo file", "--undo file"] {
        site.fsck(wrong).status_is(&[16]);
    }
    site.destroy_block(site.a);
    let before = digest(site.image());
    for options in ["-n", ""] {
        expect(site.fsck(options), 4, &["! /docs/a: remove the entry", "fsck.lunfs -y"]);
    }
    expect(site.fsck("-a"), 0, &["-f"]);
    assert_eq!(digest(site.image()), before);
    expect(site.fsck("-p -f"), 4, &["without -p"]);
    let report: Value = serde_json::from_str(&site.fsck("-y --json").status_is(&[1]).stdout).unwrap();
    assert_eq!((&report["result"], &report["written"]), (&"repaired".into(), &true.into()), "{report}");
    assert!(report["repairs"].as_array().unwrap().iter().any(|it| it["path"] == "/docs/a" && it["risk"] == "review"));
    site.assert_consistent_on_two_nodes();
}

#[test]
fn preen_makes_repairs_that_affect_no_file() {
    let site = Site::new("fsck-preen");
    site.destroy_block(256);
    expect(site.fsck("-p -f"), 1, &["no file was affected"]);
    site.assert_consistent_on_two_nodes();
}

#[test]
fn undo_restores_the_image_byte_for_byte() {
    let site = Site::new("fsck-undo");
    site.destroy_block(site.docs);
    let (before, undo) = (digest(site.image()), site.scratch.path("undo").display().to_string());
    expect(site.fsck(&format!("-y --undo {undo}")), 1, &["/lost+found/#"]);
    expect(site.fsck(&format!("-y --undo {undo}")), 8, &["exists"]);
    site.fsck(&format!("--restore {undo}")).ok();
    assert_eq!(digest(site.image()), before);
    site.fsck(&format!("-y --undo {undo}2")).status_is(&[1]);
    site.assert_consistent_on_two_nodes();
    expect(site.fsck(&format!("--restore {undo}2")), 8, &["has changed"]);
}

#[test]
fn a_mount_that_only_the_disk_shows_prevents_a_repair() {
    let site = Site::new("fsck-mounted");
    let mount = site.mount("elsewhere");
    expect(site.fsck("-y"), 8, &["mounted on elsewhere"]);
    expect(site.fsck("-p -f"), 0, &["mounted on elsewhere"]);
    assert!(site.fsck("-n").text().contains("may be stale"));
    // Without the area's header, heartbeats cannot be decoded, but they still show.
    [32, 232].into_iter().for_each(|header| site.destroy_block(header));
    expect(site.fsck("-y"), 8, &["an unknown node"]);
    mount.umount();
    expect(site.fsck("-y"), 1, &["reinitialize the cluster area"]);
    site.assert_consistent_on_two_nodes();
}

#[test]
fn the_question_is_asked_on_a_terminal_while_mounts_are_kept_out() {
    need::tools(&["script"]);
    let site = Site::new("fsck-question");
    site.destroy_block(site.a);
    for (answer, status) in [("n\n", 4), ("\x03", 32), ("y\n", 1)] {
        let line = format!("exec {} {}", binary_named("fsck.lunfs").display(), site.image().display());
        let mut script = Command::new("script");
        let mut child =
            script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = reader(child.stdout.take().unwrap());
        until("the question is asked", Duration::from_secs(60), || output.text().contains("[y/N]"));
        fs::create_dir_all(site.scratch.path("late")).unwrap();
        assert_ne!(mount_lunfs(site.image(), &site.scratch.path("late"), "rw").status, 0);
        expect(site.fsck("-y"), 8, &["another fsck.lunfs"]);
        child.stdin.as_mut().unwrap().write_all(answer.as_bytes()).unwrap();
        let _stdin = child.stdin.take();
        assert_eq!(child.wait().unwrap().code(), Some(status), "{}", output.text());
    }
    site.assert_consistent_on_two_nodes();
}

#[test]
fn a_crash_is_no_error_and_preen_replays_the_journal() {
    let site = Site::new("fsck-crash");
    let mount = site.mount("crashing");
    fs::write(mount.path("synced"), "data").unwrap();
    run("sync", [mount.path("synced"), mount.path("")]).ok();
    mount.kill();
    detach(&site.scratch.path("crashing"));
    let before = digest(site.image());
    expect(site.fsck("-n"), 0, &["replay journal 0", "clean"]);
    assert_eq!(digest(site.image()), before);
    expect(site.fsck("-p"), 0, &["journals replayed"]);
    assert!(!site.fsck("-y").ok().text().contains("replay journal"));
    site.assert_consistent_on_two_nodes();
    let mount = site.mount("later");
    assert_eq!(fs::read_to_string(mount.path("synced")).unwrap(), "data");
    mount.umount();
}

#[test]
fn a_node_that_cannot_be_fenced_needs_the_operators_confirmation() {
    for is_area_corrupt in [false, true] {
        let site = Site::new("fsck-unfenced");
        bash(CRASH_ELSEWHERE, [need::lunfs(), site.image(), &site.scratch.path("far")]).ok();
        expect(site.fsck("-p"), 0, &["the next mount replays"]);
        if is_area_corrupt {
            site.overwrite(START_BYTES + Layout::SMALL.register(SlotNo(20), 0), &[0xff; 16 << 10]);
        }
        expect(site.fsck("-y"), 8, &["far", "--confirm-dead"]);
        expect(site.fsck("-y --confirm-dead far"), i32::from(is_area_corrupt), &["replay journal"]);
        let mount = site.mount("near");
        assert_eq!(fs::read_to_string(mount.path("far")).unwrap(), "synced\n");
        mount.umount();
    }
}

#[test]
fn a_cluster_area_that_admits_no_node_is_reinitialized() {
    let site = Site::new("fsck-area");
    let layout = Layout::SMALL;
    site.overwrite(START_BYTES + layout.register(SlotNo(0), 0), &[0xff; 16 << 10]);
    expect(site.fsck("-n"), 4, &["register of slot 0"]);
    site.fsck("-y").status_is(&[1]);
    site.assert_consistent_on_two_nodes();

    site.fsck("-y").ok();
    layout.all_slots().for_each(|slot| site.overwrite(START_BYTES + layout.slot(slot), &[0xff; 4096]));
    expect(site.fsck("-y"), 1, &["slots of the cluster area are free"]);
    site.overwrite(START_BYTES, &[0xff; 4096]);
    expect(site.fsck("-p"), 1, &["restore the cluster area header"]);
    site.assert_consistent_on_two_nodes();
}

#[test]
fn a_withdrawal_on_corruption_makes_the_next_preen_check() {
    for options in ["rw", "single"] {
        let site = Site::new("fsck-withdrawn");
        site.destroy_block(site.a);
        let mount = Mount::foreground(&site.volume, &site.scratch.path("node"), options);
        assert!(fs::read(mount.path("docs/a")).is_err());
        until("the node withdraws", Duration::from_secs(30), || mount.log().contains("fsck.lunfs"));
        run("umount", [mount.dir()]);
        mount.wait_for_end();
        assert!(
            run(need::lunfs(), ["status".as_ref(), site.image().as_os_str()]).text().contains("detected corruption")
        );
        let mount = site.mount("again");
        assert!(mount.log().contains("detected corruption"), "{}", mount.log());
        mount.umount();
        expect(site.fsck("-p"), 4, &["a node has detected corruption", "/docs/a"]);
        site.fsck("-y").status_is(&[1]);
        expect(site.fsck("-p"), 0, &["no corruption recorded"]);
    }
}

#[test]
fn other_content_is_refused_untouched_even_over_an_old_volume() {
    need::tools(&["mkswap"]);
    let site = Site::new("fsck-foreign");
    site.overwrite(0, &vec![0; 1 << 20]);
    run("mkswap", [site.image()]).ok();
    let (blank, before) = (site.scratch.path("blank"), digest(site.image()));
    expect(site.fsck("-y"), 8, &["not a lunfs or GFS2 volume", "swap"]);
    assert_eq!(digest(site.image()), before);
    File::create(&blank).unwrap().set_len(16 << 20).unwrap();
    expect(fsck(&blank, "-y"), 8, &["not a lunfs or GFS2 volume"]);
    assert_eq!(fs::metadata(&blank).unwrap().blocks(), 0);
    expect(fsck(&site.scratch.path("missing"), "-y"), 8, &["no such device"]);
}

#[test]
fn block_devices_vhdx_files_and_adopted_volumes_are_repaired() {
    need::tools(&["qemu-img", "mkfs.gfs2"]);
    let site = Site::new("fsck-media");
    site.destroy_block(site.docs);
    let vhdx = site.scratch.path("volume.vhdx");
    bash("qemu-img convert -O vhdx \"$1\" \"$2\"", [site.image(), &vhdx]).ok();
    let device = LoopDevice::attach(site.image(), &[]);
    for path in [&vhdx, device.path()] {
        expect(fsck(path, "-y"), 1, &["/lost+found"]);
        fsck(path, "-n").ok();
    }
    drop(device);

    fs::remove_file(site.image()).unwrap();
    make_by_gfs2(site.image(), "160M", &["-j", "2", "-J", "8"]);
    run(need::lunfs(), ["adopt".as_ref(), site.image().as_os_str()]).ok();
    let mount = site.mount("idle");
    site.overwrite(0, &[0; 64 << 10]);
    expect(site.fsck("-y"), 8, &["mounted on idle"]);
    mount.umount();
    site.overwrite(0, &vec![0; 1 << 20]);
    expect(site.fsck("-y"), 1, &["lock_lunfs; the label is lost"]);
    site.assert_consistent_on_two_nodes();
}

#[test]
fn fsck_8_finds_it_by_type_and_by_pass_number() {
    let site = Site::new("fsck-installed");
    site.destroy_block(256);
    let script = r#"
        "$lunfs" install --prefix "$here/prefix"
        PATH=$here/prefix/sbin:$PATH
        test -s prefix/share/man/man8/fsck.lunfs.8
        fsck -t lunfs -n "$here/volume.img" > said && exit 1 || test $? = 4
        grep 'run fsck.lunfs -y' said
        # Typed by an operator, the name still means the program of gfs2-utils.
        fsck.gfs2 -V | grep 'Red Hat'
        echo "$here/volume.img $here/mnt lunfs _netdev 0 2" > fstab
        FSTAB_FILE=fstab fsck -A -p -f && exit 1 || test $? = 1
        fsck.lunfs -n -C volume.img
        fsck.lunfs -n -C 3 volume.img 3> progress
        grep -q '^1 1000 1000 volume.img$' progress
    "#;
    in_a_copy_of_the_system(&site.scratch, script).ok();
}

#[test]
fn a_volume_beneath_swap_space_is_recovered_only_on_request() {
    need::tools(&["mkswap", "wipefs", "blkid", "fsck.gfs2"]);
    let site = Site::new("fsck-beneath-swap");
    let (undo, blank) = (site.scratch.path("undo"), site.scratch.path("blank"));
    let script = |line: &str| bash(line, [&binary_named("fsck.lunfs"), site.image(), &undo, &blank]);
    let kind = || script("blkid -p -s TYPE -o value $2").ok().stdout;
    script("wipefs -qa $2; mkswap $2; truncate -s 16M $4; mkswap $4").ok();
    assert!(!script("$1 -y $4").status_is(&[8]).text().contains("--ignore-signature"));
    script("$1 -y --ignore-signature $4").status_is(&[8]);
    let refusal = script("$1 -y $2").status_is(&[8]).text();
    assert!(refusal.contains("contains swap") && refusal.contains("--ignore-signature"), "{refusal}");
    script("$1 -p --ignore-signature $2").status_is(&[16]);
    script("$1 -n --ignore-signature $2").status_is(&[4]);
    script("$1 -y --ignore-signature --undo $3 $2").status_is(&[1]);
    assert_eq!(kind(), "gfs2\n");
    script("$1 --restore $3 $2").ok();
    assert_eq!(kind(), "swap\n");

    script("$1 -y --ignore-signature $2").status_is(&[1]);
    site.volume.assert_consistent();
    let mount = Mount::foreground(&site.volume, &site.scratch.path("after"), "rw");
    assert_eq!(fs::read_to_string(mount.path("docs/a")).unwrap(), "docs/a".repeat(3000));
    mount.umount();
}
