//! Seeded simulation runs, each of which must preserve the invariants in `simulation/invariants`.
//!
//! `LUNFS_LOCK_SEEDS` sets the number of runs, and `LUNFS_LOCK_SEED` the first seed.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, unreachable_pub)] // A failed check panics.

use test_kit::seeds::{self, setting};

use crate::simulation;

/// Runs the selected seeds, and panics with the end of the timeline of the first one that violates an invariant.
fn play(test: &str, seeds: u64, run: impl Fn(u64, bool) -> simulation::Run, mut seen: impl FnMut(&simulation::Run)) {
    for seed in seeds::from_env("LUNFS_LOCK", seeds) {
        let one = run(seed, false);
        seen(&one);
        if let Some(violation) = one.violation {
            let told = run(seed, true);
            let lines: Vec<&str> = told.timeline.lines().collect();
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
fn all_laws_hold_in_all_worlds() {
    let (mut worlds, mut grants, mut glimpses, mut ranges) = (0, 0, 0, [0; 3]);
    play("all_laws", 1000, simulation::run, |run| {
        worlds += 1;
        grants += run.grants;
        glimpses += run.glimpses_told;
        ranges = std::array::from_fn(|answer| ranges[answer] + run.range_answers[answer]);
    });
    println!("{worlds} worlds, {grants} grants, {glimpses} glimpses that told a value");
    println!("ranges: {} granted, {} refused because of a circle, {} other answers", ranges[0], ranges[1], ranges[2]);
}

#[test]
fn all_invariants_hold_with_footprints_and_successors() {
    let (mut worlds, mut resumed) = (0, 0);
    play("successors", 1000, simulation::run_extended, |run| {
        worlds += 1;
        resumed += run.resumed;
    });
    assert!(worlds < 100 || resumed > worlds / 10, "{resumed} reclaims succeeded in {worlds} runs");
    println!("{resumed} reclaims succeeded in {worlds} runs");
}

/// A member that also sends invalid messages is reported, and all invariants still hold.
#[test]
fn nonsense_of_a_member_is_named_and_harms_nobody() {
    let (mut worlds, mut named) = (0, 0);
    play("nonsense", 500, simulation::run_with_liar, |run| {
        worlds += 1;
        named += u64::from(run.liar_named);
    });
    // It is not reported if it fails, or is the only member, before it has sent such a message.
    assert!(worlds < 100 || named > worlds / 2, "named in {named} of {worlds} worlds");
    println!("named in {named} of {worlds} worlds");
}

#[test]
fn one_seed_is_one_run() {
    for seed in 1..20 {
        assert_eq!(simulation::run(seed, false).digest, simulation::run(seed, true).digest, "seed {seed}");
    }
}
