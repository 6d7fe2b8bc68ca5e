//! Tests the guarantees for programs on different nodes that use the same files concurrently. Each node is a mount of
//! one volume with its own daemon, as on separate machines.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, IoSlice, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use lunfs_tests::command::{run, until};
use lunfs_tests::mount::{Mount, detach, mount_lunfs};
use lunfs_tests::mounts::Mounts;
use lunfs_tests::requests::Counter;
use lunfs_tests::rng::Rng;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::uring::Ring;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{data, need};
use parking_lot::Mutex;

fn names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort_unstable();
    names
}

#[test]
fn appends_of_all_nodes_appear_complete_and_exactly_once() {
    let _watchdog = Watchdog::minutes("appending from all nodes", need::amount(10, 60));
    let Some(nodes) = Mounts::new("nodes-append", 3) else { return };
    let records = need::amount(150, 20_000);
    nodes.all(|node, dir| {
        let mut log = OpenOptions::new().create(true).append(true).open(dir.join("log")).unwrap();
        for number in 0..records {
            log.write_all(format!("{node} {number} {}\n", "x".repeat(number % 3000)).as_bytes()).unwrap();
        }
    });
    for mount in &nodes.mounts {
        let mut next = vec![0; nodes.mounts.len()];
        for line in std::fs::read_to_string(mount.path("log")).unwrap().lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let (node, number): (usize, usize) = (words[0].parse().unwrap(), words[1].parse().unwrap());
            assert_eq!((next[node], words[2].len()), (number, number % 3000), "of node {node}");
            next[node] += 1;
        }
        assert!(next.iter().all(|next| *next == records), "{next:?} of {records} records each");
    }
    nodes.end();
}

#[test]
fn appends_at_the_limits_of_size_and_segments_reach_the_daemon_whole() {
    const MIB: usize = 1 << 20;
    let _watchdog = Watchdog::minutes("appends at the limits", 3);
    let Some(nodes) = Mounts::new("nodes-append-limits", 1) else { return };
    let (path, page) = (nodes.dir(0).join("log"), rustix::param::page_size());
    let (mut log, counter) =
        (File::options().create(true).append(true).open(&path).unwrap(), Counter::of(&nodes.dir(0)));
    let memory = data::bytes(1, 0, MIB + 3 * page);
    let (aligned, mut expected) = (&memory[memory.as_ptr().align_offset(page)..], Vec::new());
    for (segment, count) in [
        (&aligned[..MIB], 1),
        (&aligned[page - 1..][..MIB - 4096], 1),
        (&aligned[..16], 256),
        (&aligned[page - 1..][..4096], 128),
    ] {
        let requests = counter.during(|| {
            assert_eq!(log.write_vectored(&vec![IoSlice::new(segment); count]).unwrap(), segment.len() * count);
        });
        assert_eq!(requests.of(&["WRITE"]), 1, "{count} segments of {} bytes", segment.len());
        expected.extend(segment.repeat(count));
    }
    // One call, which the kernel has to split at `max_read`.
    let mut found = vec![0; expected.len()];
    assert_eq!(File::open(&path).unwrap().read(&mut found).unwrap(), expected.len());
    assert!(found == expected);
    drop(log);
    nodes.end();
}

/// fsync(2) covers all writes to the file, also those of another node.
#[test]
fn a_peers_writes_are_durable_after_fsync() {
    let _watchdog = Watchdog::minutes("fsync of what others write", 5);
    let Some(mut nodes) = Mounts::new("nodes-fsync", 2) else { return };
    std::fs::write(nodes.dir(1).join("file"), "before").unwrap();
    let open = File::open(nodes.dir(1).join("file")).unwrap();
    std::fs::write(nodes.dir(0).join("file"), "after").unwrap();
    open.sync_all().unwrap();
    drop(open);
    nodes.mounts.remove(0).kill();
    assert_eq!(std::fs::read(nodes.dir(1).join("file")).unwrap(), b"after");
    detach(&nodes.dir(0));
    nodes.end();
}

