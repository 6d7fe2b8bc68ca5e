//! Measures how many scattered writes the disk completes in a second.

use std::time::Duration;

/// A batch that takes this long replaces the estimate, and a shorter one changes it in proportion. The estimate thus
/// falls at once, but a burst that the disk allows above its limit raises it little.
const WINDOW: Duration = Duration::from_millis(250);
/// The rate that is assumed at first, which is that of a small cloud disk, and the range of the estimate.
const INITIAL: usize = 500;
const MIN: usize = 128;
const MAX: usize = 1_000_000;

/// Write requests per second.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestRate(usize);

impl Default for RequestRate {
    fn default() -> Self {
        Self(INITIAL)
    }
}

impl RequestRate {
    pub(super) fn note(&mut self, requests: usize, took: Duration) {
        let in_window = self.requests_in(WINDOW.saturating_sub(took)).saturating_add(requests);
        let rate = in_window as u128 * 1_000_000 / took.max(WINDOW).as_micros();
        self.0 = usize::try_from(rate).unwrap_or(MAX).clamp(MIN, MAX);
    }

    pub(super) const fn time_of(self, requests: usize) -> Duration {
        Duration::from_micros((requests as u64).saturating_mul(1_000_000) / self.0 as u64)
    }

    pub(super) fn requests_in(self, time: Duration) -> usize {
        usize::try_from(time.as_micros().saturating_mul(self.0 as u128) / 1_000_000).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn rate_rises_with_sustained_speed_and_falls_with_one_slow_batch() {
        let mut rate = RequestRate::default();
        rate.note(32, Duration::from_micros(100));
        assert!(rate.requests_in(SECOND) < 700, "one burst has raised it to {rate:?}");
        for _ in 0..30 {
            rate.note(250, Duration::from_millis(50));
        }
        assert!((4900..=5000).contains(&rate.requests_in(SECOND)), "{rate:?}");
        rate.note(250, Duration::from_millis(500));
        assert_eq!(rate.time_of(500), SECOND);
    }
}
