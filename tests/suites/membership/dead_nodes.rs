//! Tests the failure of a node on another machine that cannot be fenced. Processes that wait for its locks can be
//! killed, status names the remedy, and recovery starts once an operator confirms that the node is dead.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunfs_tests::command::{Outcome, bash, run, until};
use lunfs_tests::mount::{Mount, detach, mount_lunfs};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, Volume, kind};
use lunfs_tests::watchdog::Watchdog;

/// Mounts one or two nodes under another machine ID, writes a file, and kills their daemons. The other nodes treat them
/// as remote, and so cannot observe their exit.
const FAR: &str = include_str!("dead_nodes/far.sh");

fn fail_remote_nodes(scratch: &Scratch, volume: &Volume, text: &str, nodes: &str) {
    let (id, dir) = (scratch.path("machine-id"), scratch.path("far"));
    std::fs::write(&id, "0123456789abcdef0123456789abcdef\n").unwrap();
    std::fs::create_dir_all(&dir).unwrap();
    let args = [
        need::lunfs().as_os_str(),
        volume.image().as_os_str(),
        id.as_os_str(),
        dir.as_os_str(),
        text.as_ref(),
        nodes.as_ref(),
    ];
    let script = ["-m".as_ref(), "bash".as_ref(), "-c".as_ref(), FAR.as_ref(), "far".as_ref()];
    run("unshare", script.into_iter().chain(args)).ok();
}

fn lunfs(args: &[&dyn AsRef<OsStr>]) -> Outcome {
    run(need::lunfs(), args.iter().map(AsRef::as_ref))
}

fn status(dir: &Path) -> String {
    lunfs(&[&"status", &dir]).ok().text()
}

#[test]
fn an_unfenced_node_is_recovered_after_operator_confirmation() {
    let _watchdog = Watchdog::minutes("a dead node in doubt", need::amount(5, 15));
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("dead-nodes");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "3", "-J", "8"]);
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    fail_remote_nodes(&scratch, &volume, "first", "1");
    until("it is unfenced", Duration::from_secs(60), || status(near.dir()).contains("unfenced"));

    for signal in [2, 15, 9] {
        // Restore the default action of any signal that the test's caller ignores.
        let mut waiting = Command::new("env").args(["--default-signal", "cat"]).arg(near.path("far")).spawn().unwrap();
        let pid = waiting.id().to_string();
        let names_pid = |line: &str| line.split_whitespace().any(|word| word == pid);
        until("it is listed as waiting", Duration::from_secs(60), || {
            lunfs(&[&"locks", &near.dir()]).ok().stdout.lines().any(names_pid)
        });
        bash("kill -$1 $2", [signal.to_string(), pid]).ok();
        assert_eq!(waiting.wait().unwrap().signal(), Some(signal));
    }

    let report = status(near.dir());
    assert!(report.contains("unfenced") && report.contains("lunfs evict"), "{report}");
    assert!(report.lines().next().unwrap().ends_with(": BLOCKED, node far failed and cannot be fenced"), "{report}");
    assert!(lunfs(&[&"evict", &near.dir(), &"near", &"--confirm-dead"]).status_is(&[1]).text().contains("is alive"));
    assert!(
        lunfs(&[&"evict", &near.dir(), &"nobody", &"--confirm-dead"]).status_is(&[1]).text().contains("no such node")
    );
    lunfs(&[&"evict", &near.dir(), &"far", &"--confirm-dead"]).ok();
    assert_eq!(std::fs::read_to_string(near.path("far")).unwrap(), "first\n");
    until("the recovery is logged", Duration::from_secs(60), || {
        lunfs(&[&"events", &near.dir()]).ok().text().contains("journal 1 of node far recovered by near")
    });
    near.umount();

    // The same without a survivor.
    fail_remote_nodes(&scratch, &volume, "second", "2");
    let refused = mount_lunfs(volume.image(), &scratch.path("near"), "node=near").status_is(&[32]).text();
    assert!(refused.contains("far (") && refused.contains("further (") && refused.contains("lunfs evict"), "{refused}");
    let one_of_two = lunfs(&[&"evict", &volume.image(), &"far", &"--confirm-dead"]).status_is(&[1]).text();
    assert!(one_of_two.contains("further (") && !one_of_two.contains("far ("), "{one_of_two}");
    lunfs(&[&"evict", &volume.image(), &"far", &"further", &"--confirm-dead"]).ok();
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    assert_eq!(std::fs::read_to_string(near.path("far")).unwrap(), "second\n");
    let events = lunfs(&[&"events", &near.dir()]).ok().text();
    for event in ["node far joined", "node far was evicted", "node far is fenced: an operator confirmed"] {
        assert!(events.contains(event), "{event}: {events}");
    }
    near.umount();
    volume.assert_clean();
}