/// A stat on a peer returns the current size and mtime, although it does not take the glock from the writer.
#[test]
fn stat_follows_a_file_that_grows_on_a_peer() {
    let _watchdog = Watchdog::minutes("a file that grows elsewhere", 10);
    let Some(nodes) = Mounts::new("nodes-watched", 2) else { return };
    let path = |node: usize| nodes.dir(node).join("log");
    let mut log = File::create(path(0)).unwrap();
    let open = File::open(path(1)).unwrap();
    let listed = || {
        let mut entries = std::fs::read_dir(nodes.dir(1)).unwrap().map(|entry| entry.unwrap());
        entries.find(|entry| entry.file_name() == "log").unwrap().metadata().unwrap()
    };
    let mut written = Vec::new();
    for number in 0..300 {
        let line = format!("{number} {}\n", "x".repeat(number * 37 % 9000));
        log.write_all(line.as_bytes()).unwrap();
        written.extend(line.into_bytes());
        let seen = match number % 3 {
            0 => std::fs::metadata(path(1)).unwrap(),
            1 => listed(),
            _ => open.metadata().unwrap(),
        };
        let own = log.metadata().unwrap();
        assert_eq!((seen.len(), seen.modified().unwrap()), (own.len(), own.modified().unwrap()), "after line {number}");
        if number % 50 == 49 {
            assert!(std::fs::read(path(1)).unwrap() == written, "after line {number}");
        }
    }
    drop((log, open));
    nodes.end();
}

/// A node that mounts with `lease=` sets the lease of all nodes.
#[test]
fn a_lease_option_applies_to_all_nodes() {
    let _watchdog = Watchdog::minutes("another lease", 10);
    let Some(mut nodes) = Mounts::new("nodes-lease", 2) else { return };
    nodes.mounts.remove(1).umount();
    nodes.mounts.push(Mount::foreground(nodes.volume(), &nodes.dir(1), "node=node1,lease=4"));
    for node in [0, 1] {
        until("it has the new lease", Duration::from_secs(60), || {
            let status = run(need::lunfs(), ["status".as_ref(), nodes.dir(node).as_os_str()]).ok().stdout;
            status.lines().any(|line| line.contains("lease ms") && line.trim_end().ends_with(" 4000"))
        });
    }
    nodes.end();
}

