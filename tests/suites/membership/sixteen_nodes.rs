//! Sixteen nodes on one image: all of them work, and then read little while idle.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::OpenOptions;
use std::io::Write;
use std::time::{Duration, Instant};

use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::watchdog::{Watchdog, step};

const NODES: usize = 16;
const ROUNDS: usize = 3;
/// Twice a second, an idle node reads the slots of all members, its own slot again, and an eighth of the join requests.
const IDLE_BYTES_PER_SECOND_MAX: u128 = 2 * (17 * 20 + 32) * 1024;

fn content(node: usize, round: usize) -> Vec<u8> {
    format!("{node} {round}\n").repeat(2000).into_bytes()
}

/// The bytes that the daemon has requested from block devices.
fn read_bytes(mount: &Mount) -> u128 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", mount.pid().unwrap())).unwrap();
    io.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

/// Bytes per second over at least four seconds. The interval may include one more heartbeat than its share.
fn read_rate(mount: &Mount) -> u128 {
    let (began, before) = (Instant::now(), read_bytes(mount));
    std::thread::sleep(Duration::from_secs(4));
    (read_bytes(mount) - before) * 1000 / (began.elapsed().as_millis() + 600)
}

#[test]
fn sixteen_nodes_work_on_one_volume_and_read_little_when_idle() {
    let _watchdog = Watchdog::minutes("sixteen nodes", 10);
    // The smallest volume with the large cluster area.
    let Some(nodes) = Mounts::sized("nodes-sixteen", NODES, "1G") else { return };
    nodes.all(|node, dir| {
        let mut log = OpenOptions::new().create(true).append(true).open(dir.join("log")).unwrap();
        for round in 0..ROUNDS {
            let temporary = dir.join(format!("{node}.new"));
            std::fs::write(&temporary, content(node, round)).unwrap();
            std::fs::rename(temporary, dir.join(node.to_string())).unwrap();
            log.write_all(format!("{node} {round}\n").as_bytes()).unwrap();
        }
        log.sync_all().unwrap();
    });
    let mut records: Vec<String> =
        (0..NODES).flat_map(|node| (0..ROUNDS).map(move |round| format!("{node} {round}"))).collect();
    records.sort_unstable();
    nodes.all(|reader, dir| {
        for node in 0..NODES {
            let is_current = std::fs::read(dir.join(node.to_string())).unwrap() == content(node, ROUNDS - 1);
            assert!(is_current, "node {reader} reads other data than node {node} wrote");
        }
        let log = std::fs::read_to_string(dir.join("log")).unwrap();
        let mut found: Vec<&str> = log.lines().collect();
        found.sort_unstable();
        assert_eq!(found, records, "on node {reader}");
    });

    let _step = step("waiting for idle reads");
    // Reads are ordinary for a few seconds after a join, and whenever a busy machine delays a heartbeat.
    let mut rates = Vec::new();
    while rates.last().is_none_or(|rate| *rate > IDLE_BYTES_PER_SECOND_MAX) {
        assert!(rates.len() < 30, "an idle node reads {rates:?} bytes per second");
        rates.push(read_rate(&nodes.mounts[0]));
    }
    println!("idle reads: {rates:?} bytes per second");
    nodes.end_at_once();
}
