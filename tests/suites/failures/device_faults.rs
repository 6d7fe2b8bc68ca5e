//! Device errors by class, on real mounts: bad sectors, path outages, and writeback errors below a loop device.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use block::device::{Durability, IoBuf};
use lunfs_tests::command::{run, until};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::nodes::Io;
use lunfs_tests::scratch::{Guard, Leftover, Scratch};
use lunfs_tests::volume::LoopDevice;
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{data, need};

const BLOCK: usize = 4096;
const WAIT_MAX: Duration = Duration::from_secs(120);

fn is_eio<T>(result: std::io::Result<T>) -> bool {
    result.err().and_then(|error| error.raw_os_error()) == Some(libc::EIO)
}

/// The offset of the block with this content in the volume's image.
fn find(nodes: &Mounts, block: &[u8]) -> u64 {
    let (mut image, mut found) = (std::io::BufReader::new(File::open(nodes.volume().image()).unwrap()), [0; BLOCK]);
    (0..).step_by(BLOCK).find(|_| image.read_exact(&mut found).map(|()| found == block).unwrap()).unwrap()
}

#[test]
fn a_bad_sector_fails_only_the_requests_that_need_it() {
    let _watchdog = Watchdog::minutes("bad sectors", 3);
    let Some(mut nodes) = Mounts::apart("bad-sector", 2) else { return };
    let [ours, theirs] = [0, 1].map(|node| nodes.dir(node));
    let content = data::bytes(1, 0, 64 * BLOCK);
    for name in ["a", "old", "z"] {
        std::fs::write(theirs.join(name), if name == "old" { &content[..] } else { b"fine" }).unwrap();
        File::open(theirs.join(name)).unwrap().sync_all().unwrap();
    }
    // The node that has changed an inode would send it with the glock.
    nodes.mounts.pop().unwrap().umount();
    nodes.mounts.push(nodes.mount(1));
    let disk = nodes.hosts()[0].disk();
    let (bad, bad_offset) = (&content[20 * BLOCK..21 * BLOCK], 20 * BLOCK as u64);
    let dinode = std::fs::metadata(theirs.join("a")).unwrap().ino() * BLOCK as u64;
    disk.set_bad_sectors(&[find(&nodes, bad), dinode]);
    let database = File::create(ours.join("database")).unwrap();
    database.lock().unwrap();
    database.write_all_at(b"unsynced", 0).unwrap();

    for flags in [0, libc::O_DIRECT] {
        assert!(is_eio(std::fs::read(ours.join("old"))));
        let (file, mut block) =
            (File::options().read(true).custom_flags(flags).open(ours.join("old")).unwrap(), [0; BLOCK]);
        for (offset, expected) in (0..).step_by(BLOCK).zip(content.chunks(BLOCK)) {
            let read = file.read_exact_at(&mut block, offset);
            assert!(if offset == bad_offset { is_eio(read) } else { read.is_ok() && block == expected }, "at {offset}");
        }
    }
    assert!(is_eio(std::fs::read(ours.join("a"))));
    assert_eq!(std::fs::read_dir(&ours).unwrap().map(Result::unwrap).count(), 4);
    assert_eq!(std::fs::read(ours.join("z")).unwrap(), b"fine");
    let file = File::options().write(true).open(ours.join("old")).unwrap();
    assert!(is_eio(file.write_all_at(b"needs the rest of the block", bad_offset)));

    disk.set_bad_sectors(&[]);
    assert!(std::fs::read(ours.join("old")).unwrap() == content);
    assert_eq!(std::fs::read(ours.join("a")).unwrap(), b"fine");
    database.sync_all().unwrap();
    assert_eq!(std::fs::read(theirs.join("database")).unwrap(), b"unsynced");
    assert!(File::open(theirs.join("database")).unwrap().try_lock().is_err());
    drop((database, file));
    nodes.end();
}