/// A lock file made with `O_EXCL` protects a counter. Of concurrent mkdirs or renames of one name, only one succeeds.
#[test]
fn names_have_one_winner() {
    let _watchdog = Watchdog::minutes("names with one winner", need::amount(10, 60));
    let Some(nodes) = Mounts::new("nodes-winner", 3) else { return };
    let rounds: u32 = need::amount(40, 2000);
    std::fs::write(nodes.mounts[0].path("counter"), "0").unwrap();
    let won = [const { AtomicU64::new(0) }; 3];
    nodes.all(|node, dir| {
        for round in 0..rounds {
            let lock = dir.join("lock");
            while let Err(error) = File::create_new(&lock) {
                assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
                thread::yield_now();
            }
            let mut counter = OpenOptions::new().read(true).write(true).open(dir.join("counter")).unwrap();
            let mut text = String::new();
            counter.read_to_string(&mut text).unwrap();
            counter.seek(SeekFrom::Start(0)).unwrap();
            counter.write_all((text.parse::<u64>().unwrap() + 1).to_string().as_bytes()).unwrap();
            std::fs::remove_file(&lock).unwrap();

            let made = std::fs::create_dir(dir.join(format!("made{round}")));
            won[0].fetch_add(made.is_ok().into(), Ordering::Relaxed);
            let moved = std::fs::rename(dir.join(format!("made{round}")), dir.join(format!("moved{round} by{node}")));
            won[1].fetch_add(moved.is_ok().into(), Ordering::Relaxed);
            if moved.is_ok() {
                std::fs::remove_dir(dir.join(format!("moved{round} by{node}"))).unwrap();
                won[2].fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    for mount in &nodes.mounts {
        assert_eq!(std::fs::read_to_string(mount.path("counter")).unwrap(), (3 * rounds).to_string());
        assert_eq!(names(mount.dir()), ["counter"]);
    }
    // Once a directory is renamed, another node can create its name again.
    let [made, moved, removed] = won.map(AtomicU64::into_inner);
    assert!(
        made >= rounds.into() && made == moved && moved == removed,
        "{made} made, {moved} moved, {removed} removed"
    );
    nodes.end();
}

/// If both names lead to one inode, the kernel reports success without a request, as it does for two links.
#[test]
fn renames_of_a_linked_file_through_io_uring_have_one_winner() {
    drop(Ring::or_skip());
    let _watchdog = Watchdog::minutes("renames through io_uring", need::amount(5, 60));
    let Some(nodes) = Mounts::new("nodes-uring", 3) else { return };
    let (rounds, start) = (need::amounts(100, 500, 5000), Barrier::new(3));
    let (kept, jobs) = (nodes.dir(0).join("kept"), nodes.dir(0).join("jobs"));
    std::fs::create_dir(&kept).and_then(|()| std::fs::create_dir(&jobs)).unwrap();
    for name in (0..rounds).map(|round: usize| round.to_string()) {
        std::fs::write(kept.join(&name), "")
            .and_then(|()| std::fs::hard_link(kept.join(&name), jobs.join(&name)))
            .unwrap();
    }
    let results = Mutex::new(vec![Vec::new(); rounds]);
    nodes.all(|node, dir| {
        let (mut ring, mut rng) = (Ring::or_skip(), Rng::new(node as u64));
        for round in 0..rounds {
            let (from, to) = (dir.join(format!("jobs/{round}")), dir.join(format!("jobs/{round}.taken")));
            if rng.below(2) == 0 {
                from.metadata().ok();
            }
            start.wait();
            let result = ring.rename(&from, &to).map_err(|error| error.kind());
            results.lock()[round].push(result);
        }
    });
    for (round, mut results) in results.into_inner().into_iter().enumerate() {
        results.sort();
        assert_eq!(results, [Ok(()), Err(ErrorKind::NotFound), Err(ErrorKind::NotFound)], "round {round}");
    }
    nodes.end();
}

/// Writers replace a file by renaming a new one over it, so each reader sees one complete version.
#[test]
fn a_file_that_is_replaced_is_always_one_of_its_versions() {
    let _watchdog = Watchdog::minutes("replacing files", need::amount(10, 60));
    let Some(nodes) = Mounts::new("nodes-replace", 3) else { return };
    let rounds = need::amounts(30, 60, 3000);
    for name in ["a", "b"] {
        std::fs::write(nodes.mounts[0].path(name), "0 0").unwrap();
    }
    nodes.all(|node, dir| {
        let mut rng = Rng::new(node as u64);
        for round in 1..=rounds {
            let name = *rng.pick(&["a", "b"]).unwrap();
            let len = usize::try_from(rng.below(30_000)).unwrap();
            let new = dir.join(format!("{name}.{node}"));
            let mut file = File::create(&new).unwrap();
            file.write_all(format!("{len} {}", "y".repeat(len)).as_bytes()).unwrap();
            drop(file);
            std::fs::rename(&new, dir.join(name)).unwrap();
            for name in ["a", "b"] {
                let text = std::fs::read_to_string(dir.join(name)).unwrap();
                let (len, rest) = text.split_once(' ').unwrap();
                assert!(
                    len == "0" || rest.len() == len.parse::<usize>().unwrap(),
                    "round {round}: {len}, {}",
                    rest.len()
                );
            }
        }
    });
    for mount in &nodes.mounts {
        assert_eq!(names(mount.dir()), ["a", "b"]);
    }
    nodes.end();
}

/// Each node needs a journal. If none is free, the mounted nodes create one for the joining node.
#[test]
fn there_are_as_many_journals_as_nodes() {
    let _watchdog = Watchdog::minutes("journals for all nodes", 10);
    let Some(mut nodes) = Mounts::new("nodes-journals", 1) else { return };
    std::fs::write(nodes.mounts[0].path("file"), "first").unwrap();
    for node in 1..4 {
        nodes.mounts.push(nodes.mount(node));
        assert_eq!(std::fs::read_to_string(nodes.mounts[node].path("file")).unwrap(), "first");
        std::fs::write(nodes.mounts[node].path(&format!("by{node}")), "text").unwrap();
    }
    // The journal of a dead node is reused by the next node that mounts.
    nodes.mounts.remove(1).kill();
    detach(&nodes.dir(1));
    nodes.mounts.push(nodes.mount(1));
    let count = || {
        let output = run(need::lunfs(), ["journals".as_ref(), nodes.dir(0).as_os_str(), "--json".as_ref()]).ok().stdout;
        serde_json::from_str::<serde_json::Value>(&output).unwrap()["journals"].as_u64().unwrap()
    };
    // The node may have mounted again before its old journal was recovered.
    let before = count();
    assert!([4, 5].contains(&before), "{before}");
    run(need::lunfs(), ["journals".as_ref(), nodes.dir(3).as_os_str(), "add".as_ref(), "2".as_ref()]).ok();
    assert_eq!(count(), before + 2);
    nodes.end();
}

/// Stops the writers and thaws the volume when dropped, also after a failed check.
struct Stop<'a>(&'a AtomicBool, &'a Path);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        run(need::lunfs(), ["thaw".as_ref(), self.1.as_os_str()]);
    }
}

/// A copy of a frozen volume's disk is consistent, although several nodes were writing.
#[test]
fn a_freeze_stops_changes_on_all_nodes() {
    let _watchdog = Watchdog::minutes("freezing all nodes", 10);
    let Some(mut nodes) = Mounts::new("nodes-freeze", 3) else { return };
    let dirs = [0, 1, 2].map(|node| nodes.dir(node));
    let lunfs = |command: &str, node: usize| run(need::lunfs(), [command.as_ref(), dirs[node].as_os_str()]);
    // The writers get their own directory: while a create is blocked, the kernel's lock also blocks readers of the
    // directory.
    std::fs::create_dir(dirs[0].join("busy")).unwrap();
    let (written, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let await_writes =
        |count: u64| until("somebody writes", Duration::from_secs(60), || written.load(Ordering::Relaxed) > count);
    thread::scope(|scope| {
        let _stop = Stop(&stop, &dirs[0]);
        for node in [1, 2] {
            let (dir, written, stop) = (&dirs[node], &written, &stop);
            scope.spawn(move || {
                for number in 0_u64.. {
                    std::fs::write(dir.join(format!("busy/{node}.{}", number % 50)), vec![1; 5000]).unwrap();
                    written.fetch_add(1, Ordering::Relaxed);
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                }
            });
        }
        for round in 0..3 {
            await_writes(written.load(Ordering::Relaxed) + 20);
            lunfs("freeze", 0).ok();
            let copies = ["first", "second"].map(|name| {
                let copy = nodes.path(&format!("{name}{round}.img"));
                run("cp", [nodes.volume().image(), &copy]).ok();
                copy
            });
            // Skip the cluster area before the first resource group, where heartbeats continue.
            let offset = "--ignore-initial=1M".as_ref();
            run("cmp", [offset, copies[0].as_os_str(), copies[1].as_os_str()]).ok();
            Volume::existing(copies[0].clone()).assert_clean();
            assert!(lunfs("df", 1).ok().stdout.contains("frozen"));
            assert!(lunfs("thaw", 1).status_is(&[1]).text().contains("node0 has frozen the volume: thaw it there"));
            assert!(lunfs("umount", 1).status_is(&[32]).text().contains("run lunfs thaw on node node0"));
            assert!(lunfs("freeze", 2).status_is(&[1]).text().contains("frozen"));
            assert!(std::fs::read_dir(&dirs[2]).unwrap().count() > 0, "reading goes on");
            lunfs("thaw", 0).ok();
            await_writes(written.load(Ordering::Relaxed) + 20);
            copies.iter().for_each(|copy| std::fs::remove_file(copy).unwrap());
        }
        // The freeze ends when the node that froze the volume dies.
        lunfs("freeze", 0).ok();
        let before = written.load(Ordering::Relaxed);
        nodes.mounts.remove(0).kill();
        await_writes(before + 20);
    });
    detach(&dirs[0]);
    nodes.end();
}

#[test]
fn a_second_mount_of_a_volume_on_the_same_directory_is_refused() {
    let _watchdog = Watchdog::minutes("mounting twice", 5);
    let Some(nodes) = Mounts::new("nodes-covered", 1) else { return };
    let output = mount_lunfs(nodes.volume().image(), &nodes.dir(0), "node=again").status_is(&[32]).text();
    assert!(output.contains("already mounted on") && output.contains("unmount it there first"), "{output}");
    nodes.end();
}

/// A node withdraws, as after a disk error. Its peers get its locks at once, and find the data that it had synced.
#[test]
fn withdrawn_node_does_not_block_peers() {
    const SHUT_DOWN: &str =
        "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, bytes(4))";
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes("a node that withdraws", 5);
    let Some(mut nodes) = Mounts::new("nodes-withdrawn", 3) else { return };
    let first = nodes.mounts.remove(0);
    std::fs::write(first.path("file"), "of the first").unwrap();
    File::open(first.path("file")).unwrap().sync_all().unwrap();
    run("python3", ["-c".as_ref(), SHUT_DOWN.as_ref(), first.dir().as_os_str()]).ok();
    // No unmount and no operator confirmation are needed. If the peers block, the watchdog fails the test.
    nodes.all(|_, dir| {
        assert!(std::fs::read(dir.join("file")).unwrap().starts_with(b"of the first"));
        OpenOptions::new().append(true).open(dir.join("file")).unwrap().write_all(b", and more").unwrap();
    });
    assert_eq!(std::fs::read(nodes.mounts[0].path("file")).unwrap(), b"of the first, and more, and more");
    // The read fails with EIO, or because the peers on the same host have killed the daemon.
    assert!(std::fs::read(first.path("file")).is_err());
    run("umount", ["-l".as_ref(), first.dir().as_os_str()]);
    assert_ne!(first.wait_for_end().0, Some(0));
    let again = nodes.mount(0);
    assert_eq!(std::fs::read(again.path("file")).unwrap(), b"of the first, and more, and more");
    nodes.mounts.insert(0, again);
    nodes.end();
}

/// Sets the flag when dropped, also after a failed check.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Only one node receives the command.
#[test]
fn a_volume_that_grows_on_one_node_has_grown_on_all() {
    let _watchdog = Watchdog::minutes("growing on one node", 5);
    let Some(nodes) = Mounts::new("nodes-grow", 3) else { return };
    let space = |node: usize| rustix::fs::statvfs(nodes.mounts[node].dir()).unwrap().f_blocks;
    let old = [0, 1, 2].map(space);
    // The files go into directories that all nodes have cached, and that two nodes keep scanning.
    nodes.all(|node, dir| std::fs::create_dir(dir.join(format!("of{node}"))).unwrap());
    OpenOptions::new().write(true).open(nodes.volume().image()).unwrap().set_len(1600 << 20).unwrap();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        for mount in &nodes.mounts[1..] {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    run(
                        "find",
                        [mount.dir().as_os_str(), "-type".as_ref(), "f".as_ref(), "-size".as_ref(), "+1".as_ref()],
                    )
                    .ok();
                }
            });
        }
        let output = run(need::lunfs(), ["grow".as_ref(), nodes.mounts[0].dir().as_os_str()]).ok().stdout;
        assert!(output.contains("added bytes"), "{output}");
        // Together the three files need more space than the volume had before.
        nodes.all(|node, dir| {
            let content = vec![b"abc"[node]; 400 << 20];
            std::fs::write(dir.join(format!("of{node}/file")), content).unwrap();
        });
    });
    assert!((0..3).all(|node| space(node) > old[node] + (700 << 20) / 4096));
    nodes.all(|node, dir| {
        let other = (node + 1) % 3;
        let content = std::fs::read(dir.join(format!("of{other}/file"))).unwrap();
        assert!(content.len() == 400 << 20 && content.iter().all(|byte| *byte == b"abc"[other]));
    });
    nodes.end();
}

