//! Tests nodes that lose their disk or their network for a while. The peers continue, no node serves stale data, and
//! the affected node rejoins automatically.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::nodes::{Cut, Io, Nodes};
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::{Kind, LoopDevice, Volume, kind};
use lunfs_tests::watchdog::Watchdog;

const WAIT_MAX: Duration = Duration::from_secs(120);

#[test]
fn a_node_rejoins_after_a_disk_failure_beyond_the_stall_limit() {
    let _watchdog = Watchdog::minutes("a disk that fails for a while", 5);
    let Some(nodes) = Mounts::apart("apart-disk", 3) else { return };
    let [lost, other] = [0, 1].map(|node| nodes.mounts[node].dir());
    std::fs::write(lost.join("file"), "synced").unwrap();
    let file = File::options().append(true).open(lost.join("file")).unwrap();
    file.sync_all().unwrap();
    nodes.hosts()[0].disk().set(Io::Fails);
    let status = || run(need::lunfs(), ["status".as_ref(), lost.as_os_str()]).stdout;
    std::thread::scope(|scope| {
        let synced = scope.spawn(|| (&file).write_all(b"lost").and_then(|()| file.sync_all()));
        until("the daemon has exited", WAIT_MAX, || status().contains("waits for a new daemon"));
        let writer = scope.spawn(|| std::fs::write(lost.join("new"), "text"));
        nodes.hosts()[0].disk().set(Io::Works);
        assert!(writer.join().unwrap().is_err(), "this process has lost a write");
        assert!(synced.join().unwrap().is_err());
    });
    run(need::lunfs(), ["clear".as_ref(), lost.as_os_str()]).ok();
    std::fs::write(lost.join("new"), "text").unwrap();
    assert!(file.sync_all().is_err(), "what was open before is not believed");
    drop(file);
    assert_eq!(std::fs::read_to_string(other.join("new")).unwrap(), "text");
    assert!(std::fs::read_to_string(other.join("file")).unwrap().starts_with("synced"));
    nodes.end();
}

#[test]
fn a_node_that_is_cut_off_serves_nothing_stale_and_rejoins() {
    let _watchdog = Watchdog::minutes("a network that is cut for a while", 5);
    let Some(nodes) = Mounts::apart("apart-network", 3) else { return };
    let [lost, other] = [0, 1].map(|node| nodes.mounts[node].dir());
    std::fs::write(other.join("file"), "before").unwrap();
    assert_eq!(std::fs::read(lost.join("file")).unwrap(), b"before");
    let open = File::open(lost.join("file")).unwrap();
    nodes.hosts().cut(Cut::Node(0));
    // The glock that the partitioned node holds on the file is granted once the peers have evicted that node.
    std::fs::write(other.join("file"), "AFTERWARDS").unwrap();
    let mut reader = Command::new("cat").stdin(open.try_clone().unwrap()).stdout(Stdio::piped()).spawn().unwrap();
    let waits_at = format!("/proc/{}/wchan", reader.id());
    until("it waits, or has read something", WAIT_MAX, || {
        std::fs::read(&waits_at).unwrap() == b"request_wait_answer" || reader.try_wait().unwrap().is_some()
    });
    nodes.hosts().heal(Cut::Node(0));
    assert_eq!(reader.wait_with_output().unwrap().stdout, b"AFTERWARDS");
    assert_eq!(std::fs::read(lost.join("file")).unwrap(), b"AFTERWARDS");
    drop(open);
    nodes.end();
}

