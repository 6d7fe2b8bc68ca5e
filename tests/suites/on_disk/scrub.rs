//! `lunfs scrub` on real mounts: no false alarms, findings by path, and no obstruction of other work.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fs_core::format::meta;
use fs_core::types::addr::BlockAddr;
use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::detached::Detached;
use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::nodes::Nodes;
use lunfs_tests::rng::{self, Rng};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{XattrFlags, setxattr};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const WAIT_MAX: Duration = Duration::from_secs(120);

fn setup(name: &'static str) -> (Watchdog, Scratch, Volume) {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2", "setpriv"]);
    let (watchdog, scratch) = (Watchdog::minutes(name, need::amount(10, 60)), Scratch::new(name));
    let volume = Volume::make(scratch.path("volume.img"), "256M", &["-j", "2", "-J", "8", "-r", "32"]);
    (watchdog, scratch, volume)
}

fn seed() -> u64 {
    let seed = rng::seed();
    println!("LUNFS_SEED={seed}");
    seed
}

fn mount(volume: &Volume, scratch: &Scratch, node: &str) -> Mount {
    Mount::foreground(volume, &scratch.path(node), &format!("node={node}"))
}

fn lunfs(words: &str, spec: &Path) -> Outcome {
    run(need::lunfs(), words.split_whitespace().map(OsStr::new).chain([spec.as_os_str()]))
}

#[track_caller]
fn scrub(options: &str, spec: &Path, status: i32) -> Value {
    serde_json::from_str(&lunfs(&format!("scrub --json {options}"), spec).status_is(&[status]).stdout).unwrap()
}

fn blocks_and_paths(findings: &Value) -> BTreeSet<(u64, String)> {
    let pair = |it: &Value| (it["block"].as_u64().unwrap(), it["path"].as_str().unwrap_or_default().to_owned());
    findings.as_array().unwrap().iter().map(pair).collect()
}

#[track_caller]
fn faults(spec: &Path) -> Value {
    let status: Value = serde_json::from_str(&lunfs("status --check --json", spec).status_is(&[1]).stdout).unwrap();
    status["volumes"][spec.to_str().unwrap()]["faults"].clone()
}

/// One random change. Names are few and long, so that blocks are soon reused and leaves split.
fn change(root: &Path, rng: &mut Rng) -> io::Result<()> {
    let [dir, other_dir] = [(); 2].map(|()| root.join(format!("d{}", rng.below(4))));
    let [file, other] = [&dir, &other_dir].map(|dir| dir.join(format!("{:0>250}", rng.below(40))));
    let open = || File::options().create(true).truncate(false).write(true).open(&file);
    match rng.below(16) {
        0 | 1 => fs::create_dir(&dir),
        2 if rng.one_in(8) => fs::remove_dir_all(&dir),
        2 => fs::rename(&dir, &other_dir),
        3 | 4 => fs::remove_file(&file),
        5 => fs::rename(&file, &other),
        6 => fs::hard_link(&file, &other),
        7 => open()?.set_len(rng.below(1 << 20)),
        8 => open()?.sync_all(),
        9 => Ok(setxattr(&file, format!("user.{}", rng.below(4)), &vec![1; rng.index(9000)], XattrFlags::empty())?),
        // More pointer arrays than one step checks.
        10 => open().and_then(|file| (0..20).try_for_each(|_| file.write_all_at(b"x", rng.below(40) << 21))),
        _ => fs::write(&file, vec![7; rng.index(40_000)]),
    }
}