/// As after a power cut of all machines.
#[test]
fn all_nodes_mount_at_the_same_moment() {
    let _watchdog = Watchdog::minutes("mounting on all nodes at once", 10);
    let Some(mut nodes) = Mounts::new("nodes-at-once", 4) else { return };
    for round in 0..need::amount(2, 20) {
        std::mem::take(&mut nodes.mounts).into_iter().for_each(Mount::umount);
        nodes.mounts = thread::scope(|scope| {
            let mounting: Vec<_> = [0, 1, 2, 3]
                .map(|node| {
                    let nodes = &nodes;
                    scope.spawn(move || nodes.mount(node))
                })
                .into();
            mounting.into_iter().map(|mount| mount.join().unwrap()).collect()
        });
        std::fs::write(nodes.mounts[0].path("round"), round.to_string()).unwrap();
        for mount in &nodes.mounts {
            assert_eq!(std::fs::read_to_string(mount.path("round")).unwrap(), round.to_string());
        }
    }
    nodes.end();
}

/// One node dies while all write. The survivors continue and find all synced files; then the node rejoins.
#[test]
fn survivors_continue_when_a_node_is_killed() {
    let _watchdog = Watchdog::minutes("killing nodes", need::amount(10, 90));
    let Some(nodes) = Mounts::new("nodes-kill", 3) else { return };
    kill_nodes(nodes, need::amount(3, 50));
}