#[test]
fn a_path_outage_loses_nothing() {
    let _watchdog = Watchdog::minutes("path outages", 5);
    let Some(nodes) = Mounts::apart("outage", 2) else { return };
    let dirs = [0, 1].map(|node| nodes.dir(node));
    let files = [0, 1].map(|node| File::create(dirs[node].join(node.to_string())).unwrap());
    files.iter().for_each(|file| file.lock().unwrap());
    let (synced, is_done) = ([0, 0].map(AtomicU64::new), AtomicBool::new(false));
    let record = |node: usize, number: u64| data::bytes(node as u64, number * BLOCK as u64, BLOCK);
    // Each node appends to its own file and reads the other's, so glocks move all the time.
    let work = |node: usize| {
        let (other, mut found) = (File::open(dirs[node].join((1 - node).to_string())).unwrap(), [0; BLOCK]);
        for number in (0..).take_while(|_| !is_done.load(SeqCst)) {
            files[node].write_all_at(&record(node, number), number * BLOCK as u64).unwrap();
            if let Some(last) = synced[1 - node].load(SeqCst).checked_sub(1) {
                other.read_exact_at(&mut found, last * BLOCK as u64).unwrap();
                assert!(found[..] == record(1 - node, last), "record {last}");
            }
            files[node].sync_all().unwrap();
            synced[node].store(number + 1, SeqCst);
        }
    };
    std::thread::scope(|scope| {
        let workers = [0, 1].map(|node| scope.spawn(move || work(node)));
        let has_failed = || workers.iter().any(std::thread::ScopedJoinHandle::is_finished);
        // Shorter than a heartbeat interval, shorter than a lease, and longer than `dead_after`.
        for (hosts, millis) in [(0..0, 0), (0..1, 30), (1..2, 1000), (0..2, 4000), (0..1, 9000)] {
            hosts.for_each(|host| nodes.hosts()[host].disk().set(Io::Fails));
            std::thread::sleep(Duration::from_millis(millis));
            nodes.hosts().heal_all();
            let before = synced.each_ref().map(|count| count.load(SeqCst));
            let has_progress = || synced.iter().zip(before).all(|(now, before)| now.load(SeqCst) > before + 5);
            until("both nodes write", WAIT_MAX, || has_failed() || has_progress());
        }
        is_done.store(true, SeqCst);
    });
    for node in 0..2 {
        let path = dirs[1 - node].join(node.to_string());
        let records: Vec<u8> = (0..synced[node].load(SeqCst)).flat_map(|number| record(node, number)).collect();
        assert!(std::fs::read(&path).unwrap() == records);
        assert!(File::open(path).unwrap().try_lock().is_err(), "node {node} has lost its lock");
    }
    let events = run(need::lunfs(), ["events".as_ref(), nodes.volume().image().as_os_str()]).ok().stdout;
    assert!(events.contains("suspended") && !events.contains("evicted"), "{events}");
    drop(files);
    nodes.end();
}

#[test]
fn a_write_that_keeps_failing_beside_heartbeats_withdraws_the_node() {
    let _watchdog = Watchdog::minutes("an unwritable sector", 3);
    let Some(nodes) = Mounts::apart("unwritable", 2) else { return };
    let (file, content) = (File::create(nodes.dir(0).join("file")).unwrap(), data::bytes(2, 0, 2 * BLOCK));
    file.write_all_at(&content, 0).and_then(|()| file.sync_all()).unwrap();
    nodes.hosts()[0].disk().set_unwritable_sectors(&[find(&nodes, &content[..BLOCK])]);
    assert!(is_eio(file.write_all_at(&[1; BLOCK], 0).and_then(|()| file.sync_all())));
    assert!(std::fs::read(nodes.dir(1).join("file")).unwrap() == content);
    drop(file);
    until("a new daemon serves the mount", WAIT_MAX, || std::fs::read_dir(nodes.dir(0)).is_ok());
    assert!(is_eio(std::fs::read(nodes.dir(0).join("file"))), "this process has lost a write");
    run(need::lunfs(), ["clear".as_ref(), nodes.dir(0).as_os_str()]).ok();
    assert!(std::fs::read(nodes.dir(0).join("file")).unwrap() == content);
    nodes.end();
}

#[test]
fn a_flush_of_a_loop_device_reports_a_writeback_error_that_another_flush_has_taken() {
    need::root();
    let _watchdog = Watchdog::minutes("writeback errors below a loop device", 2);
    let scratch = Scratch::new("loop-writeback");
    let small = scratch.path("small");
    std::fs::create_dir(&small).unwrap();
    let _mount = Guard::new(Leftover::Mount(small.clone()));
    run("mount", ["-t", "tmpfs", "-o", "size=64k", "tmpfs", small.to_str().unwrap()]).ok();
    File::create(small.join("thin")).unwrap().set_len(8 << 20).unwrap();
    // The upper device writes into the page cache of the lower one, whose writeback runs out of space.
    let lower = LoopDevice::attach(&small.join("thin"), &[]);
    let upper = LoopDevice::attach(lower.path(), &[]);
    let device = block::open(upper.path(), block::OpenOptions::default()).unwrap();
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        device.write(0, IoBuf::copied_from(&vec![1; 1 << 20]), Durability::Cached).await.unwrap();
        File::open(upper.path()).unwrap().sync_data().unwrap_err();
        device.flush().await.unwrap_err();
    });
}