/// Scrubs each of `roots` in turn, while two threads write to each.
fn scrub_beside_writers(roots: &[&Path], runs: usize) {
    let (seed, is_done) = (seed(), &AtomicBool::new(false));
    let counts = Vec::from_iter(roots.iter().chain(roots).map(|root| (*root, AtomicU64::new(0))));
    std::thread::scope(|scope| {
        for (number, (root, count)) in (0..).zip(&counts) {
            scope.spawn(move || {
                let mut rng = Rng::new(seed ^ number);
                while !is_done.load(Ordering::Relaxed) {
                    match change(root, &mut rng) {
                        Ok(()) => drop(count.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => assert_ne!(error.raw_os_error(), Some(libc::EIO)),
                    }
                }
            });
        }
        let scrubs = scope.spawn(|| {
            // The limit gives the writers time to free inodes that the scrub has seen in a bitmap.
            let options = ["--rate 2M", "--rate 4M", "--rate 0 --data"].into_iter().cycle();
            for (root, options) in roots.iter().cycle().zip(options).take(runs) {
                for (count, before) in Vec::from_iter(counts.iter().map(|(_, it)| (it, it.load(Ordering::Relaxed)))) {
                    until("each writer has made changes", WAIT_MAX, || count.load(Ordering::Relaxed) >= before + 5);
                }
                let report = scrub(options, root, 0);
                assert!(report["state"] == "finished" && report["inodes"].as_u64() > Some(10), "{report}");
            }
        });
        let result = scrubs.join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

#[test]
fn scrubs_beside_writers_on_two_nodes_report_nothing() {
    let (_watchdog, scratch, volume) = setup("scrub-writers");
    let [a, b] =
        ["a", "b"].map(|node| Mount::foreground(&volume, &scratch.path(node), &format!("node={node},quota=on")));
    scrub_beside_writers(&[a.dir(), b.dir()], need::amounts(4, 10, 100));
    [a, b].into_iter().for_each(Mount::umount);
    volume.assert_clean();
}

#[test]
fn scrubs_beside_writers_in_single_node_mode_report_nothing() {
    let (_watchdog, scratch, volume) = setup("scrub-single");
    let a = Mount::foreground(&volume, &scratch.path("a"), "single");
    scrub_beside_writers(&[a.dir()], need::amount(3, 30));
    a.umount();
    volume.assert_clean();
}

/// Offsets of pointers: the first of a dinode, the first of an indirect block, a dinode's to its attributes, and the
/// first of an attribute with a short name.
const CONTENT: usize = 232;
const INDIRECT: usize = 24;
const XATTR: usize = 168;
const VALUE: usize = 48;

#[derive(Clone, Copy)]
enum Corruption {
    RandomBit,
    Zeroes,
    /// Flips a bit of the byte at this offset, and keeps the checksum valid.
    Field(usize),
}

/// Whether the victim is a directory, the pointers from its dinode to the block, and the corruption.
const CORRUPTIONS: [(bool, &[usize], Corruption); 22] = {
    use Corruption::{Field, RandomBit, Zeroes};
    [
        (false, &[], RandomBit),
        (false, &[], Zeroes),
        (false, &[], Field(24)),  // formal number
        (false, &[], Field(39)),  // address
        (false, &[], Field(71)),  // block count
        (false, &[], Field(138)), // height
        (false, &[], Field(CONTENT)),
        (false, &[CONTENT], RandomBit),
        (false, &[CONTENT, INDIRECT], Zeroes),
        (false, &[CONTENT, INDIRECT], Field(INDIRECT)),
        (false, &[XATTR], RandomBit),
        (false, &[XATTR], Field(24)), // record length
        (false, &[XATTR, VALUE], RandomBit),
        (true, &[], RandomBit),
        (true, &[], Field(55)),          // link count
        (true, &[], Field(146)),         // depth
        (true, &[], Field(151)),         // entry count
        (true, &[], Field(CONTENT + 8)), // second slot
        (true, &[CONTENT], RandomBit),
        (true, &[CONTENT], Zeroes),
        (true, &[CONTENT], Field(27)),  // entry count
        (true, &[CONTENT], Field(120)), // hash of the first entry
    ]
};

/// Creates a file or directory with the blocks that [`CORRUPTIONS`] names, and returns its inode number.
fn create_victim(path: &Path, is_directory: bool) -> u64 {
    if is_directory {
        fs::create_dir(path).unwrap();
        (0..13).for_each(|number| fs::write(path.join(format!("{number:0>250}")), "").unwrap());
    } else {
        let file = File::create(path).unwrap();
        [0, 4 << 30].into_iter().for_each(|offset| file.write_all_at(b"data", offset).unwrap());
        setxattr(path, "user.a", &[1; 6000], XattrFlags::empty()).unwrap();
    }
    fs::metadata(path).unwrap().ino()
}

/// Follows `pointers` from the block `addr`, corrupts the block that they lead to, and returns its address.
fn corrupt(image: &Path, mut addr: u64, pointers: &[usize], corruption: Corruption, rng: &mut Rng) -> u64 {
    let (image, mut block) = (File::options().read(true).write(true).open(image).unwrap(), [0; 4096]);
    image.read_exact_at(&mut block, addr * 4096).unwrap();
    for offset in pointers {
        addr = u64::from_be_bytes(*block[*offset..].first_chunk().unwrap());
        image.read_exact_at(&mut block, addr * 4096).unwrap();
    }
    match corruption {
        // After the version, in which zero means that the block has no checksum.
        Corruption::RandomBit => block[12 + rng.index(4084)] ^= 1 << rng.below(8),
        Corruption::Zeroes => block.fill(0),
        Corruption::Field(offset) => {
            block[offset] ^= 1 << rng.below(8);
            meta::seal(BlockAddr(addr), &mut block, 0, 1);
        }
    }
    image.write_all_at(&block, addr * 4096).and_then(|()| image.sync_data()).unwrap();
    addr
}

#[test]
fn each_seeded_corruption_is_reported_by_path_and_no_node_withdraws() {
    let (_watchdog, scratch, volume) = setup("scrub-corrupt");
    let (a, mut rng) = (mount(&volume, &scratch, "a"), Rng::new(seed()));
    fs::create_dir_all(a.path("top/sub")).unwrap();
    let victims = Vec::from_iter(CORRUPTIONS.iter().enumerate().map(|(number, (is_directory, ..))| {
        let path = format!("/top/sub/{number}");
        (create_victim(&a.path(&path[1..]), *is_directory), path)
    }));
    a.umount();

    let [a, b] = ["a", "b"].map(|node| mount(&volume, &scratch, node));
    let seeded =
        BTreeSet::from_iter(victims.into_iter().zip(CORRUPTIONS).map(|((inode, path), (_, pointers, how))| {
            (corrupt(volume.image(), inode, pointers, how, &mut rng), path)
        }));
    assert_eq!(blocks_and_paths(&scrub("", a.dir(), 3)["findings"]), seeded);
    until("the peer's status has them", WAIT_MAX, || blocks_and_paths(&faults(b.dir())["corruption"]) == seeded);
    until("the event is logged", WAIT_MAX, || lunfs("events", b.dir()).stdout.contains("22 corrupt and 0 unreadable"));
    let text = lunfs("scrub --status", a.dir()).status_is(&[3]).stdout;
    assert!(text.contains("/top/sub/21") && text.contains("lunfs fsck"), "{text}");

    let as_unprivileged = |option: &str| {
        let script = r#"cp "$1" "$2/lunfs"; chmod a+rx "$2"; setpriv --reuid 65534 "$2/lunfs" scrub "$4" "$3""#;
        bash(script, [need::lunfs(), scratch.dir(), a.dir(), Path::new(option)])
    };
    assert!(!as_unprivileged("--status").status_is(&[3]).stdout.contains("/top"));
    assert!(as_unprivileged("--background").status_is(&[1]).stderr.contains("only root"));

    fs::write(a.path("new"), "written").unwrap();
    assert_eq!(fs::read(b.path("new")).unwrap(), b"written");
    [a, b].into_iter().for_each(Mount::umount);
    lunfs("fsck -y", volume.image()).status_is(&[1]);
    let a = mount(&volume, &scratch, "a");
    scrub("--data", a.dir(), 0);
    a.umount();
    lunfs("status --check", volume.image()).ok();
}

#[test]
fn unreadable_file_data_is_found_only_with_the_data_option() {
    let (_watchdog, scratch, volume) = setup("scrub-unreadable");
    let (a, content) = (mount(&volume, &scratch, "a"), [b'x'; 4096]);
    fs::write(a.path("data"), [content; 8].concat()).unwrap();
    let inode = create_victim(&a.path("dinode"), false);
    a.umount();
    let image = fs::read(volume.image()).unwrap();
    let data = Vec::from_iter((0..).zip(image.chunks(4096)).filter(|(_, block)| *block == content).map(|(at, _)| at));
    let bad = [(inode, "/dinode"), (data[2], "/data"), (data[3], "/data"), (data[7], "/data")];
    let hosts = Nodes::new(1, volume.image());
    let a = mount(&Volume::existing(hosts[0].disk().path().to_owned()), &scratch, "a");
    hosts[0].disk().set_bad_sectors(&bad.map(|(block, _)| block * 4096));

    let bad = bad.map(|(block, path)| (block, path.to_owned()));
    assert_eq!(blocks_and_paths(&scrub("", a.dir(), 3)["findings"]), [bad[0].clone()].into());
    assert_eq!(blocks_and_paths(&scrub("--data", a.dir(), 3)["findings"]), bad.clone().into());
    let faults = faults(a.dir());
    assert_eq!(blocks_and_paths(&faults["reports"][0]["unreadable"]["blocks"]), bad.into());
    assert_eq!(faults["is_corrupt"], false);
    a.umount();
}

/// Starts a scrub in the foreground that would outlast the watchdog, and waits until it reads file data.
fn start_slow_scrub(dir: &Path) -> Child {
    let mut command = Command::new(need::lunfs());
    command.args(["scrub", "--data", "--rate", "32K"]).arg(dir).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    until("the scrub reads file data", WAIT_MAX, || {
        let report: Value = serde_json::from_str(&lunfs("scrub --status --json", dir).stdout).unwrap_or_default();
        report["state"] == "running" && report["read_bytes"].as_u64() > Some(1 << 20)
    });
    child
}

#[track_caller]
fn assert_fails_with(child: Child, texts: &[&str]) {
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(1) && texts.iter().any(|wanted| text.contains(wanted)), "{text}");
}

#[test]
fn a_scrub_does_not_hold_up_a_peer_a_freeze_a_restart_or_an_unmount() {
    let (_watchdog, scratch, volume) = setup("scrub-yields");
    let (a, b) = (Detached::mount(volume.image(), scratch.path("a"), "node=a"), mount(&volume, &scratch, "b"));
    fs::write(b.path("file"), vec![1; 4 << 20]).unwrap();
    let child = start_slow_scrub(a.dir());
    fs::write(b.path("file"), vec![2; 4 << 20]).unwrap();
    for dir in [a.dir(), b.dir()] {
        lunfs("freeze", dir).ok();
        scrub("", b.dir(), 0);
        lunfs("thaw", dir).ok();
    }
    assert_eq!(scrub("--status", a.dir(), 0)["state"], "running");
    a.restart().ok();
    assert_fails_with(child, &["did not finish", "by an unmount or a restart"]);
    let child = start_slow_scrub(a.dir());
    a.umount();
    assert_fails_with(child, &["did not finish", "by an unmount or a restart"]);
    b.umount();
    volume.assert_clean();
}

#[test]
fn a_scrub_keeps_its_rate_and_can_be_watched_and_cancelled() {
    let (_watchdog, scratch, volume) = setup("scrub-control");
    let refused = |options, spec, text| assert!(scrub(options, spec, 1)["error"].as_str().unwrap().contains(text));
    refused("", volume.image(), "no lunfs volume is mounted");
    let (a, dir) = (mount(&volume, &scratch, "a"), &scratch.path("a"));
    for wrong in ["--rate 100", "--rate fast", "--status --cancel", "--wait --data"] {
        lunfs(&format!("scrub {wrong}"), dir).status_is(&[2]);
    }
    assert_eq!(scrub("--status", dir, 0)["state"], "none");
    refused("--cancel", dir, "no scrub");
    refused("--wait", dir, "no scrub");

    scrub("--background --data --rate 4K", dir, 0);
    refused("", dir, "already running");
    let cancelled = lunfs("scrub --cancel", dir);
    assert!(cancelled.status == 0 || cancelled.stderr.contains("ends after that"), "{}", cancelled.text());
    assert_eq!(scrub("--wait", dir, 1)["state"], "cancelled");
    let child = start_slow_scrub(dir);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_fails_with(child, &["cancelled"]);

    scrub("--background --data --rate 16M/s", dir, 0);
    let report = scrub("--wait", dir, 0);
    let [bytes, elapsed_ms] = ["read_bytes", "elapsed_ms"].map(|key| report[key].as_u64().unwrap());
    assert!(report["percent"] == 100 && bytes > 16 << 20 && elapsed_ms + 20 >= bytes * 1000 / (16 << 20), "{report}");
    a.umount();

    let a = Mount::foreground(&volume, dir, "single,norecovery");
    refused("--background", dir, "journal replay");
    a.umount();
}