/// `fsck.gfs2` erases the marker that declares the checksums valid. They stay unverified if the first mount is
/// read-only.
#[test]
fn survivors_continue_without_checksums() {
    let _watchdog = Watchdog::minutes("killing nodes without checksums", need::amount(10, 30));
    let Some(mut nodes) = Mounts::new("nodes-unmarked", 3) else { return };
    std::mem::take(&mut nodes.mounts).into_iter().for_each(Mount::umount);
    let image = OpenOptions::new().write(true).open(nodes.volume().image()).unwrap();
    image.write_all_at(&[0; 65_536], 0).unwrap();
    let scratch = Scratch::new("nodes-reader");
    let reader = Mount::foreground(nodes.volume(), &scratch.path("reader"), "node=reader,ro");
    nodes.mounts = (0..3).map(|node| nodes.mount(node)).collect();
    reader.umount();
    kill_nodes(nodes, need::amount(2, 20));
}

fn kill_nodes(mut nodes: Mounts, rounds: usize) {
    for round in 0..rounds {
        let victim = round % nodes.mounts.len();
        let synced = [const { AtomicU64::new(0) }; 3];
        let file = |node: usize, number: u64| format!("{round}.{node}.{number}");
        let assert_synced_files_exist = |mounts: &[Mount]| {
            for mount in mounts {
                for (node, synced) in synced.iter().enumerate() {
                    for number in 0..synced.load(Ordering::SeqCst) {
                        let path = mount.path(&file(node, number));
                        let found = std::fs::read_to_string(&path);
                        assert_eq!(found.ok(), Some(number.to_string()), "{}", path.display());
                    }
                }
            }
        };
        let dead = thread::scope(|scope| {
            let writers: Vec<_> = (0..nodes.mounts.len())
                .map(|node| {
                    let (dir, synced) = (nodes.dir(node), &synced[node]);
                    scope.spawn(move || {
                        for number in 0..60 {
                            let written = File::create_new(dir.join(file(node, number))).and_then(|mut new| {
                                new.write_all(number.to_string().as_bytes())?;
                                new.sync_all()?;
                                File::open(&dir)?.sync_all()
                            });
                            match written {
                                Ok(()) => synced.store(number + 1, Ordering::SeqCst),
                                Err(error) => {
                                    assert_eq!(node, victim, "node {node} goes on, but {error}");
                                    break;
                                }
                            }
                        }
                    })
                })
                .collect();
            while synced[victim].load(Ordering::SeqCst) < 10 {
                thread::yield_now();
            }
            let dead = nodes.mounts.remove(victim);
            dead.kill();
            writers.into_iter().for_each(|writer| writer.join().unwrap());
            nodes.dir(victim)
        });
        // The node has not returned yet, so a survivor must have recovered its synced files.
        assert_synced_files_exist(&nodes.mounts);
        detach(&dead);
        nodes.mounts.insert(victim, nodes.mount(victim));
        assert_synced_files_exist(&nodes.mounts);
    }
    nodes.end();
}

