//! Asynchronous direct I/O on a shared mount.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::mpsc;
use std::thread::Scope;
use std::time::Duration;

use control::activity::Activity;
use lunfs_tests::command::{run, until};
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::nodes::Io;
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{aio, data, direct, need};
use mounts::client::Daemon;

const BLOCK: usize = 4096;
const MIB: usize = 1 << 20;
const WAIT_MAX: Duration = Duration::from_secs(20);

fn open_direct(path: &Path, flags: i32) -> File {
    File::options().read(true).write(true).create(true).custom_flags(libc::O_DIRECT | flags).open(path).unwrap()
}

fn assert_complete(results: Vec<io::Result<usize>>, len: usize) {
    results.into_iter().for_each(|result| assert_eq!(result.unwrap(), len));
}

#[test]
fn submission_does_not_wait_for_the_write() {
    let _watchdog = Watchdog::minutes("AIO on a frozen volume", 2);
    let Some(nodes) = Mounts::new("aio-frozen", 1) else { return };
    let (dir, block) = (nodes.dir(0), [1; BLOCK]);
    let file = open_direct(&dir.join("file"), 0);
    file.write_all_at(&[0; 8 * BLOCK], 0).unwrap();
    let lunfs = |command: &str| drop(run(need::lunfs(), [command.as_ref(), dir.as_os_str()]).ok());
    lunfs("freeze");
    let writes: Vec<_> = (0..8).map(|index| (index * BLOCK as u64, &block[..])).collect();
    assert_complete(aio::write(&file, &writes, || lunfs("thaw")), BLOCK);
    assert!(std::fs::read(dir.join("file")).unwrap() == [1; 8 * BLOCK]);
    drop(file);
    nodes.end();
}

#[test]
fn asynchronous_writes_reach_the_disk_together() {
    let _watchdog = Watchdog::minutes("concurrent direct writes", 2);
    let Some(nodes) = Mounts::apart("direct-together", 1) else { need::skip("needs lunfs") };
    let (file, disk) = (open_direct(&nodes.dir(0).join("file"), 0), nodes.hosts()[0].disk());
    file.write_all_at(&vec![0; MIB], 0).unwrap();
    file.sync_all().unwrap();
    disk.set_writes(Io::Held);
    let writes: Vec<_> = (0..8).map(|index| (index << 16, &[1; BLOCK][..])).collect();
    let results = aio::write(&file, &writes, || {
        until("all writes are in flight", WAIT_MAX, || disk.waiting_writes() >= 8);
        disk.set_writes(Io::Works);
    });
    assert_complete(results, BLOCK);
    drop(file);
    nodes.end();
}

fn assert_threads_write_together(options: &str) {
    let _watchdog = Watchdog::minutes("direct writes of threads", 2);
    let Some(mut nodes) = Mounts::apart("direct-threads", 1) else { need::skip("needs lunfs") };
    nodes.mounts.remove(0).umount();
    nodes.mounts.push(nodes.mount_with(0, options));
    let (file, disk) = (open_direct(&nodes.dir(0).join("file"), 0), nodes.hosts()[0].disk());
    file.write_all_at(&vec![0; MIB], 0).unwrap();
    file.sync_all().unwrap();
    disk.set_writes(Io::Held);
    std::thread::scope(|scope| {
        for (index, file) in (0..8).zip(std::iter::repeat(&file)) {
            scope.spawn(move || file.write_all_at(&[1; BLOCK], index << 16).unwrap());
        }
        until("all writes are in flight", WAIT_MAX, || disk.waiting_writes() >= 8);
        disk.set_writes(Io::Works);
    });
    drop(file);
    nodes.end();
}

#[test]
fn direct_writes_of_threads_reach_the_disk_together_on_the_older_path() {
    if need::running_linux() < (6, 2) {
        need::skip("needs Linux 6.2 for parallel direct writes");
    }
    need::older_path();
    assert_threads_write_together("rw");
}

#[test]
fn direct_writes_of_threads_reach_the_disk_together_with_the_option() {
    need::linux_at_least((6, 2), "parallel direct writes");
    assert_threads_write_together("direct_writes=parallel");
}

