//! Creates, lists, stats and removes very many files in one directory, in bounded memory. Readdir returns each name
//! exactly once, also while other files are created and removed.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use lunfs_tests::mount::Mount;
use lunfs_tests::need;
use lunfs_tests::rng::mix;
use lunfs_tests::scratch::Scratch;
use lunfs_tests::volume::Volume;
use lunfs_tests::watchdog::{Watchdog, step};

/// The limit of the daemon's peak memory, in bytes.
const MEMORY_MAX: u64 = 600 << 20;

/// A file name. The lengths vary, and the order of the indices is unrelated to that of the hashes.
fn name(index: u64) -> String {
    let padding = "-".repeat((mix(index) % 20) as usize);
    format!("file{padding}{index:07}")
}

/// Runs `act` for each index below `count` on two threads, and prints the time per call.
fn timed_for_each(what: &str, count: u64, act: impl Fn(u64) + Sync) {
    let _step = step(what);
    let started = Instant::now();
    let next = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= count {
                        return;
                    }
                    act(index);
                }
            });
        }
    });
    report(what, count, started);
}

fn report(what: &str, count: u64, started: Instant) {
    let took = started.elapsed();
    println!("{what}: {count} in {:.1} s, {:.1} µs each", took.as_secs_f64(), took.as_secs_f64() * 1e6 / count as f64);
}

/// Returns all names, and asserts that none is listed twice.
fn list(dir: &Path) -> HashSet<String> {
    let mut seen = HashSet::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(seen.insert(name.clone()), "{name} is listed twice");
    }
    seen
}

/// Lists the directory while threads create and remove other files. Each permanent name must appear exactly once.
fn list_during_changes(dir: &Path, count: u64) {
    let _step = step("listing while others come and go");
    let done = AtomicBool::new(false);
    let changes = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for thread in 0..2 {
            let (done, changes) = (&done, &changes);
            scope.spawn(move || {
                let mut round = 0_u64;
                while !done.load(Ordering::Relaxed) {
                    // More at once than a leaf holds, so that leaves split under the reader.
                    let names: Vec<String> = (0..400).map(|n| format!("passing-{thread}-{round}-{n}")).collect();
                    for name in &names {
                        File::create(dir.join(name)).unwrap();
                    }
                    for name in &names {
                        std::fs::remove_file(dir.join(name)).unwrap();
                    }
                    changes.fetch_add(800, Ordering::Relaxed);
                    round += 1;
                }
            });
        }
        for pass in 0..3 {
            let started = Instant::now();
            let before = changes.load(Ordering::Relaxed);
            let mut seen = HashSet::new();
            for entry in std::fs::read_dir(dir).unwrap() {
                let name = entry.unwrap().file_name().into_string().unwrap();
                // Readdir guarantees exactly one entry only for names that exist during the whole listing.
                if !name.starts_with("passing-") {
                    assert!(seen.insert(name.clone()), "{name} is listed twice");
                }
            }
            let missing = (0..count).map(name).find(|name| !seen.contains(name));
            assert_eq!((seen.len() as u64, missing), (count, None), "pass {pass}");
            report("listed meanwhile", count, started);
            if pass == 2 {
                lunfs_tests::command::until("others have come and gone", std::time::Duration::from_secs(120), || {
                    changes.load(Ordering::Relaxed) > before.max(800)
                });
            }
        }
        done.store(true, Ordering::Relaxed);
    });
    println!("{} names were created or removed meanwhile", changes.load(Ordering::Relaxed));
}

#[test]
fn many_files_in_one_directory() {
    need::root_and_fuse();
    need::tools(&["fsck.gfs2"]);
    let count: u64 = need::amounts(3000, 25_000, 1_000_000);
    let _watchdog = Watchdog::minutes("big_directory", need::amount(15, 120));
    let scratch = Scratch::new("big-directory");
    let volume = Volume::make(scratch.path("volume.img"), need::amount("1G", "12G"), &["-j", "1", "-J", "64M"]);
    let mnt = scratch.path("mnt");
    let mut peak = 0;
    let mut end = |mount: Mount| {
        peak = mount.peak_memory().unwrap_or(0).max(peak);
        mount.umount();
        volume.assert_clean();
    };

    let mount = Mount::new(&volume, &mnt, "single");
    let dir = mnt.join("many");
    std::fs::create_dir(&dir).unwrap();
    let path = |index: u64| dir.join(name(index));
    timed_for_each("created", count, |index| drop(File::create_new(path(index)).unwrap()));
    list_during_changes(&dir, count);
    end(mount);

    let mount = Mount::new(&volume, &mnt, "single");
    let started = Instant::now();
    assert_eq!(list(&dir).len() as u64, count);
    report("listed", count, started);
    end(mount);

    let mount = Mount::new(&volume, &mnt, "single");
    timed_for_each("statted", count, |index| assert!(path(index).symlink_metadata().unwrap().is_file()));
    let inodes: HashSet<u64> = (0..count.min(20_000)).map(|index| path(index).metadata().unwrap().ino()).collect();
    assert_eq!(inodes.len() as u64, count.min(20_000), "two names share an inode");
    timed_for_each("removed", count, |index| std::fs::remove_file(path(index)).unwrap());
    assert_eq!(list(&dir).len(), 0);
    std::fs::remove_dir(&dir).unwrap();
    end(mount);

    println!("peak memory of the daemon: {} MiB", peak >> 20);
    assert!(peak < MEMORY_MAX, "the daemon took {} MiB", peak >> 20);
}

/// The kernel must not serve a later readdir from the cached entries that an earlier, unfinished one has read.
#[test]
fn readdir_sees_files_created_before_it_began() {
    let _watchdog = Watchdog::minutes("two listings", 10);
    need::root_and_fuse();
    let scratch = Scratch::new("listings");
    let volume = Volume::make(scratch.path("volume.img"), "128M", &["-j", "1", "-J", "8M"]);
    for options in ["single", "single,transport=fuser", "node=one"] {
        let mount = Mount::new(&volume, &scratch.path("mnt"), options);
        let dir = mount.path("dir");
        // The later mounts reuse the directory.
        if std::fs::create_dir(&dir).is_ok() {
            (0..10_000).for_each(|number| drop(File::create(dir.join(name(number))).unwrap()));
        }
        let mut early = std::fs::read_dir(&dir).unwrap();
        assert_eq!(early.by_ref().take(8000).count(), 8000);
        let new: Vec<String> = (0..50).map(|number| format!("new{number}")).collect();
        new.iter().for_each(|name| drop(File::create(dir.join(name)).unwrap()));
        let mut late = std::fs::read_dir(&dir).unwrap();
        let first = late.next().unwrap().unwrap();
        assert!(early.count() >= 2000);
        let names: HashSet<_> =
            std::iter::once(first).chain(late.map(|entry| entry.unwrap())).map(|entry| entry.file_name()).collect();
        assert!(new.iter().all(|name| names.contains(std::ffi::OsStr::new(name))), "{options}: names are missing");
        new.iter().for_each(|name| std::fs::remove_file(dir.join(name)).unwrap());
        mount.umount();
    }
}