/// The writer must add the changes of a failed node to the free space and the quotas, although it cannot get the glock
/// of that node's journal.
#[test]
fn a_read_only_node_that_takes_a_failed_nodes_journal_hides_no_usage() {
    let _watchdog = Watchdog::minutes("a read-only node after a failure", 5);
    let Some(mut nodes) = Mounts::new("nodes-read-only", 2) else { return };
    std::mem::take(&mut nodes.mounts).into_iter().for_each(Mount::umount);
    let options = "quota=on,commit=3600";
    nodes.mounts.push(nodes.mount_with(0, options));
    let failing = nodes.mount_with(1, options);
    let mut file = File::create(failing.path("file")).unwrap();
    std::os::unix::fs::fchown(&file, Some(7), None).unwrap();
    file.write_all(&[1; 1 << 20]).unwrap();
    file.sync_all().unwrap();
    drop(file);
    failing.kill();
    detach(&nodes.dir(1));
    nodes.mounts.push(nodes.mount_with(1, "quota=on,ro"));

    nodes.mounts.remove(0).umount();
    let report = run(need::lunfs(), ["quota".as_ref(), nodes.dir(1).as_os_str(), "report".as_ref(), "--json".as_ref()]);
    let report: serde_json::Value = serde_json::from_str(&report.ok().stdout).unwrap();
    let user = report["quotas"].as_array().unwrap().iter().find(|quota| quota["id"] == 7);
    assert_eq!(user.map(|quota| &quota["used_blocks"]), Some(&257.into()), "the dinode and 1 MiB");
    let free = |dir: &Path| rustix::fs::statvfs(dir).unwrap().f_bfree;
    let free_for_reader = free(&nodes.dir(1));
    nodes.mounts.remove(0).umount();
    nodes.volume().assert_clean();
    nodes.mounts.push(nodes.mount(0));
    assert_eq!(free(&nodes.dir(0)), free_for_reader);
    nodes.end();
}