/// systemd sends this signal at shutdown, or when a mount takes too long. The peers of a node that exits without
/// leaving cleanly must assume that it may still be alive.
#[test]
fn a_node_terminated_while_mounting_leaves_cleanly() {
    let _watchdog = Watchdog::minutes("an end while mounting", need::amount(5, 15));
    let Some(nodes) = Mounts::new("ended-early", 1) else { return };
    // A node that mounts a frozen volume joins the cluster, and then waits for a while.
    lunfs(&[&"freeze", &nodes.dir(0)]).ok();
    let late = nodes.dir(0).with_file_name("late");
    std::fs::create_dir(&late).unwrap();
    let mount = ["mount".as_ref(), "-o".as_ref(), "node=late,foreground".as_ref(), nodes.volume().image(), &late];
    let mut mounting = Command::new(need::lunfs()).args(mount).spawn().unwrap();
    until("it is one of the nodes", Duration::from_secs(60), || status(&nodes.dir(0)).contains("late"));
    bash("kill $1", [mounting.id().to_string()]).ok();
    assert_eq!(mounting.wait().unwrap().code(), Some(8), "it has ended by itself, after it has left");
    lunfs(&[&"thaw", &nodes.dir(0)]).ok();
    nodes.end();
}

/// Mounts the volume under another machine ID, and stops daemon and guardian until the file `$6` exists. It then reads
/// until it sees the new content, and fails if it sees the old one.
const FAR_RETURNS: &str = include_str!("dead_nodes/far_returns.sh");

/// An evicted node that is still running serves nothing from its earlier incarnation, and mounts the volume again
/// automatically.
#[test]
fn an_evicted_live_node_mounts_again_automatically() {
    let _watchdog = Watchdog::minutes("a node that returns", need::amount(5, 15));
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    need::tools(&["pgrep", "unshare"]);
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("returning-node");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "3", "-J", "8"]);
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    let (id, dir) = (scratch.path("machine-id"), scratch.path("far"));
    let (stopped, resume) = (scratch.path("stopped"), scratch.path("goes-on"));
    std::fs::write(&id, "0123456789abcdef0123456789abcdef\n").unwrap();
    std::fs::create_dir_all(&dir).unwrap();
    let paths = [need::lunfs(), volume.image(), &id, &dir, &stopped, &resume];
    std::thread::scope(|scope| {
        let far = scope.spawn(|| {
            let script = ["-m".as_ref(), "bash".as_ref(), "-c".as_ref(), FAR_RETURNS.as_ref(), "far".as_ref()];
            run("unshare", script.into_iter().chain(paths.map(Path::as_os_str)))
        });
        until("it has stopped", Duration::from_secs(60), || stopped.exists() || far.is_finished());
        until("it is unfenced", Duration::from_secs(60), || {
            status(near.dir()).contains("unfenced") || far.is_finished()
        });
        lunfs(&[&"evict", &near.dir(), &"far", &"--confirm-dead"]).ok();
        std::fs::write(near.path("far"), "after").unwrap();
        std::fs::write(&resume, "").unwrap();
        far.join().unwrap().ok();
    });
    assert_eq!(std::fs::read_to_string(near.path("again")).unwrap(), "again\n");
    near.umount();
    volume.assert_clean();
}

