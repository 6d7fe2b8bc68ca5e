//! Runs a simulation for many seeds.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The number in the environment variable `name`, or `default`.
#[must_use]
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// The first seed of every random test: 1, or `LUNFS_FIRST_SEED`, which `tests/run soak` draws.
#[must_use]
pub fn first() -> u64 {
    setting("LUNFS_FIRST_SEED", 1)
}

/// `{prefix}_SEEDS` seeds (default: `count`), starting at `{prefix}_SEED` (default: [`first`]).
#[must_use]
pub fn from_env(prefix: &str, count: u64) -> Range<u64> {
    let first = setting(&format!("{prefix}_SEED"), first());
    first..first + setting(&format!("{prefix}_SEEDS"), count)
}

/// The failure that `run` returns, or its panic.
pub(crate) fn or_panic(run: impl FnOnce() -> Option<String>) -> Option<String> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        Some(format!("panic: {}", text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message")))
    })
}

/// Calls `run` for each seed, on all CPUs, and returns the lowest seed that failed, with its failure. A panic is a
/// failure. No seed is started after a failure. `run` is called on new threads, so it must enable a mutant itself.
pub fn first_failure(seeds: Range<u64>, run: impl Fn(u64) -> Option<String> + Sync) -> Option<(u64, String)> {
    let (next, failures) = (AtomicU64::new(seeds.start), Mutex::new(Vec::new()));
    let work = || {
        while failures.lock().is_empty() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }
            let failure = or_panic(|| run(seed));
            failures.lock().extend(failure.map(|failure| (seed, failure)));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    failures.into_inner().into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_runs_once_if_none_fails() {
        let seen = Mutex::new(Vec::new());
        let record = |seed| {
            seen.lock().push(seed);
            None
        };
        assert_eq!(first_failure(5..100, record), None);
        seen.lock().sort_unstable();
        assert_eq!(seen.into_inner(), (5..100).collect::<Vec<_>>());
    }

    #[test]
    fn the_lowest_failing_seed_is_reported_even_if_it_panics() {
        let run = |seed| {
            assert!(seed != 40, "seed {seed} is bad");
            (seed > 40).then(String::new)
        };
        assert_eq!(first_failure(1..u64::MAX, run), Some((40, "panic: seed 40 is bad".to_owned())));
    }
}
