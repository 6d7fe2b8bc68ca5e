//! The cluster simulation, for `LUNFS_SIM_SEEDS` consecutive seeds from `LUNFS_SIM_SEED`.

use lunfs_sim::{Counts, regressions, run, run_crowded};
use parking_lot::Mutex;
use test_kit::seeds::{self, first_failure, setting};

#[test]
fn no_seed_breaks_a_guarantee() {
    let counts = Mutex::new(Counts::default());
    let failure = first_failure(seeds::from_env("LUNFS_SIM", 14), |seed| {
        let run = run(seed);
        counts.lock().add(&run.counts);
        run.violation
    });
    if let Some((seed, violation)) = failure {
        panic!("seed {seed}: {violation}\nreplay: cargo run -p lunfs-sim -- --seed {seed}");
    }
    let counts = counts.into_inner();
    println!("{counts}");
    for event in
        ["crashes", "pauses", "partitions", "power cuts", "rollbacks", "inode demotions", "evictions and withdrawals"]
    {
        assert!(counts.0.contains_key(event), "no run had {event}");
    }
}

#[test]
fn no_seed_breaks_a_guarantee_with_shipping() {
    let counts = Mutex::new(Counts::default());
    let failure = first_failure(seeds::from_env("LUNFS_SIM", 6), |seed| {
        let run = run_crowded(seed);
        counts.lock().add(&run.counts);
        run.violation
    });
    if let Some((seed, violation)) = failure {
        panic!("seed {seed}: {violation}\nreplay: cargo run -p lunfs-sim -- --crowded --seed {seed}");
    }
    let counts = counts.into_inner();
    println!("{counts}");
    assert!(counts.0["shipped changes"] * 50 > counts.0["operations"], "the nodes have hardly shipped");
}

#[test]
fn machines_with_failed_nodes_do_not_refuse_each_other_in_turn() {
    assert_eq!(regressions::mounts_in_turn(), None);
    mutant::enable("SameHostExitsNotReported");
    assert_eq!(regressions::mounts_in_turn().unwrap(), "each machine is refused because of the other");
}

#[test]
fn a_node_that_steps_aside_leaves_the_mtime_of_its_direct_writes() {
    for machine in 0..3 {
        assert_eq!(regressions::mtime_after_a_partition(machine), None, "machine {machine}");
    }
}

#[test]
fn a_seed_determines_the_trace() {
    let digests: Vec<u64> = (1..=setting("LUNFS_SIM_REPEATS", 2))
        .map(|seed| {
            // Another thread has other hash keys.
            let (first, second) = (run(seed), std::thread::spawn(move || run(seed)).join().unwrap());
            assert_eq!(first, second, "seed {seed}");
            first.digest
        })
        .collect();
    assert!(digests.windows(2).all(|pair| pair[0] != pair[1]), "the digest ignores the run");
}