#[test]
fn a_copy_of_a_mounted_volume_does_no_harm_to_the_original() {
    let _watchdog = Watchdog::minutes("a copy of a mounted volume", need::amount(5, 15));
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("copied-nodes");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "2", "-J", "8"]);
    let original = Mount::foreground(&volume, &scratch.path("original"), "node=near");
    std::fs::write(original.path("file"), "text").unwrap();
    lunfs(&[&"freeze", &original.dir()]).ok();
    let copy = Volume::existing(scratch.path("copy.img"));
    std::fs::copy(volume.image(), copy.image()).unwrap();
    lunfs(&[&"thaw", &original.dir()]).ok();

    let dir = scratch.path("copied");
    std::fs::create_dir(&dir).unwrap();
    // On this network the original does not reply, which would reveal the copy at once.
    let apart = lunfs_tests::nodes::Nodes::new(1, copy.image());
    for options in ["node=copied", "single"] {
        let refused = apart[0].inside(|| mount_lunfs(copy.image(), &dir, options)).status_is(&[32]).text();
        assert!(refused.contains("near") && refused.contains("lunfs evict"), "{refused}");
    }
    lunfs(&[&"evict", &copy.image(), &"near", &"--confirm-dead"]).ok();
    let copied = apart[0].inside(|| Mount::foreground(&copy, &dir, "node=copied"));
    assert_eq!(std::fs::read_to_string(copied.path("file")).unwrap(), "text");
    std::fs::write(original.path("file"), "other").unwrap();
    assert_eq!(std::fs::read_to_string(copied.path("file")).unwrap(), "text");
    copied.umount();
    original.umount();
    copy.assert_clean();
    volume.assert_clean();
}

/// A node's statfs changes reach its peers with a delay. If it dies first, a survivor adds them.
#[test]
fn statfs_changes_of_dead_nodes_are_added() {
    let _watchdog = Watchdog::minutes("counters of dead nodes", need::amount(5, 15));
    // The first node creates the journals of its peers.
    let Some(mut nodes) = Mounts::new("nodes-counted", 1) else { return };
    nodes.mounts.extend([1, 2].map(|node| nodes.mount(node)));
    for dead in [2, 1, 3] {
        nodes.all(|node, dir| {
            for number in 0..=node {
                std::fs::write(dir.join(format!("{dead}.{node}.{number}")), [7; 10_000]).unwrap();
            }
            std::fs::File::open(dir).unwrap().sync_all().unwrap();
        });
        nodes.mounts.drain(3 - dead..).for_each(Mount::kill);
        if dead == 3 {
            nodes.mounts.push(nodes.mount(0));
        }
        until("the dead are recovered", Duration::from_secs(60), || {
            status(&nodes.dir(0)).matches("failed and has not returned").count() == 3 - nodes.mounts.len()
        });
        std::mem::take(&mut nodes.mounts).into_iter().for_each(Mount::umount);
        nodes.volume().assert_clean();
        nodes.mounts = (0..3).map(|node| nodes.mount(node)).collect();
    }
    nodes.end();
}

/// The image is sparse, and its backing filesystem is full when a node dies. The replay cannot write the node's blocks
/// in place until space is freed.
#[test]
fn a_dead_node_is_recovered_when_the_disk_works_again() {
    let _watchdog = Watchdog::minutes("recovery on a disk that fails", 5);
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("dead-thin");
    let below = scratch.path("below");
    std::fs::create_dir(&below).unwrap();
    run("mount", ["-t", "tmpfs", "-o", "size=200M", "none", below.to_str().unwrap()]).ok();
    let volume = Volume::make(below.join("volume.img"), "1G", &["-j", "2", "-J", "8"]);
    // Preallocate the cluster area and the journals. New directories are allocated beyond them.
    bash("fallocate -l 64M \"$1\"", [volume.image()]).ok();
    let near = Mount::foreground(&volume, &scratch.path("near"), "node=near");
    let far = Mount::foreground(&volume, &scratch.path("far"), "node=far");
    for number in 0..8 {
        let dir = far.path(&format!("dir{number}"));
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("file"), "synced").unwrap();
    }
    run("sync", far.path("dir0").read_dir().unwrap().map(|entry| entry.unwrap().path())).ok();
    let filler = below.join("filler");
    bash("head -c 1G /dev/zero >\"$1\" || true", [&filler]).ok();
    far.kill();
    until("recovery fails", Duration::from_secs(60), || near.log().contains("as long as the disk fails"));
    std::fs::remove_file(&filler).unwrap();
    for number in 0..8 {
        assert_eq!(std::fs::read(near.path(&format!("dir{number}/file"))).unwrap(), b"synced");
    }
    near.umount();
    volume.assert_clean();
    detach(&below);
}

