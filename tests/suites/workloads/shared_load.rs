//! Runs a mixed load on several nodes at once, with and without node failures.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

use std::fs::File;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use lunfs_tests::load::{History, Load, Rules, check_recovered, create_skeleton, read_found};
use lunfs_tests::mount::detach;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::watchdog::{Watchdog, step};

const THREADS: u64 = 2;
const RULES: Rules = Rules { unsynced_may_be_zero: false };

/// Starts a load on each node. Its threads continue from the end of `histories`.
fn start(nodes: &Mounts, histories: Vec<History>, rng: &mut Rng) -> Vec<Load> {
    let mut left = histories.into_iter();
    let mut load = |node: usize| {
        let own = left.by_ref().take(usize::try_from(THREADS).unwrap()).collect();
        Load::start(own, rng.next_u64(), &nodes.dir(node), u64::MAX)
    };
    (0..nodes.mounts.len()).map(&mut load).collect()
}

/// Ends the loads. All acknowledged operations must persist, except on the `victim`, where only synced ones must.
fn end(loads: Vec<Load>, victim: Option<usize>) -> Vec<History> {
    loads.iter().for_each(Load::expect_crash);
    let histories = loads.into_iter().enumerate().map(|(node, load)| (node, load.join()));
    let guaranteed = histories.map(|(node, mut histories)| {
        if Some(node) != victim {
            histories.iter_mut().for_each(History::all_acknowledged);
        }
        histories
    });
    guaranteed.flatten().collect()
}

/// Asserts that all nodes show the same tree, and that it has every change that `histories` guarantee.
fn compare(nodes: &Mounts, histories: &mut [History]) {
    let first = read_found(nodes.mounts[0].dir());
    for mount in &nodes.mounts[1..] {
        let found = read_found(mount.dir());
        let differing = first.iter().find(|(path, entry)| found.get(*path) != Some(*entry)).map(|(path, _)| path);
        assert!(first.len() == found.len() && differing.is_none(), "{}: {differing:?}", mount.dir().display());
    }
    check_recovered(histories, &first, RULES);
}

#[test]
fn nodes_killed_under_load_lose_no_synced_data() {
    let rounds = need::amounts(2, 4, 50);
    let _watchdog = Watchdog::minutes("nodes that die under load", need::amount(15, 120));
    let Some(mut nodes) = Mounts::new("shared-kill", 3) else { return };
    let _watch = nodes.watch();
    let seed = seed();
    println!("{rounds} rounds; repeat with LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut histories = create_skeleton(nodes.mounts[0].dir(), 3 * THREADS);
    let (mut operations, mut syncs, mut longest) = (0, 0, Duration::ZERO);
    for round in 0..rounds {
        let _step = step(&format!("round {round} of seed {seed}"));
        let loads = start(&nodes, histories, &mut rng);
        let target = rng.below(600);
        loads.iter().for_each(|load| load.wait_for(target));
        let victim = usize::try_from(rng.below(3)).unwrap();
        loads[victim].expect_crash();
        nodes.mounts.remove(victim).kill();
        // Operations that wait for a lock of the dead node resume once its journal is recovered.
        let killed = Instant::now();
        let survivors = || loads.iter().enumerate().filter(|(node, _)| *node != victim).map(|(_, load)| load);
        let goals: Vec<u64> = survivors().map(|load| load.counts().0 + 50).collect();
        survivors().zip(goals).for_each(|(load, goal)| load.wait_for(goal));
        longest = longest.max(killed.elapsed());
        for (more_operations, more_syncs) in loads.iter().map(Load::counts) {
            (operations, syncs) = (operations + more_operations, syncs + more_syncs);
        }
        histories = end(loads, Some(victim));
        detach(&nodes.dir(victim));
        let again = nodes.mount(victim);
        nodes.mounts.insert(victim, again);
        compare(&nodes, &mut histories);
    }
    println!(
        "{rounds} nodes killed: {operations} operations and {syncs} syncs acknowledged, none lost; all survivors had done 50 more \
         operations after {longest:?} at most"
    );
    assert!(syncs > rounds, "a load that never syncs proves nothing");
    nodes.end();
}

#[test]
fn five_nodes_work_concurrently() {
    let _watchdog = Watchdog::minutes("five nodes side by side", need::amount(10, 60));
    let Some(nodes) = Mounts::new("shared-load", 5) else { return };
    let _watch = nodes.watch();
    let seed = seed();
    println!("LUNFS_SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut histories = create_skeleton(nodes.mounts[0].dir(), 5 * THREADS);
    let (started, work) = (Instant::now(), Duration::from_secs(need::amount(0, 600)));
    let mut operations = 0;
    while operations == 0 || started.elapsed() < work {
        let loads = start(&nodes, histories, &mut rng);
        loads.iter().for_each(|load| load.wait_for(need::amount(300, 5000)));
        operations += loads.iter().map(|load| load.counts().0).sum::<u64>();
        histories = end(loads, None);
        compare(&nodes, &mut histories);
    }
    println!("{operations} operations in {:?}", started.elapsed());
    nodes.end();
}

/// The nodes contend for the last free blocks, for files in the same directory.
#[test]
fn nodes_that_fill_a_volume_from_one_directory_do_not_hang() {
    let _watchdog = Watchdog::minutes("a small volume", need::amount(10, 30));
    let Some(nodes) = Mounts::sized("shared-small", 2, "200M") else { return };
    let _watch = nodes.watch();
    let free = rustix::fs::statvfs(nodes.dir(0)).unwrap().f_bavail * 4096;
    let large = File::create(nodes.dir(0).join("large")).unwrap();
    rustix::fs::fallocate(&large, rustix::fs::FallocateFlags::empty(), 0, free - (40 << 20)).unwrap();
    for _ in 0..need::amounts(3, 8, 60) {
        nodes.all(|node, dir| {
            let files = (0..).map(|number| dir.join(format!("{node}-{number}")));
            let error = files.map(|path| std::fs::write(path, vec![1; 1 << 20])).find_map(Result::err);
            assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
        });
        for entry in std::fs::read_dir(nodes.dir(0)).unwrap().map(Result::unwrap) {
            if entry.file_name() != "large" {
                std::fs::remove_file(entry.path()).unwrap();
            }
        }
    }
    drop(large);
    nodes.end();
}
