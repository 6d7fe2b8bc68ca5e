//! Requests that hold locked pages do not deadlock with demotions or a freeze. The oracle is [`Mounts::watch`].
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use lunfs_tests::command::run;
use lunfs_tests::mapping::Mapping;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::watchdog::Watchdog;

/// Returns whether the call has read data.
fn call(rng: &mut Rng, dir: &Path) -> io::Result<bool> {
    let [path, other] = [(); 2].map(|()| dir.join(rng.index(4).to_string()));
    match rng.index(12) {
        0..4 => return Ok(!fs::read(path)?.is_empty()),
        4..7 => fs::write(path, "x")?,
        7..10 => fs::remove_file(path)?,
        10 => File::options().write(true).open(path)?.set_len(9)?,
        _ => fs::rename(path, other)?,
    }
    Ok(false)
}

/// The files are in the root, which each of the daemon's probes passes. The kernel reads its ACL for that if root does
/// not own it.
#[test]
fn three_nodes_create_read_truncate_and_remove_the_same_files() {
    let _watchdog = Watchdog::minutes("racing names", 20);
    let Some(nodes) = Mounts::new("progress-names", 3) else { return };
    chown(nodes.dir(0), Some(1000), None).unwrap();
    let (watch, reads) = (nodes.watch(), AtomicU64::new(0));
    println!("seed {}", seed());
    nodes.all(|node, dir| {
        thread::scope(|scope| {
            for index in 0..2 {
                let (mut rng, reads) = (Rng::new(seed() + 2 * node as u64 + index), &reads);
                scope.spawn(move || {
                    for _ in 0..need::amounts(600, 10_000, 50_000) {
                        match call(&mut rng, dir) {
                            Ok(has_read) => _ = reads.fetch_add(has_read.into(), Ordering::Relaxed),
                            Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound, "{error}"),
                        }
                    }
                });
            }
        });
    });
    drop(watch);
    assert!(reads.into_inner() > 100, "too few reads have found data");
    nodes.end();
}

/// Changes the start of the log with write(2) and through a mapping, and appends on two peers, until its input ends.
/// It is a process of its own, because closing an inherited descriptor could block `lunfs thaw` before it starts.
const WRITERS: &str = r#"
import mmap, os, random, sys, time
local = os.open(sys.argv[1], os.O_RDWR)
mapping = mmap.mmap(local, 8192)
peers = [os.open(path, os.O_WRONLY | os.O_APPEND) for path in sys.argv[2:]]
calls = [lambda: os.pwrite(local, b"w" * 4096, 2000), lambda: mapping.__setitem__(slice(8), b"a store!")]
calls += [lambda peer=peer: os.write(peer, b"record\n") for peer in peers]
os.set_blocking(0, False)
for call in calls:
    if os.fork() == 0:
        random.seed()
        call()
        os.write(1, b"running\n")
        while True:
            call()
            time.sleep(random.uniform(0, 0.004))
            try:
                sys.exit(len(os.read(0, 1)))
            except BlockingIOError:
                pass
sys.exit(any([os.wait()[1] for _ in calls]))
"#;

#[test]
fn freezes_end_beside_stores_writes_and_appends_to_one_file() {
    need::older_path();
    need::tools(&["python3"]);
    let _watchdog = Watchdog::minutes("freezes beside writers", 20);
    let Some(nodes) = Mounts::new("progress-freeze", 3) else { return };
    let logs = [0, 1, 2].map(|node| nodes.dir(node).join("log"));
    fs::write(&logs[0], [b' '; 8192]).unwrap();
    let watch = nodes.watch();
    let mut python = Command::new("python3");
    python.args(["-c", WRITERS]).args(&logs).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut writers = python.spawn().unwrap();
    assert_eq!(BufReader::new(writers.stdout.take().unwrap()).lines().take(4).count(), 4);
    let header = || {
        let mut bytes = [0; 8];
        File::open(&logs[2]).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };
    for turn in 0..need::amounts(20, 150, 1000) {
        let dir = nodes.dir(turn % 2);
        run(need::lunfs(), ["freeze".as_ref(), dir.as_os_str()]).ok();
        // This needs the file's glock, whose holder must have no page left to write back.
        assert_eq!(&header(), b"a store!");
        run(need::lunfs(), ["thaw".as_ref(), dir.as_os_str()]).ok();
    }
    assert!(writers.wait().unwrap().success());
    drop(watch);
    nodes.end();
}

/// Each role needs the inode lock or a locked page of another. A stall of seconds for each call exceeds the watchdog.
#[test]
fn direct_reads_and_writes_progress_beside_stores_to_a_mapping() {
    const PAGES: usize = 256;
    need::older_path();
    let _watchdog = Watchdog::minutes("direct I/O beside a mapping", 2);
    let Some(nodes) = Mounts::new("progress-direct", 1) else { return };
    let path = nodes.dir(0).join("file");
    fs::write(&path, vec![1; PAGES << 12]).unwrap();
    let unfinished = AtomicU64::new(6);
    thread::scope(|scope| {
        for role in 0..6 {
            let (path, unfinished) = (&path, &unfinished);
            scope.spawn(move || {
                let flags = if role % 3 == 0 { 0 } else { libc::O_DIRECT };
                let file = File::options().read(true).write(role % 3 != 1).custom_flags(flags).open(path).unwrap();
                let mapping = (role % 3 == 0).then(|| Mapping::shared(&file, PAGES << 12));
                let (mut rng, mut page) = (Rng::new(role), [1; 4096]);
                for turn in (1..).take_while(|_| unfinished.load(Ordering::Relaxed) > 0) {
                    let at = rng.index(PAGES) << 12;
                    match &mapping {
                        Some(mapping) => mapping.store(at, u64::MAX),
                        None if role % 3 == 1 => file.read_exact_at(&mut page, at as u64).unwrap(),
                        None => file.write_all_at(&page, at as u64).unwrap(),
                    }
                    assert!(!page.contains(&0));
                    unfinished.fetch_sub((turn == 200).into(), Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(1));
                }
            });
        }
    });
    nodes.end();
}
