//! The cluster simulation, for `LUNFS_SIM_SECONDS` of consecutive seeds from `LUNFS_SIM_SEED`.

use std::time::{Duration, Instant};

use lunfs_sim::{Counts, first_seed, run};
use parking_lot::Mutex;
use test_kit::seeds::{first_failure, setting};

/// The seeds that a thread runs between two looks at the clock.
const BATCH: u64 = 8;

#[test]
fn no_seed_breaks_a_guarantee() {
    let (started, limit) = (Instant::now(), Duration::from_secs(setting("LUNFS_SIM_SECONDS", 120)));
    let (first, counts) = (first_seed("LUNFS_SIM_SEED"), Mutex::new(Counts::default()));
    let batch = BATCH * std::thread::available_parallelism().map_or(1, |threads| threads.get() as u64);
    let mut next = first;
    while started.elapsed() < limit || next - first < 50 {
        let failure = first_failure(next..next + batch, |seed| {
            let run = run(seed);
            counts.lock().add(&run.counts);
            run.violation
        });
        if let Some((seed, violation)) = failure {
            panic!("seed {seed}: {violation}\nreplay: cargo run -p lunfs-sim -- --seed {seed}");
        }
        next += batch;
    }
    let counts = counts.into_inner();
    println!("{} seeds: {counts}", next - first);
    for event in ["crashes", "pauses", "partitions", "power cuts", "inode demotions", "evictions and withdrawals"] {
        assert!(counts.0.contains_key(event), "no run had {event}");
    }
}

/// In this run, two machines without fencing each have a failed node, and their mounts do not overlap.
#[test]
fn machines_with_failed_nodes_do_not_refuse_each_other_in_turn() {
    assert_eq!(run(560).violation, None);
}

/// In this run, two evicted nodes resume under new names while a third is mounting.
#[test]
fn a_mount_does_not_replay_the_journal_of_a_resumed_peer() {
    assert_eq!(run(3453).violation, None);
}

#[test]
fn a_seed_determines_the_trace() {
    let digests: Vec<u64> = (1..=setting("LUNFS_SIM_REPEATS", 6))
        .map(|seed| {
            // Another thread has other hash keys.
            let (first, second) = (run(seed), std::thread::spawn(move || run(seed)).join().unwrap());
            assert_eq!(first, second, "seed {seed}");
            first.digest
        })
        .collect();
    assert!(digests.windows(2).all(|pair| pair[0] != pair[1]), "the digest ignores the run");
}
