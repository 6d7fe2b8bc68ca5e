//! Seeded simulation runs, each of which must preserve the invariants in `simulation/invariants`.
//!
//! `LUNFS_LOCK_SEEDS` sets the number of runs, and `LUNFS_LOCK_SEED` the first seed.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)] // A failed check panics.

use test_kit::seeds::{self, setting};

use crate::simulation;

/// Runs the selected seeds, and panics with the end of the timeline of the first one that violates an invariant.
fn run_seeds(
    test: &str,
    seeds: u64,
    run: impl Fn(u64, bool) -> simulation::Run,
    mut seen: impl FnMut(&simulation::Run),
) {
    for seed in seeds::from_env("LUNFS_LOCK", seeds) {
        let one = run(seed, false);
        seen(&one);
        if let Some(violation) = one.violation {
            let traced = run(seed, true);
            let lines: Vec<&str> = traced.timeline.lines().collect();
            let end = lines[lines.len().saturating_sub(usize::try_from(setting("LUNFS_LOCK_LINES", 60)).unwrap())..]
                .join("\n");
            panic!(
                "{end}\nseed {seed}: {violation}\nrepeat: LUNFS_LOCK_SEED={seed} LUNFS_LOCK_SEEDS=1 LUNFS_LOCK_LINES=1000 \
                 tests/run lock_simulation::{test}"
            );
        }
    }
}

#[test]
fn all_invariants_hold_under_faults() {
    let (mut runs, mut grants, mut glimpses, mut ranges) = (0, 0, 0, [0; 3]);
    run_seeds("all_invariants_hold_under", 1000, simulation::run, |run| {
        runs += 1;
        grants += run.grants;
        glimpses += run.glimpsed_values;
        ranges = std::array::from_fn(|answer| ranges[answer] + run.range_answers[answer]);
    });
    println!("{runs} worlds, {grants} grants, {glimpses} glimpses that told a value");
    println!("ranges: {} granted, {} refused because of a circle, {} other answers", ranges[0], ranges[1], ranges[2]);
}

#[test]
fn all_invariants_hold_with_footprints_and_successors() {
    let (mut runs, mut resumed) = (0, 0);
    run_seeds("all_invariants_hold_with", 1000, simulation::run_extended, |run| {
        runs += 1;
        resumed += run.resumed;
    });
    assert!(runs < 100 || resumed > runs / 10, "{resumed} reclaims succeeded in {runs} runs");
    println!("{resumed} reclaims succeeded in {runs} runs");
}

/// In this run, the predecessor is fenced just before its successor's reclaim and pending range request arrive.
#[test]
fn requests_behind_a_refused_reclaim_are_no_protocol_violation() {
    assert_eq!(simulation::run_extended(2_881_505_089, false).violation, None);
}

/// In this run, the probe of a successor's request reaches a master before the reclaimed range that closes the cycle.
#[test]
fn a_deadlock_through_a_reclaimed_range_is_found() {
    assert_eq!(simulation::run_extended(294_022_576, false).violation, None);
}

/// In this run, a holder of EX is offered a successor while its output `Evicted`, which stops it, is not yet polled.
#[test]
fn a_stopped_node_does_not_resume() {
    assert_eq!(simulation::run_extended(1_674_874_225, false).violation, None);
}

/// A member that also sends invalid messages is reported, and all invariants still hold.
#[test]
fn protocol_violations_are_reported_and_harmless() {
    let (mut runs, mut reported) = (0, 0);
    run_seeds("protocol_violations", 500, simulation::run_with_faulty_member, |run| {
        runs += 1;
        reported += u64::from(run.faulty_member_reported);
    });
    // It is not reported if it fails, or is the only member, before it has sent such a message.
    assert!(runs < 100 || reported > runs / 2, "named in {reported} of {runs} worlds");
    println!("named in {reported} of {runs} worlds");
}

#[test]
fn same_seed_gives_same_digest() {
    for seed in 1..20 {
        assert_eq!(simulation::run(seed, false).digest, simulation::run(seed, true).digest, "seed {seed}");
    }
}
