//! Every call that uses the kernel's `i_size` sees the end of the file that a peer's finished call has left.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use lunfs_tests::coherence::SizeUser;
use lunfs_tests::command::{run, until};
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock};

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

fn pages(count: u64) -> u64 {
    count * rustix::param::page_size() as u64
}

/// Sets the flag when dropped, so that the other threads of a scope also end after a failed assertion.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn a_size_set_on_another_node_is_used_at_once() {
    let _watchdog = Watchdog::minutes("sizes that a peer sets", 5);
    let Some(nodes) = Mounts::new("end-of-file", 2) else { return };
    let path = nodes.dir(0).join("file");
    let (there, scratch) = (open(&nodes.dir(1).join("file")), open(&nodes.dir(0).join("scratch")));
    for can_write in [false, true] {
        let here = File::options().read(true).write(can_write).open(&path).unwrap();
        for call in SizeUser::ALL {
            for (change, size) in [("write", 5), ("set", 2), ("allocate", 4), ("set", 7), ("write", 8), ("set", 0)] {
                match change {
                    "write" => there.write_all_at(&[1], pages(size) - 1).unwrap(),
                    "allocate" => fallocate(&there, FallocateFlags::empty(), 0, pages(size)).unwrap(),
                    _ => there.set_len(pages(size)).unwrap(),
                }
                assert_eq!(call.end_of(&here, 0, &scratch).unwrap(), pages(size), "{call:?} after {change}");
            }
        }
    }
    drop((there, scratch));
    nodes.end();
}

#[test]
fn a_node_that_joins_later_raises_the_size_of_a_file_that_is_already_open() {
    let _watchdog = Watchdog::minutes("a size from a new member", 5);
    let Some(mut nodes) = Mounts::new("end-joined", 2) else { return };
    nodes.mounts.pop().unwrap().umount();
    let (here, scratch) = (open(&nodes.dir(0).join("file")), open(&nodes.dir(0).join("scratch")));
    for size in 1..=3 {
        let later = nodes.mount(1);
        open(&later.path("file")).write_all_at(&[1], pages(size) - 1).unwrap();
        assert_eq!(SizeUser::Fault.end_of(&here, 0, &scratch).unwrap(), pages(size));
        later.umount();
    }
    drop((here, scratch));
    nodes.end();
}

#[test]
fn a_peers_size_reaches_a_covered_mount() {
    let _watchdog = Watchdog::minutes("sizes on a covered mount", 5);
    let Some(nodes) = Mounts::new("end-covered", 2) else { return };
    let dir = nodes.dir(0);
    let (here, there, scratch) =
        (open(&dir.join("file")), open(&nodes.dir(1).join("file")), open(&dir.join("scratch")));
    run("mount", ["-t".as_ref(), "tmpfs".as_ref(), "cover".as_ref(), dir.as_os_str()]).ok();
    there.set_len(pages(3)).unwrap();
    let end = SizeUser::CopyFileRange.end_of(&here, 0, &scratch).unwrap();
    run("umount", [&dir]).ok();
    assert_eq!(end, pages(3));
    drop((here, there, scratch));
    nodes.end();
}

#[test]
fn locked_writers_find_the_end_while_others_watch_and_touch_the_file() {
    let _watchdog = Watchdog::minutes("appends under a lock", need::amount(5, 60));
    let Some(nodes) = Mounts::new("end-locked", 3) else { return };
    drop(open(&nodes.dir(0).join("log")));
    let (end, done) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = Stop(&done);
        for node in 0..3 {
            let (path, done) = (nodes.dir(node).join("log"), &done);
            scope.spawn(move || {
                let file = File::open(&path).unwrap();
                for turn in (0..).take_while(|_| !done.load(Ordering::SeqCst)) {
                    match turn % 8 {
                        0 => file.set_modified(std::time::SystemTime::now()).unwrap(),
                        1..=3 => drop(path.metadata().unwrap()),
                        4..=5 => drop(file.metadata().unwrap()),
                        _ => drop(file.read_at(&mut [0; 64], 0).unwrap()),
                    }
                    thread::sleep(Duration::from_millis(1));
                }
            });
        }
        nodes.all(|node, dir| {
            let (mut file, scratch) = (open(&dir.join("log")), open(&dir.join(format!("scratch{node}"))));
            for turn in 0..need::amounts(30, 100, 10_000) {
                flock(&file, FlockOperation::LockExclusive).unwrap();
                let call = [SizeUser::CopyFileRange, SizeUser::SeekEnd, SizeUser::Sendfile, SizeUser::Aio][turn % 4];
                let found = call.end_of(&file, 0, &scratch).unwrap();
                assert_eq!(found, end.load(Ordering::SeqCst), "{call:?} on node {node}, turn {turn}");
                if turn % 5 == node {
                    file.set_len(found / 2).unwrap();
                    end.store(found / 2, Ordering::SeqCst);
                } else {
                    file.seek(SeekFrom::Start(found)).unwrap();
                    file.write_all(&[b'x'; 16]).unwrap();
                    end.store(found + 16, Ordering::SeqCst);
                }
                flock(&file, FlockOperation::Unlock).unwrap();
            }
        });
    });
    nodes.end();
}

