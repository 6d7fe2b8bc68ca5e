//! Runs the membership simulation with random faults, drawn from seeds.
//!
//! `LUNFS_CLUSTER_SEED` is the first seed, and `LUNFS_CLUSTER_SEEDS` their number. A failed seed runs again with a
//! timeline.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    unreachable_pub
)] // a test

use test_kit::seeds::{self, setting};

use crate::simulation::FenceMode;
use crate::simulation::faults::Fault;
use crate::simulation::run::{Focus, run_focused, run_seed};

#[test]
fn the_cluster_survives_random_faults() {
    let seeds = seeds::from_env("LUNFS_CLUSTER", 200);
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let totals = std::sync::Mutex::new([0_u64; 5]);
    let failure = seeds::first_failure(seeds, |seed| {
        let outcome = run_seed(seed, false);
        let mut totals = totals.lock().unwrap();
        let counts = [outcome.epochs, outcome.takeovers, outcome.resumed, outcome.stalls, outcome.steady_reads];
        *totals = std::array::from_fn(|index| totals[index] + counts[index]);
        outcome.failure
    });
    if let Some((seed, text)) = failure {
        println!("seed {seed}: {text}");
        let outcome = run_seed(seed, true);
        let tail = outcome.timeline.len().saturating_sub(setting("LUNFS_CLUSTER_LINES", 150) as usize);
        for line in &outcome.timeline[tail..] {
            println!("{line}");
        }
        panic!(
            "seed {seed}: {text}\nrepeat: LUNFS_CLUSTER_SEED={seed} LUNFS_CLUSTER_SEEDS=1 tests/run cluster_sim::the_cluster"
        );
    }
    let [epochs, takeovers, resumed, stalls, steady_reads] = *totals.lock().unwrap();
    println!("{count} seeds from {first}: {epochs} epochs, {takeovers} journals recovered");
    println!("{resumed} nodes resumed, {stalls} routine stalls, {steady_reads} steady reads");
    assert!(count < 200 || resumed > 0 && stalls > 0 && steady_reads > 0, "a part of the simulation never ran");
}

/// In this run a node resumes, begins a recovery, and is paused before its next heartbeat.
#[test]
fn the_watchdog_stays_armed_while_a_node_resumes() {
    assert_eq!(run_seed(758_144_567, false).failure, None);
}

#[test]
fn machines_with_the_same_identity_are_distinguished() {
    let faults = &[Fault::Pause, Fault::HangingWrite];
    let focus = Focus { mode: Some(FenceMode::Nothing), faults, has_twins: true, has_split: false };
    for seed in 1..=20 {
        assert_eq!(run_focused(seed, &focus, false).failure, None, "seed {seed}");
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in [3, 17] {
        let (once, again) = (run_seed(seed, false), run_seed(seed, true));
        assert_eq!(once.digest, again.digest, "seed {seed}");
    }
}