/// Without a lease the node grants no file lock, because a peer may hold it by now. The requesting process waits, but
/// can be killed.
#[test]
fn a_lock_requester_on_a_node_without_a_lease_can_be_killed() {
    let _watchdog = Watchdog::minutes("a lock without a lease", 5);
    let Some(nodes) = Mounts::apart("apart-lock", 1) else { return };
    need::tools(&["bash", "flock"]);
    let mount = &nodes.mounts[0];
    let path = mount.path("file");
    std::fs::write(&path, "").unwrap();
    let mut caller = Command::new("bash")
        .args(["-c", "exec 9<\"$0\"; echo open; read; exec flock --nonblock 9"])
        .arg(&path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    BufReader::new(caller.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    nodes.hosts()[0].disk().set(Io::Held);
    // No peer exists that could evict the node, so it stays suspended.
    let status = || run(need::lunfs(), ["status".as_ref(), "--json".as_ref(), mount.dir().as_os_str()]).stdout;
    until("its lease is over", WAIT_MAX, || status().contains("\"state\":\"frozen\""));
    caller.stdin.take().unwrap().write_all(b"\n").unwrap();
    let waits = || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", caller.id())).unwrap();
        stat.contains("(flock) S") || stat.contains("(flock) D")
    };
    until("it asks", WAIT_MAX, waits);
    caller.kill().unwrap();
    caller.wait().unwrap();
    nodes.hosts()[0].disk().set(Io::Works);
    std::fs::write(&path, "text").unwrap();
    nodes.end();
}

/// Access to the disk is not enough to join. A closed firewall has the same effect as this empty network namespace.
#[test]
fn a_mount_that_cannot_reach_its_peers_names_the_network() {
    let _watchdog = Watchdog::minutes("a mount without a network", 5);
    let Some(nodes) = Mounts::new("no-network", 1) else { return };
    need::tools(&["unshare"]);
    let dir = nodes.path("alone");
    std::fs::create_dir(&dir).unwrap();
    let mount = ["--net", "--"].map(OsStr::new).into_iter().chain([need::lunfs().as_os_str()]);
    let mount = mount.chain(["mount", "-o", "node=alone"].map(OsStr::new));
    let refused =
        run("unshare", mount.chain([nodes.volume().image().as_os_str(), dir.as_os_str()])).status_is(&[32]).text();
    assert!(refused.contains("node0 (") && refused.contains("network"), "{refused}");
    assert!(refused.contains("firewall-cmd --permanent --add-port=7450-7481/tcp"), "{refused}");
    assert!(refused.contains("ufw allow 7450:7481/udp"), "{refused}");
    nodes.end();
}

/// Peers may mount the volume once the lease has expired, and the node without a disk cannot learn of that.
#[test]
fn a_single_node_mount_without_its_disk_serves_nothing_stale() {
    let _watchdog = Watchdog::minutes("a lost disk that one node had alone", 5);
    let Some(mut nodes) = Mounts::apart("apart-alone", 2) else { return };
    nodes.mounts.drain(..).for_each(Mount::umount);
    let lost = nodes.mount_with(0, "single");
    let (file, missing) = (lost.path("file"), lost.path("missing"));
    std::fs::write(&file, "before").unwrap();
    let open = File::open(&file).unwrap();
    assert_eq!(std::fs::read(&file).unwrap(), b"before");
    assert!(!missing.exists());
    let disk = nodes.hosts()[0].disk();
    disk.set(Io::Held);
    let device = nodes.hosts()[1].disk().path();
    run(need::lunfs(), ["evict".as_ref(), device.as_os_str(), "node0".as_ref(), "--confirm-dead".as_ref()]).ok();
    let other = nodes.mount(1);
    std::fs::write(other.path("file"), "AFTERWARDS").unwrap();
    std::fs::write(other.path("missing"), "").unwrap();
    std::fs::set_permissions(other.dir(), Permissions::from_mode(0o711)).unwrap();
    let mut caller = Command::new("stat").arg(lost.dir()).stdout(Stdio::null()).spawn().unwrap();
    let waits_at = format!("/proc/{}/wchan", caller.id());
    until("it waits for an answer", WAIT_MAX, || std::fs::read(&waits_at).unwrap() == b"request_wait_answer");
    caller.kill().unwrap();
    caller.wait().unwrap();
    // These calls wait for the disk, unless the kernel still has a cached result.
    let content = std::thread::spawn(move || {
        let mut seen = [0; 6];
        open.read_exact_at(&mut seen, 0).map(|()| seen)
    });
    let size = std::thread::spawn(move || std::fs::metadata(file).map(|file| file.len()));
    let found = std::thread::spawn(move || missing.try_exists());
    let root = lost.dir().to_owned();
    let mode = std::thread::spawn(move || std::fs::metadata(root).map(|root| root.mode() & 0o777));
    disk.set(Io::Works);
    let (content, size, found) = (content.join().unwrap(), size.join().unwrap(), found.join().unwrap());
    assert!(content.as_ref().map_or(true, |seen| seen == b"AFTERW"), "stale: {content:?}");
    assert!(size.as_ref().map_or(true, |size| *size == 10), "stale: {size:?}");
    assert!(found.as_ref().map_or(true, |found| *found), "stale: {found:?}");
    let mode = mode.join().unwrap();
    assert!(mode.as_ref().map_or(true, |mode| *mode == 0o711), "stale: {mode:?}");
    other.umount();
    lost.kill();
    let again = nodes.mount_with(0, "single");
    assert_eq!(std::fs::read(again.path("file")).unwrap(), b"AFTERWARDS");
    again.umount();
    nodes.end();
}

/// A node with a read-only disk is invisible to its peers, so it has to watch for their mounts itself.
#[test]
fn a_mount_of_a_read_only_disk_ends_when_a_writer_mounts() {
    let _watchdog = Watchdog::minutes("a disk that one node can only read", 5);
    need::root_and_fuse();
    if kind() != Kind::Lunfs {
        println!("only lunfs has several nodes");
        return;
    }
    let scratch = Scratch::new("apart-reader");
    let volume = Volume::make(scratch.path("volume.img"), "400M", &["-j", "2", "-J", "8M"]);
    let first = Mount::foreground(&volume, &scratch.path("writer"), "node=first");
    std::fs::write(first.path("file"), "before").unwrap();
    first.umount();
    let hosts = Nodes::new(2, volume.image());
    let device = LoopDevice::attach(hosts[0].disk().path(), &["--read-only"]);
    let reader = Mount::foreground(&Volume::existing(device.path().to_owned()), &scratch.path("reader"), "single,ro");
    assert_eq!(std::fs::read(reader.path("file")).unwrap(), b"before");
    let open = File::open(reader.path("file")).unwrap();
    let pages = Mapping::to_read(&open, 4096);
    assert_eq!(pages.load(0).to_le_bytes(), *b"before\0\0");
    let writer = Volume::existing(hosts[1].disk().path().to_owned());
    let writer = Mount::foreground(&writer, &scratch.path("writer"), "node=writer");
    std::fs::write(writer.path("file"), "after").unwrap();
    let (_, log) = reader.wait_for_end();
    assert!(open.read_at(&mut [0; 6], 0).is_err(), "what was open shows nothing");
    drop((pages, open));
    assert!(log.contains("other nodes mounted the volume"), "{log}");
    writer.umount();
    drop((device, hosts));
    volume.assert_clean();
}

#[test]
fn an_unmount_without_a_network_keeps_unsynced_changes() {
    let _watchdog = Watchdog::minutes("an unmount without a network", 5);
    let Some(mut nodes) = Mounts::apart("apart-unmount", 2) else { return };
    nodes.mounts.remove(1).umount();
    let (leaving, other) = (nodes.mount_with(1, "commit=600"), &nodes.mounts[0]);
    std::fs::create_dir(other.path("tree")).unwrap();
    std::fs::write(leaving.path("tree/file"), "written").unwrap();
    nodes.hosts().cut(Cut::Node(1));
    rustix::mount::unmount(leaving.dir(), rustix::mount::UnmountFlags::empty()).unwrap();
    assert_eq!(std::fs::read_to_string(other.path("tree/file")).unwrap(), "written");
    nodes.hosts().heal_all();
    drop(leaving);
    nodes.end();
}
