//! A histogram of request latencies.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The upper bounds of the buckets. They are part of the control protocol.
pub const LATENCY_BOUNDS_US: [u32; 12] =
    [25, 100, 250, 1000, 2500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000];

/// Answered requests of one kind.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// Their total latency.
    pub seconds: f64,
    /// Their number in each bucket, not cumulative. The last bucket has no bound.
    pub buckets: Vec<u64>,
}

impl Latency {
    /// Counts a request.
    pub fn record(&mut self, latency: Duration) {
        self.seconds += latency.as_secs_f64();
        self.buckets.resize(LATENCY_BOUNDS_US.len() + 1, 0);
        let bucket =
            LATENCY_BOUNDS_US.iter().take_while(|bound| latency.as_nanos() > u128::from(**bound) * 1000).count();
        if let Some(count) = self.buckets.get_mut(bucket) {
            *count += 1;
        }
    }

    /// Their number.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_includes_its_bound() {
        let mut latency = Latency::default();
        [0, 25, 26, 10_000_001].into_iter().for_each(|us| latency.record(Duration::from_micros(us)));
        assert_eq!((latency.count(), latency.buckets), (4, vec![2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]));
    }
}
