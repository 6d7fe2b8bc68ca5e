//! Cached inodes cost bounded memory and no space, and large files block no stat. `tests/bench/scale` has full sizes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, fallocate, mknodat};

const WAIT_MAX: Duration = Duration::from_secs(60);

fn cached_inodes(mount: &Mount) -> u64 {
    let status = run(need::lunfs(), ["status", "--json", mount.dir().to_str().unwrap()]).ok().stdout;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    status["volumes"][mount.dir().to_str().unwrap()]["cached_inodes"].as_u64().unwrap()
}

#[test]
fn inodes_stay_within_the_budget_and_their_eviction_returns_memory() {
    const BUDGET: u64 = 16_384 + 16 * 736;
    let _watchdog = Watchdog::minutes("inode budget", 5);
    let Some(mut nodes) = Mounts::sized("scale-inodes", 1, "1G") else { return };
    nodes.mounts.remove(0).umount();
    let mount = nodes.mount_with(0, "cache=16M");

    for dir in (0..BUDGET / 450).map(|number| mount.path(&number.to_string())) {
        std::fs::create_dir(&dir).unwrap();
        (0..500).for_each(|number| {
            mknodat(CWD, dir.join(number.to_string()), FileType::RegularFile, Mode::RUSR, 0).unwrap()
        });
    }
    until("the inodes are within the budget", WAIT_MAX, || cached_inodes(&mount) <= BUDGET);

    let (used, full) = (mount.memory().unwrap(), mount.peak_memory().unwrap());
    // Without `PRUNE`, the daemon has had all unused inodes evicted when they exceeded the budget.
    let used = if need::linux() < (6, 18) { full } else { used };
    mount.evict_unused();
    // The 16,384 most recently used glocks stay, with their blocks.
    until("memory is returned", WAIT_MAX, || mount.memory().unwrap() < used - (8 << 20));
    assert!(mount.peak_memory().unwrap() < full + (16 << 20), "{full} bytes, then {:?}", mount.peak_memory());
    mount.umount();
}

#[test]
fn deleted_directories_are_freed_although_a_peer_has_dentries_in_them() {
    let _watchdog = Watchdog::minutes("cached directories", 3);
    let Some(nodes) = Mounts::new("scale-directories", 2) else { return };
    let free = || rustix::fs::statvfs(nodes.dir(0)).unwrap().f_bfree;
    let before = free();
    let script = r#"mkdir -p "$1"/site/{1..50}/sub; for dir in "$2"/site/{1..50}{,/sub}; do [ ! -e "$dir/x" ]; done"#;
    bash(script, [nodes.dir(0), nodes.dir(1)]).ok();
    std::fs::remove_dir_all(nodes.dir(0).join("site")).unwrap();
    until("the directories are freed", WAIT_MAX, || free() == before);
    nodes.end();
}

#[test]
fn stat_on_any_node_returns_during_a_long_truncation() {
    let _watchdog = Watchdog::minutes("truncation", 3);
    let Some(nodes) = Mounts::sized("scale-truncation", 2, "3G") else { return };
    for observer in [0, 1] {
        let file = std::fs::File::create(nodes.dir(0).join("large")).unwrap();
        until("a stat sees a part of the blocks", WAIT_MAX, || {
            fallocate(&file, FallocateFlags::empty(), 0, 1 << 30).unwrap();
            std::thread::scope(|scope| {
                let truncation = scope.spawn(|| file.set_len(0).unwrap());
                std::iter::repeat_with(|| std::fs::metadata(nodes.dir(observer).join("large")).unwrap())
                    .take_while(|_| !truncation.is_finished())
                    .any(|found| found.len() == 0 && found.blocks() > 1 << 16)
            })
        });
    }
    nodes.end();
}
