//! The inodes that the kernel caches cost bounded memory and no space. `tests/bench-scale` has the full sizes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)] // A failed check panics.

use std::time::Duration;

use lunfs_tests::command::{bash, run, until};
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::watchdog::Watchdog;
use rustix::fs::{CWD, FileType, Mode, mknodat};

const WAIT: Duration = Duration::from_secs(60);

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
    until("the inodes are within the budget", WAIT, || cached_inodes(&mount) <= BUDGET);

    let (used, full) = (mount.memory().unwrap(), mount.peak_memory().unwrap());
    mount.evict_unused();
    // The 16,384 most recently used glocks stay, with their blocks.
    until("memory is returned", WAIT, || mount.memory().unwrap() < used - (8 << 20));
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
    until("the directories are freed", WAIT, || free() == before);
    nodes.end();
}
