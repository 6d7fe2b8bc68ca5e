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

use crate::world::Mode;
use crate::world::faults::Fault;
use crate::world::run::{Focus, play, play_in};
use crate::world::stalls::Release;

#[test]
fn the_cluster_survives_bad_days() {
    let seeds = seeds::from_env("LUNFS_CLUSTER", 200);
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let totals = std::sync::Mutex::new([0_u64; 5]);
    let failure = seeds::first_failure(seeds, |seed| {
        let outcome = play(seed, false);
        let mut totals = totals.lock().unwrap();
        let counts = [outcome.epochs, outcome.takeovers, outcome.resumed, outcome.stalls, outcome.steady_reads];
        *totals = std::array::from_fn(|index| totals[index] + counts[index]);
        outcome.failure
    });
    if let Some((seed, text)) = failure {
        println!("seed {seed}: {text}");
        let outcome = play(seed, true);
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

#[test]
fn machines_with_one_identity_are_told_apart() {
    let faults = &[Fault::Pause, Fault::HangingWrite];
    let focus =
        Focus { mode: Some(Mode::Nothing), faults, has_twins: true, has_split: false, release: Release::Current };
    for seed in 1..=20 {
        assert_eq!(play_in(seed, &focus, false).failure, None, "seed {seed}");
    }
}

#[test]
fn one_seed_is_one_run() {
    for seed in [3, 17] {
        let (once, again) = (play(seed, false), play(seed, true));
        assert_eq!(once.digest, again.digest, "seed {seed}");
    }
}