/// Mounts as a node that appears to be a separate machine. The files `$1`, `$2` and `$3` hold its machine ID, boot ID
/// and uptime.
const MACHINE: &str = r#"
set -e
[ ! -e /etc/machine-id ] || mount --bind "$1" /etc/machine-id
mount --bind "$2" /proc/sys/kernel/random/boot_id
mount --bind "$3" /proc/uptime
exec "$4" mount -o "node=$5,foreground" "$6" "$7" 2>"$8"
"#;

/// All machines lose power and boot again one after the other. Each mounts once, and needs no operator.
#[test]
fn after_a_power_cut_nodes_that_boot_one_by_one_all_mount() {
    let _watchdog = Watchdog::minutes("a power cut", 10);
    need::root_and_fuse();
    lunfs_tests::mount::expect_evictions();
    if kind() != Kind::Lunfs || !Path::new("/etc/machine-id").exists() {
        println!("only lunfs has several nodes, and machines need their identities");
        return;
    }
    let scratch = Scratch::new("power-cut");
    let volume = Volume::make(scratch.path("volume.img"), "512M", &["-j", "3", "-J", "8"]);
    let uptime = scratch.path("uptime");
    std::fs::write(&uptime, "20.00 10.00\n").unwrap();
    let log = |name: &str, boot: u8| scratch.path(&format!("{name}.{boot}"));
    let start = |name: &str, boot: u8| {
        let [machine_id, boot_id] = ["machine", "boot"].map(|which| scratch.path(&format!("{name}-{which}-{boot}")));
        std::fs::write(&machine_id, format!("{}\n", name.repeat(32))).unwrap();
        std::fs::write(&boot_id, format!("{name}000000{boot}-0000-4000-8000-000000000000\n")).unwrap();
        std::fs::create_dir_all(scratch.path(name)).unwrap();
        let mut machine = Command::new("unshare");
        machine.args(["-m", "bash", "-c", MACHINE, "machine"]).args([&machine_id, &boot_id, &uptime]);
        machine.arg(need::lunfs()).arg(name).arg(volume.image()).arg(scratch.path(name)).arg(log(name, boot));
        machine.spawn().unwrap()
    };
    let has_logged = |name: &str, boot, text: &str| {
        std::fs::read_to_string(log(name, boot)).is_ok_and(|contents| contents.contains(text))
    };
    let mounted =
        |name, boot| until("it is mounted", Duration::from_secs(60), || has_logged(name, boot, "INFO mounted"));
    let mut machines = ["a", "b"].map(|name| {
        let machine = start(name, 1);
        mounted(name, 1);
        machine
    });
    machines.iter_mut().for_each(|machine| machine.kill().unwrap());
    machines.iter_mut().for_each(|machine| _ = machine.wait().unwrap());
    let mut first = start("a", 2);
    until("it waits for the other one", Duration::from_secs(60), || has_logged("a", 2, "waiting for it"));
    let (dir, waits) = (scratch.path("a"), "BLOCKED, the volume is not mounted yet");
    until("status says why", Duration::from_secs(60), || lunfs(&[&"status"]).stdout.contains("waiting for b"));
    assert!(lunfs(&[&"status", &dir]).status_is(&[1]).stdout.contains(waits));
    let mut second = start("b", 2);
    for (name, machine) in [("a", &mut first), ("b", &mut second)] {
        mounted(name, 2);
        until("status lists no wait", Duration::from_secs(60), || {
            !lunfs(&[&"status", &scratch.path(name)]).stdout.contains(waits)
        });
        bash("kill \"$1\"", [machine.id().to_string()]).ok();
        let ended = machine.wait().unwrap();
        assert!(ended.success(), "{name}: {ended}\n{}", std::fs::read_to_string(log(name, 2)).unwrap());
    }
    volume.assert_clean();
}
