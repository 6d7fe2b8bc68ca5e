//! Bad days of a cluster, played from seeds.
//!
//! `LUNFS_CLUSTER_SEED`: the first seed. `LUNFS_CLUSTER_SEEDS`: how many. A seed that fails is played again with a timeline.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    unreachable_pub
)] // a test

mod world;

use world::Mode;
use world::faults::Fault;
use world::run::{Focus, play, play_in};
use world::stalls::Release;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name}: not a number")))
}

#[test]
fn the_cluster_survives_bad_days() {
    let first = setting("LUNFS_CLUSTER_SEED", 1);
    let count = setting("LUNFS_CLUSTER_SEEDS", 1000);
    let threads = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let failed = std::sync::Mutex::new(None::<(u64, String)>);
    let totals = std::sync::Mutex::new([0_u64; 4]);
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let (failed, totals) = (&failed, &totals);
            scope.spawn(move || {
                for seed in (first..first + count).filter(|seed| seed % threads == thread) {
                    if failed.lock().unwrap().is_some() {
                        return;
                    }
                    let outcome = play(seed, false);
                    let mut totals = totals.lock().unwrap();
                    let counts = [outcome.epochs, outcome.takeovers, outcome.resumed, outcome.stalls];
                    *totals = std::array::from_fn(|index| totals[index] + counts[index]);
                    if let Some(text) = outcome.failure {
                        failed.lock().unwrap().get_or_insert((seed, text));
                    }
                }
            });
        }
    });
    let failure = failed.lock().unwrap().take();
    if let Some((seed, text)) = failure {
        let outcome = play(seed, true);
        let tail = outcome.timeline.len().saturating_sub(setting("LUNFS_CLUSTER_LINES", 150) as usize);
        for line in &outcome.timeline[tail..] {
            println!("{line}");
        }
        panic!(
            "seed {seed}: {text}\nrepeat: LUNFS_CLUSTER_SEED={seed} LUNFS_CLUSTER_SEEDS=1 cargo test -p cluster --test \
             cluster_sim the_cluster"
        );
    }
    let [epochs, takeovers, resumed, stalls] = *totals.lock().unwrap();
    println!("{count} seeds from {first}: {epochs} epochs, {takeovers} journals recovered");
    println!("{resumed} nodes resumed, {stalls} routine stalls");
    assert!(count < 500 || resumed > 0 && stalls > 0, "a part of the simulation never ran");
}

/// Worlds in which something was found. A change of the simulation gives a seed another meaning; what can be told by hand is
/// in `membership_rules.rs`.
const FOUND: &[u64] = &[4880, 5112, 8004, 9053, 9679, 11221, 12604, 15_962, 46_847, 62_384, 63_939, 200_442];

#[test]
fn what_was_found_once_does_not_come_back() {
    for seed in FOUND {
        assert_eq!(play_in(*seed, &Focus::default(), false).failure, None, "seed {seed}");
    }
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