#[test]
fn a_growing_file_never_ends_before_the_size_that_fstat_returned() {
    let _watchdog = Watchdog::minutes("fstat beside appends", need::amount(5, 60));
    let Some(nodes) = Mounts::new("end-growing", 2) else { return };
    let mut log = File::options().append(true).create(true).open(nodes.dir(0).join("log")).unwrap();
    let (done, checks) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let _stop = Stop(&done);
        for watcher in 0..4 {
            let (dir, done, checks) = (nodes.dir(watcher % 2), &done, &checks);
            scope.spawn(move || {
                let _stop = Stop(done);
                let (file, scratch) = (File::open(dir.join("log")).unwrap(), open(&dir.join(format!("s{watcher}"))));
                let mut last = 0;
                for call in SizeUser::ALL.into_iter().cycle().take_while(|_| !done.load(Ordering::SeqCst)) {
                    for _ in 0..4 {
                        let size = file.metadata().unwrap().len();
                        assert!(size >= last, "the size went from {last} back to {size}");
                        last = size;
                    }
                    let end = call.end_of(&file, last.saturating_sub(1) / pages(1) * pages(1), &scratch).unwrap();
                    assert!(end >= last, "{call:?} ends at {end} after fstat returned {last}");
                    checks.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        while checks.load(Ordering::SeqCst) < need::amounts(150, 600, 100_000) && !done.load(Ordering::SeqCst) {
            log.write_all(&[b'r'; 333]).unwrap();
            thread::sleep(Duration::from_millis(1));
        }
    });
    drop(log);
    nodes.end();
}

#[test]
fn a_lock_is_granted_while_an_append_waits_for_a_thaw() {
    // The commands below close inherited descriptors of the file.
    need::linux_at_least((6, 16), "a close(2) that does not wait for a blocked write");
    let _watchdog = Watchdog::minutes("a lock on a frozen volume", 2);
    let Some(nodes) = Mounts::new("end-frozen", 2) else { return };
    let dir = nodes.dir(0);
    let (mut writer, reader) = (open(&dir.join("file")), File::open(dir.join("file")).unwrap());
    run(need::lunfs(), ["freeze".as_ref(), dir.as_os_str()]).ok();
    let append = thread::spawn(move || writer.write_all(b"more").unwrap());
    let waits = || run(need::lunfs(), ["locks".as_ref(), "--json".as_ref(), dir.as_os_str()]).stdout.contains("WRITE");
    until("the append waits", Duration::from_secs(30), waits);
    flock(&reader, FlockOperation::NonBlockingLockShared).unwrap();
    assert!(!append.is_finished());
    run(need::lunfs(), ["thaw".as_ref(), dir.as_os_str()]).ok();
    append.join().unwrap();
    drop(reader);
    nodes.end();
}

/// The kernel accepts no size in a reply during a local truncation. The freeze keeps that truncation waiting, and the
/// reader comes before or after it.
#[test]
fn a_peers_extension_is_used_after_an_fstat_beside_a_local_truncation() {
    // The commands below close inherited descriptors of the file.
    need::linux_at_least((6, 16), "a close(2) that does not wait for a blocked truncation");
    let _watchdog = Watchdog::minutes("fstat beside a truncation", 3);
    let Some(nodes) = Mounts::new("end-truncating", 2) else { return };
    let dir = nodes.dir(0);
    let (here, there, scratch) =
        (open(&dir.join("file")), open(&nodes.dir(1).join("file")), open(&dir.join("scratch")));
    let waits = |request: &str| {
        run(need::lunfs(), ["locks".as_ref(), "--json".as_ref(), dir.as_os_str()]).stdout.contains(request)
    };
    for call in [SizeUser::Aio, SizeUser::Fault] {
        here.set_len(0).unwrap();
        there.set_len(pages(7)).unwrap();
        run(need::lunfs(), ["freeze".as_ref(), dir.as_os_str()]).ok();
        let end = thread::scope(|threads| {
            threads.spawn(|| here.set_len(pages(5)).unwrap());
            until("the truncation waits", Duration::from_secs(30), || waits("SETATTR"));
            let reader = threads.spawn(|| {
                assert!(here.metadata().unwrap().len() >= pages(5));
                call.end_of(&here, 0, &scratch).unwrap()
            });
            until("the reader ends or waits", Duration::from_secs(30), || {
                reader.is_finished() || waits("GETATTR") || waits("READ")
            });
            run(need::lunfs(), ["thaw".as_ref(), dir.as_os_str()]).ok();
            reader.join().unwrap()
        });
        assert!(end == pages(7) || end == pages(5), "{call:?} ends at {end}");
        assert_eq!(call.end_of(&here, 0, &scratch).unwrap(), pages(5), "{call:?}");
    }
    drop((here, there, scratch));
    nodes.end();
}

/// The daemon waits for itself during a probe. Its death at that moment must not leave a thread that cannot exit.
#[test]
fn a_daemon_that_is_killed_during_size_probes_ends_and_is_recovered() {
    let _watchdog = Watchdog::minutes("kills during probes", need::amount(5, 60));
    let Some(mut nodes) = Mounts::new("end-killed", 2) else { return };
    for _ in 0..need::amount(3, 50) {
        let (there, here) = (open(&nodes.dir(0).join("file")), open(&nodes.dir(1).join("file")));
        let (done, checks) = (AtomicBool::new(false), AtomicU64::new(0));
        thread::scope(|scope| {
            let _stop = Stop(&done);
            scope.spawn(|| (0..).take_while(|_| !done.load(Ordering::SeqCst)).for_each(|n| there.set_len(n).unwrap()));
            scope.spawn(|| {
                while here.metadata().is_ok() && !done.load(Ordering::SeqCst) {
                    checks.fetch_add(1, Ordering::SeqCst);
                }
            });
            until("the watcher runs", Duration::from_secs(60), || checks.load(Ordering::SeqCst) > 100);
            nodes.mounts.pop().unwrap().kill();
        });
        drop((there, here));
        nodes.mounts.push(nodes.mount(1));
    }
    nodes.end();
}

#[test]
fn a_truncation_to_the_kernels_outdated_size_removes_a_peers_append_from_the_mapping() {
    let _watchdog = Watchdog::minutes("a truncation to the old size", 5);
    need::linux_at_least((5, 14), "writable shared mappings");
    let Some(nodes) = Mounts::new("end-cut", 2) else { return };
    let (here, there) = (open(&nodes.dir(0).join("file")), open(&nodes.dir(1).join("file")));
    here.write_all_at(&[1; 8], 0).unwrap();
    let mapping = Mapping::shared(&here, 32);
    there.write_all_at(&[2; 8], 8).unwrap();
    assert_eq!(mapping.bytes()[8..16], [2; 8]);
    here.set_len(8).unwrap();
    until("the cut bytes are zero", Duration::from_secs(10), || mapping.bytes()[8..16] == [0; 8]);
    drop((mapping, here, there));
    nodes.end();
}

/// The follower opens the file before the writers do, so it reads through the page cache on every kernel.
#[test]
fn a_follower_and_appenders_do_not_wait_for_each_other() {
    const RECORD: [u8; 200] = [7; 200];
    let _watchdog = Watchdog::minutes("a follower beside appenders", 3);
    let Some(nodes) = Mounts::new("follower", 2) else { return };
    let path = nodes.dir(0).join("log");
    File::create(&path).unwrap();
    let (mut follower, is_done) = (File::open(&path).unwrap(), AtomicBool::new(false));
    let mut seen = Vec::new();
    thread::scope(|scope| {
        for node in [0, 0, 0, 1] {
            let (path, is_done) = (nodes.dir(node).join("log"), &is_done);
            scope.spawn(move || {
                let mut log = File::options().append(true).open(path).unwrap();
                while !is_done.load(Ordering::Relaxed) {
                    log.write_all(&RECORD).unwrap();
                    thread::sleep(Duration::from_millis(2));
                }
            });
        }
        let reads = (0..200).try_for_each(|_| {
            thread::sleep(Duration::from_millis(5));
            let mut data = [0; 1 << 16];
            follower.read(&mut data).map(|len| seen.extend_from_slice(&data[..len]))
        });
        is_done.store(true, Ordering::Relaxed);
        reads.unwrap();
    });
    assert!(!seen.is_empty() && seen.iter().all(|byte| *byte == RECORD[0]), "the follower has read other data");
    let log = nodes.mounts[0].log();
    assert!(!log.contains("not accepted a smaller size"), "{log}");
    drop(follower);
    nodes.end();
}
