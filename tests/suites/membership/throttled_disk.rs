//! Heartbeats on a disk whose bandwidth all nodes share.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::Write;

use lunfs_tests::command::run;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::nodes::Io;
use lunfs_tests::watchdog::Watchdog;
use lunfs_tests::{data, need};

#[test]
fn heavy_writes_to_a_throttled_disk_suspend_no_node() {
    const FILE_BYTES: usize = 16 << 20;
    let _watchdog = Watchdog::minutes("heavy writes to a throttled disk", 5);
    let Some(nodes) = Mounts::apart("throttled-disk", 2) else { need::skip("needs lunfs") };
    let content = |node: usize| data::bytes(node as u64, 0, FILE_BYTES);
    nodes.all(|node, dir| {
        let mut file = File::create(dir.join(node.to_string())).unwrap();
        let bytes = content(node);
        nodes.hosts()[node].disk().set(Io::Throttled { bytes_per_second: 4 << 20 });
        file.write_all(&bytes).unwrap();
        file.sync_all().unwrap();
    });
    nodes.hosts().heal_all();
    let dirs = [nodes.dir(0), nodes.dir(1)];
    assert!(std::fs::read(dirs[0].join("1")).unwrap() == content(1));
    assert!(std::fs::read(dirs[1].join("0")).unwrap() == content(0));
    let events = run(need::lunfs(), ["events".as_ref(), nodes.volume().image().as_os_str()]).ok().stdout;
    assert!(
        events.contains("node1 joined") && !events.contains("suspended") && !events.contains("evicted"),
        "{events}"
    );
    nodes.end();
}