/// From Linux 6.9, the kernel would make the open wait for the write, and ignore signals.
#[test]
fn a_cached_open_beside_a_blocked_parallel_write_can_be_killed() {
    need::linux_at_least((6, 9), "the kernel's wait for parallel writes");
    let _watchdog = Watchdog::minutes("open beside a direct write", 2);
    let Some(mut nodes) = Mounts::new("direct-open", 1) else { return };
    nodes.mounts.remove(0).umount();
    nodes.mounts.push(nodes.mount_with(0, "direct_writes=parallel"));
    let (dir, path) = (nodes.dir(0), nodes.dir(0).join("file"));
    let file = open_direct(&path, 0);
    file.write_all_at(&[0; 2 * BLOCK], 0).unwrap();
    let lunfs = |command: &str| drop(run(need::lunfs(), [command.as_ref(), dir.as_os_str()]).ok());
    let daemon = Daemon::at(&dir).unwrap();
    let pending = || {
        let activity = daemon.call(control::Command::Activity).unwrap();
        serde_json::from_value::<Activity>(activity).unwrap().requests_pending
    };
    lunfs("freeze");
    std::thread::scope(|scope| {
        scope.spawn(|| file.write_all_at(&[1; BLOCK], 0).unwrap());
        let killed = std::panic::catch_unwind(AssertUnwindSafe(|| {
            until("the write waits", WAIT_MAX, || pending() == 1);
            assert_eq!(std::fs::read(&path).unwrap(), [0; 2 * BLOCK], "a backup does not wait");
            let mut opener = Command::new("sh").args(["-c", r#"exec 3<>"$0""#]).arg(&path).spawn().unwrap();
            // The requests of its path walk do not last for ten polls.
            let mut polls = 0;
            until("the open waits in the daemon", WAIT_MAX, || {
                polls = if pending() == 2 { polls + 1 } else { 0 };
                polls == 10
            });
            opener.kill().unwrap();
            until("the process has ended", WAIT_MAX, || opener.try_wait().unwrap().is_some());
        }));
        lunfs("thaw");
        killed.unwrap();
    });
    drop(file);
    nodes.end();
}

/// Returns when a new thread sleeps in a write to `file`.
fn begin_blocked_write<'scope>(scope: &'scope Scope<'scope, '_>, file: &'scope File) {
    let (sender, receiver) = mpsc::channel();
    scope.spawn(move || {
        sender.send(rustix::thread::gettid().as_raw_nonzero()).unwrap();
        file.write_all_at(&[1; BLOCK], 0).unwrap();
    });
    let (path, call) = (format!("/proc/{}/syscall", receiver.recv().unwrap()), format!("{} ", libc::SYS_pwrite64));
    until("the write waits", WAIT_MAX, || std::fs::read_to_string(&path).unwrap().starts_with(&call));
}

/// mmap(2) would wait with the address space locked. That deadlocks with a writer in the same process, and makes any
/// other process unkillable.
#[test]
fn mmap_does_not_wait_for_a_direct_write() {
    need::linux_at_least((6, 12), "mappings of direct descriptors");
    let _watchdog = Watchdog::minutes("mmap beside a direct write", 3);
    let Some(nodes) = Mounts::new("direct-mmap", 1) else { return };
    let (dir, mut pairs) = (nodes.dir(0), Vec::new());
    for (writer_reads, mapper_writes) in [(false, false), (false, true), (true, false), (true, true)] {
        let path = dir.join(pairs.len().to_string());
        std::fs::write(&path, [0; 2 * BLOCK]).unwrap();
        let writer = File::options().read(writer_reads).write(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
        pairs.push((writer, File::options().read(true).write(mapper_writes).open(&path).unwrap()));
    }
    std::fs::write(dir.join("own"), [0; 2 * BLOCK]).unwrap();
    let own = open_direct(&dir.join("own"), 0);
    pairs.push((own.try_clone().unwrap(), own));

    let lunfs = |command: &str| drop(run(need::lunfs(), [command.as_ref(), dir.as_os_str()]).ok());
    lunfs("freeze");
    // In a process of its own, because a blocked mmap(2) stops all threads of this one.
    let script = r#"timeout 30 head -c 1; exec "$0" thaw "$1""#;
    let mut thaw = Command::new("sh");
    let mut thaw = thaw.args(["-c", script]).arg(need::lunfs()).arg(&dir).stdin(Stdio::piped()).spawn().unwrap();
    std::thread::scope(|scope| {
        for (writer, mapper) in &pairs {
            begin_blocked_write(scope, writer);
            drop(Mapping::to_read(mapper, BLOCK));
            let mut found = [9];
            mapper.read_exact_at(&mut found, 0).unwrap();
            assert_eq!(found, [0], "mmap has waited for the write");
        }
        drop(thaw.stdin.take());
    });
    assert!(thaw.wait().unwrap().success());
    drop(pairs);
    nodes.end();
}

#[test]
fn direct_writers_on_two_nodes_are_coherent() {
    let _watchdog = Watchdog::minutes("direct writes of two nodes", 2);
    let Some(nodes) = Mounts::new("direct-nodes", 2) else { return };
    direct::assert_writers_are_coherent([&nodes.dir(0), &nodes.dir(1)], need::amount(600, 20_000));
    nodes.end();
}

#[test]
fn overlapping_direct_requests_of_two_nodes_are_atomic() {
    let _watchdog = Watchdog::minutes("overlapping direct requests", 2);
    let Some(nodes) = Mounts::new("direct-atomic", 2) else { return };
    direct::assert_requests_are_atomic([&nodes.dir(0), &nodes.dir(1)], need::amount(250, 10_000));
    nodes.end();
}

#[test]
fn an_overwrite_is_flushed_with_o_dsync_and_also_committed_with_o_sync() {
    let _watchdog = Watchdog::minutes("synchronous overwrites", 2);
    let Some(nodes) = Mounts::new("aio-dsync", 1) else { return };
    let path = nodes.dir(0).join("file");
    open_direct(&path, libc::O_SYNC).write_all_at(&[0; BLOCK], 0).unwrap();
    let daemon = Daemon::at(&nodes.dir(0)).unwrap();
    let requests = || {
        let activity: Activity = serde_json::from_value(daemon.call(control::Command::Activity).unwrap()).unwrap();
        ["write", "flush"].map(|kind| activity.disk[kind].requests)
    };
    // Periodic commits add a few requests.
    for (flag, writes) in [(libc::O_DSYNC, 100..200), (libc::O_SYNC, 300..400)] {
        let (file, before) = (open_direct(&path, flag), requests());
        for _ in 0..100 {
            file.write_all_at(&[1; BLOCK], 0).unwrap();
            // The next write has to change the times.
            file.metadata().unwrap();
        }
        let after = requests();
        assert!(writes.contains(&(after[0] - before[0])) && after[1] - before[1] >= 100, "{before:?}, {after:?}");
    }
    nodes.end();
}

/// The kernel sends all parts of such a call at once, with offsets that the other node's appends have outdated.
#[test]
fn the_parts_of_a_large_append_keep_their_order() {
    let _watchdog = Watchdog::minutes("large AIO appends", 3);
    let Some(nodes) = Mounts::new("aio-append", 2) else { return };
    let files = [0, 1].map(|node| open_direct(&nodes.dir(node).join("log"), libc::O_APPEND));
    // The short last part would be done first.
    let (len, appends) = (3 * MIB + 2 * BLOCK, need::amount(8, 100));
    let record = |number: usize| data::bytes(number as u64, 0, len);
    for number in 0..appends {
        assert_complete(aio::write(&files[number % 2], &[(0, &record(number))], || ()), len);
    }
    let log = std::fs::read(nodes.dir(0).join("log")).unwrap();
    assert_eq!(log.len(), appends * len);
    for (number, found) in log.chunks(len).enumerate() {
        assert_eq!(data::first_difference(number as u64, 0, found), None, "append {number}");
    }
    drop(files);
    nodes.end();
}

/// The kernel would report a short asynchronous write as EIO. After an error it truncates the file to the size that it
/// last knew.
#[test]
fn an_append_that_fills_the_volume_keeps_the_appends_of_a_peer() {
    let _watchdog = Watchdog::minutes("an AIO append on a full volume", 3);
    let Some(nodes) = Mounts::sized("aio-full", 2, "128M") else { return };
    let [ours, theirs] = [0, 1].map(|node| nodes.dir(node).join("log"));
    let (file, reserve) = (open_direct(&ours, libc::O_APPEND), nodes.dir(0).join("room"));
    std::fs::write(&theirs, [1; BLOCK]).unwrap();
    std::fs::write(&reserve, vec![1; MIB / 2]).unwrap();
    let mut filler = File::create(nodes.dir(0).join("filler")).unwrap();
    assert_eq!(io::copy(&mut io::repeat(1), &mut filler).unwrap_err().kind(), io::ErrorKind::StorageFull);
    File::create(reserve).unwrap().sync_all().unwrap();
    // From here on, the first node's kernel has an outdated size.
    File::options().append(true).open(&theirs).unwrap().write_all(&[2; BLOCK]).unwrap();
    // The short last part of the second append would fit.
    for len in [MIB - BLOCK, 8 * MIB + 2 * BLOCK] {
        let error = aio::write(&file, &[(0, &vec![3; len])], || ()).remove(0).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        let log = std::fs::read(&theirs).unwrap();
        assert!(log == [[1; BLOCK], [2; BLOCK]].concat(), "{} bytes are left", log.len());
    }
    assert_complete(aio::write(&file, &[(0, &[4; BLOCK])], || ()), BLOCK);
    drop((file, filler));
    nodes.end();
}

/// Each read of the peer invalidates the mapping, whose pages the kernel has pinned for the next AIO.
#[test]
fn an_asynchronous_read_into_a_mapping_reaches_its_file_or_fails() {
    const LEN: usize = 8 * BLOCK;
    need::linux_at_least((5, 14), "writable shared mappings");
    let _watchdog = Watchdog::minutes("AIO into a mapping", 5);
    let Some(nodes) = Mounts::new("aio-mapping", 2) else { return };
    let [input, output] = ["input", "output"].map(|name| nodes.dir(0).join(name));
    std::fs::write(&input, (1..=16).flat_map(|block| vec![block; LEN]).collect::<Vec<u8>>()).unwrap();
    std::fs::write(&output, vec![0; LEN]).unwrap();
    let loader = std::thread::spawn(move || {
        let (input, output) = (open_direct(&input, 0), File::options().read(true).write(true).open(output).unwrap());
        let (mut mapping, mut stored) = (Mapping::shared(&output, LEN), vec![0; LEN]);
        let mut loaded = 0;
        for block in (1..=16_u8).cycle().take(need::amounts(100, 1000, 30_000)) {
            if let Err(error) = aio::read(&input, &[u64::from(block - 1) * LEN as u64], mapping.as_buffer()).remove(0) {
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
                continue;
            }
            loaded += 1;
            mapping.sync();
            output.read_exact_at(&mut stored, 0).unwrap();
            assert!(stored.iter().all(|byte| *byte == block), "block {block} is lost");
        }
        println!("{loaded} reads have succeeded");
    });
    while !loader.is_finished() {
        std::fs::read(nodes.dir(1).join("output")).unwrap();
        std::thread::sleep(Duration::from_millis(20));
    }
    loader.join().unwrap();
    nodes.end();
}

#[test]
fn readers_on_both_nodes_see_each_completed_overwrite_and_no_torn_one() {
    const WRITE: usize = 4 * BLOCK;
    let _watchdog = Watchdog::minutes("readers beside AIO overwrites", 3);
    let Some(nodes) = Mounts::new("aio-readers", 2) else { return };
    let paths = [0, 1].map(|node| nodes.dir(node).join("file"));
    std::fs::write(&paths[0], vec![0; 16 * WRITE]).unwrap();
    // Opened before the writer, so that the first one uses the page cache on every kernel.
    let cached = paths.each_ref().map(|path| (File::open(path).unwrap(), false));
    let readers = [cached, paths.each_ref().map(|path| (open_direct(path, 0), true))];
    let (writer, completed, is_done) = (open_direct(&paths[0], 0), AtomicU8::new(0), AtomicBool::new(false));
    let read = |(file, is_atomic): &(File, bool)| {
        for index in (0..16).cycle().take_while(|_| !is_done.load(Ordering::SeqCst)) {
            let (oldest, mut found) = (completed.load(Ordering::SeqCst), vec![0; WRITE]);
            file.read_exact_at(&mut found, index * WRITE as u64).unwrap();
            let (low, high) = (found.iter().min().unwrap(), found.iter().max().unwrap());
            assert!(*low >= oldest && (low == high || !is_atomic), "rounds {low} to {high} after round {oldest}");
        }
    };
    std::thread::scope(|scope| {
        readers.iter().flatten().for_each(|reader| drop(scope.spawn(|| read(reader))));
        let rounds = scope.spawn(|| {
            for round in 1..=need::amount(25, 255) {
                let data = vec![round; WRITE];
                let writes: Vec<_> = (0..32).map(|index| (index % 16 * WRITE as u64, &data[..])).collect();
                assert_complete(aio::write(&writer, &writes, || ()), WRITE);
                completed.store(round, Ordering::SeqCst);
            }
        });
        let rounds = rounds.join();
        is_done.store(true, Ordering::SeqCst);
        rounds.unwrap();
    });
    drop((readers, writer));
    nodes.end();
}

#[test]
fn writes_into_holes_fail_with_the_error_of_a_full_volume_or_quota() {
    let _watchdog = Watchdog::minutes("AIO without space", 3);
    let Some(mut nodes) = Mounts::sized("aio-holes", 1, "128M") else { return };
    nodes.mounts.remove(0).umount();
    nodes.mounts.push(nodes.mount_with(0, "quota=on"));
    // One request each: the error of a second part would hide a short first one.
    let (file, data) = (open_direct(&nodes.dir(0).join("image"), 0), vec![1; MIB - 2 * BLOCK]);
    file.set_len(1 << 30).unwrap();
    std::os::unix::fs::fchown(&file, Some(4711), None).unwrap();
    lunfs_tests::quota::quota(&nodes.dir(0), "set --user 4711 --limit 2500K").ok();
    let fill = |wanted: i32| {
        let writes: Vec<_> = (0..160).map(|index| (index * 2 * MIB as u64, &data[..])).collect();
        let errors: Vec<_> = aio::write(&file, &writes, || ()).into_iter().filter_map(Result::err).collect();
        assert!(!errors.is_empty() && errors.iter().all(|error| error.raw_os_error() == Some(wanted)), "{errors:?}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(4711)).unwrap();
            fill(libc::EDQUOT);
        });
    });
    fill(libc::ENOSPC);
    drop(file);
    nodes.end();
}

