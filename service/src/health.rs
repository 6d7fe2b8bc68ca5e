//! Decides whether failed health checks warrant a restart. A state machine without I/O or a clock.

use std::time::Duration;

use cluster::id::{Span, Tick};

/// A check that takes longer has failed.
pub(crate) const CHECK_TIMEOUT: Span = Span::ms(5000);
/// This number of consecutive failures restarts the service.
const FAILURES_MAX: u32 = 3;
/// A check that ends this soon after a stall may have been delayed by it.
const STALL_GRACE: Span = Span::ms(2000).plus(CHECK_TIMEOUT);
/// A longer gap between two observations means that the host or the daemon was paused.
const PAUSE_MIN: Span = Span::ms(1500);

/// The health of one instance of a service.
#[derive(Debug)]
pub(crate) struct Health {
    failures: u32,
    /// The beginning of the start grace period, unless a check has passed.
    starting_since: Option<Tick>,
    has_checked: bool,
    stalled_at: Option<Tick>,
    observed_at: Tick,
}

impl Health {
    pub(crate) const fn new(now: Tick) -> Self {
        Self { failures: 0, starting_since: Some(now), has_checked: false, stalled_at: None, observed_at: now }
    }

    /// Records whether the volume is stalled. Call it several times a second, and before [`Self::on_check`].
    pub(crate) fn observe(&mut self, is_stalled: bool, now: Tick) {
        if is_stalled || now.since(self.observed_at) >= PAUSE_MIN {
            self.stalled_at = Some(now);
            self.failures = 0;
            self.starting_since = self.starting_since.and(Some(now));
        }
        self.observed_at = now;
    }

    /// Records the result of a check, and returns whether the service has failed. Until the first success, failures do
    /// not count for `start_timeout`.
    pub(crate) fn on_check(&mut self, has_passed: bool, start_timeout: Duration, now: Tick) -> bool {
        // The checks of a unit begin only when systemd has started it.
        if !std::mem::replace(&mut self.has_checked, true) {
            self.starting_since = Some(now);
        }
        let is_excused =
            self.starting_since.is_some_and(|since| Duration::from_micros(now.since(since).0) < start_timeout)
                || self.stalled_at.is_some_and(|at| now.since(at) < STALL_GRACE);
        if has_passed {
            self.failures = 0;
            self.starting_since = None;
        } else if !is_excused {
            self.failures = self.failures.saturating_add(1);
        }
        self.failures >= FAILURES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second at which the service fails, with one observation and one check per listed second.
    fn fails_at(
        seconds: impl Iterator<Item = u64>,
        passes: impl Fn(u64) -> bool,
        is_stalled: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let mut health = Health::new(Tick(0));
        seconds.into_iter().find(|second| {
            let now = Tick(second * 1_000_000);
            health.observe(is_stalled(*second), now);
            health.on_check(passes(*second), Duration::from_secs(30), now)
        })
    }

    #[test]
    fn the_grace_period_begins_with_the_first_check() {
        let (mut health, second) = (Health::new(Tick(0)), |second: u64| Tick(second * 1_000_000));
        assert_eq!((40..100).find(|now| health.on_check(false, Duration::from_secs(30), second(*now))), Some(72));
    }

    #[test]
    fn only_three_consecutive_failures_fail_the_service() {
        assert_eq!(fails_at(0..100, |second| second < 10, |_| false), Some(12));
        assert_eq!(fails_at(0..100, |second| second % 3 == 0, |_| false), None);
    }

    #[test]
    fn a_starting_service_gets_a_grace_period_after_the_last_stall() {
        assert_eq!(fails_at(0..200, |_| false, |_| false), Some(32));
        assert_eq!(fails_at(0..200, |_| false, |second| second <= 50), Some(82));
    }

    #[test]
    fn failures_during_and_right_after_a_stall_or_pause_do_not_count() {
        assert_eq!(fails_at(0..200, |second| second < 10, |second| (12..=80).contains(&second)), Some(89));
        assert_eq!(fails_at((0..12).chain(17..100), |second| second < 10, |_| false), Some(26));
    }
}
