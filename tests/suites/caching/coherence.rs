//! Tests that concurrent operations of several nodes on the same names and files are linearizable: no result is stale,
//! and no change is lost.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use lunfs_tests::coherence::{Workload, run_workload};
use lunfs_tests::mount::Mount;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::rng::seed;
use lunfs_tests::watchdog::Watchdog;

fn assert_linearizable(count: usize, workers: usize) {
    // Cached writes are not atomic, so a rare history on the older path is not linearizable. CI must be repeatable.
    need::undrawn_path();
    let _watchdog = Watchdog::minutes("a history of several nodes", need::amount(10, 120));
    let Some(nodes) = Mounts::new("coherence", count) else { return };
    let _watch = nodes.watch();
    let dirs: Vec<&Path> = nodes.mounts.iter().map(Mount::dir).collect();
    let (seed, mut operations) = (seed(), 0);
    println!("LUNFS_SEED={seed}");
    let rounds = std::env::var("LUNFS_COHERENCE_ROUNDS").ok().map(|text| text.parse().unwrap());
    for round in 0..rounds.unwrap_or_else(|| need::amount(1, 50)) {
        let amount = need::amounts(300, 600, 20_000 / (count * workers));
        let workload = Workload { seed: seed ^ round, workers, operations: amount };
        operations +=
            run_workload(&dirs, &format!("round{round}"), workload).unwrap_or_else(|violation| panic!("{violation}"));
        println!("{operations} operations of {count} nodes have an order");
    }
    nodes.end();
}

#[test]
fn two_nodes_see_one_filesystem() {
    assert_linearizable(2, 2);
}

#[test]
fn three_nodes_see_one_filesystem() {
    assert_linearizable(3, 1);
}

#[test]
fn five_nodes_see_one_filesystem() {
    assert_linearizable(5, 1);
}

#[test]
fn eight_nodes_see_one_filesystem() {
    assert_linearizable(8, 1);
}

/// A change that a node makes in `dir`, which has the one-byte file `name`, and a check that must pass on every node
/// afterwards.
type Change = (fn(&Path), fn(&Path) -> bool);

const CHANGES: [Change; 5] = [
    (
        |dir| std::fs::remove_file(dir.join("name")).unwrap(),
        |dir| dir.join("name").metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound),
    ),
    (
        |dir| std::fs::rename(dir.join("name"), dir.join("other")).unwrap(),
        |dir| !dir.join("name").exists() && dir.join("other").exists(),
    ),
    (
        |dir| File::options().write(true).open(dir.join("name")).unwrap().set_len(100).unwrap(),
        |dir| dir.join("name").metadata().unwrap().len() == 100,
    ),
    (
        |dir| std::fs::set_permissions(dir.join("name"), Permissions::from_mode(0o600)).unwrap(),
        |dir| dir.join("name").metadata().unwrap().mode() & 0o777 == 0o600,
    ),
    (
        |dir| {
            std::fs::write(dir.join("new"), "two").unwrap();
            std::fs::rename(dir.join("new"), dir.join("name")).unwrap();
        },
        |dir| std::fs::read(dir.join("name")).unwrap() == b"two",
    ),
];

/// After a readdir the kernel caches dentries and attributes for a short time. A peer's change within that time must
/// still be visible.
#[test]
fn a_peers_change_is_seen_right_after_a_readdir() {
    let _watchdog = Watchdog::minutes("changes after a listing", need::amount(10, 60));
    let Some(nodes) = Mounts::new("listed", 2) else { return };
    for round in 0..need::amount(3, 100) {
        for (number, (change, is_seen)) in CHANGES.iter().enumerate() {
            let name = format!("dir{round}-{number}");
            // The node that lists the directory has created it in some cases, and its peer in the others.
            let (lister, creator) = (nodes.dir(round % 2).join(&name), nodes.dir((round + number) % 2).join(&name));
            std::fs::create_dir(&creator).unwrap();
            std::fs::write(creator.join("name"), "1").unwrap();
            for entry in std::fs::read_dir(&lister).unwrap() {
                assert_eq!(entry.unwrap().metadata().unwrap().len(), 1);
            }
            change(&nodes.dir((round + 1) % 2).join(&name));
            assert!(is_seen(&lister), "round {round}: change {number} is not seen");
        }
    }
    nodes.end();
}

/// A node lists files and renames them into a spool directory. The kernel moves each cached dentry along with its
/// timeout, so a peer's change of the new name must invalidate it.
#[test]
fn a_peers_replacement_of_a_listed_and_renamed_file_is_seen() {
    let _watchdog = Watchdog::minutes("changes after a move", need::amount(10, 60));
    let Some(nodes) = Mounts::new("moved", 2) else { return };
    let (mover, replacer) = (nodes.dir(0), nodes.dir(1));
    std::fs::create_dir(mover.join("queue")).unwrap();
    for round in 0..need::amount(5, 100) {
        let staging = mover.join(format!("staging{round}"));
        std::fs::create_dir(&staging).unwrap();
        std::fs::write(staging.join("file"), "old").unwrap();
        assert_eq!(
            std::fs::read_dir(&staging).unwrap().map(|entry| entry.unwrap().metadata().unwrap().len()).sum::<u64>(),
            3
        );
        std::fs::rename(staging.join("file"), mover.join("queue/file")).unwrap();
        std::fs::rename(replacer.join("queue/file"), replacer.join(format!("queue/{round}"))).unwrap();
        std::fs::write(replacer.join("queue/file"), "new").unwrap();
        assert_eq!(std::fs::read_to_string(mover.join("queue/file")).unwrap(), "new", "round {round}");
    }
    nodes.end();
}