#[test]
fn blocked_writes_do_not_grow_the_daemon() {
    const COUNT: usize = 400;
    let _watchdog = Watchdog::minutes("a deep AIO queue on a frozen volume", 3);
    let Some(nodes) = Mounts::new("aio-blocked", 1) else { return };
    let (dir, content) = (nodes.dir(0), data::bytes(1, 0, 4 * MIB));
    let file = open_direct(&dir.join("file"), 0);
    file.write_all_at(&vec![0; 8 * MIB], 0).unwrap();
    let lunfs = |command: &str| drop(run(need::lunfs(), [command.as_ref(), dir.as_os_str()]).ok());
    // Only the last writes reach the second half.
    let offset = |index: usize| (index % 4 + if index < COUNT - 4 { 0 } else { 4 }) * MIB;
    let writes: Vec<_> = (0..COUNT).map(|index| (offset(index) as u64, &content[index % 4 * MIB..][..MIB])).collect();
    let before = nodes.mounts[0].peak_memory().unwrap();
    lunfs("freeze");
    let results = aio::write(&file, &writes, || {
        // The daemon reads this request after all the writes.
        rustix::fs::statfs(&dir).unwrap();
        lunfs("thaw");
    });
    assert_complete(results, MIB);
    assert!(std::fs::read(dir.join("file")).unwrap() == content.repeat(2));
    let grown = nodes.mounts[0].peak_memory().unwrap() - before;
    assert!(grown < 256 << 20, "the daemon grew by {} MiB", grown >> 20);
    drop(file);
    nodes.end();
}

#[test]
fn a_deep_queue_does_not_grow_the_daemon() {
    let _watchdog = Watchdog::minutes("a deep AIO queue", 3);
    let Some(nodes) = Mounts::new("aio-deep", 1) else { return };
    let (file, mut buffer) = (open_direct(&nodes.dir(0).join("file"), 0), vec![1; MIB]);
    file.write_all_at(&vec![0; 2 * MIB], 0).unwrap();
    let offsets: Vec<u64> = (0..400).map(|index| index % 2 * MIB as u64).collect();
    let before = nodes.mounts[0].peak_memory().unwrap();
    let writes: Vec<_> = offsets.iter().map(|offset| (*offset, &buffer[..])).collect();
    assert_complete(aio::write(&file, &writes, || ()), MIB);
    assert_complete(aio::read(&file, &offsets, &mut buffer), MIB);
    let grown = nodes.mounts[0].peak_memory().unwrap() - before;
    assert!(grown < 256 << 20, "the daemon grew by {} MiB", grown >> 20);
    drop(file);
    nodes.end();
}