/// A node that has touched many files does not keep their glocks, nor the memory that they take.
#[test]
fn unused_glocks_are_demoted() {
    let _watchdog = Watchdog::minutes("locks that nobody needs", need::amount(10, 120));
    let files: usize = need::amount(20_000, 1_000_000);
    let Some(nodes) = Mounts::sized("nodes-touched", 2, need::amount("768M", "8G")) else { return };
    let held = |node: usize| {
        let locks = run(need::lunfs(), ["locks".as_ref(), "--json".as_ref(), nodes.dir(node).as_os_str()]).ok().stdout;
        serde_json::from_str::<serde_json::Value>(&locks).unwrap()["held"].as_u64().unwrap()
    };
    let path = |node: usize, number: usize| nodes.dir(node).join(format!("{}/{number}", number / 1000));
    for number in 0..files {
        if number % 1000 == 0 {
            std::fs::create_dir(path(0, number).parent().unwrap()).unwrap();
        }
        File::create(path(0, number)).unwrap();
    }
    for number in 0..files {
        path(1, number).metadata().unwrap();
    }
    let memory: Vec<Option<u64>> = nodes.mounts.iter().map(Mount::memory).collect();
    println!("{files} files touched: {} and {} locks, memory {memory:?}", held(0), held(1));
    // The kernel caches inodes as long as it has memory, and a node keeps a glock for each of them.
    nodes.mounts.iter().for_each(Mount::evict_unused);
    // The unused glocks that stay cached, and a few for the volume's system files.
    const KEPT_MAX: u64 = 16_384 + 1000;
    for node in [0, 1] {
        until("the locks are given back", Duration::from_secs(120), || held(node) <= KEPT_MAX);
    }
    nodes.end();
}
