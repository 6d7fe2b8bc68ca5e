//! Busy-polls for the next request while requests follow each other closely.
//!
//! A process that makes one system call after another waits twice per request for an idle CPU to wake: first the
//! daemon's, then its own. If the reading thread polls instead of sleeping, it saves the first wakeup.

use std::time::{Duration, Instant};

/// The longest poll. It covers the caller's wakeup and a little work between two calls.
const POLL_MAX: Duration = Duration::from_micros(100);
/// Each gap between requests that a poll would have covered earns a point, and each other gap costs [`MISS`] points.
const POINTS_MAX: u32 = 16;
const MISS: u32 = 4;
/// A polling thread yields its CPU, and does not preempt others as a woken one does. If it has lost the CPU for this
/// long, it stops polling for [`PAUSE_FACTOR`] times as long as it lost it.
const PREEMPTED: Duration = Duration::from_millis(1);
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Decides when polling is worthwhile.
#[derive(Debug)]
pub(super) struct Polling {
    is_enabled: bool,
    points: u32,
    paused_until: Option<Instant>,
    /// The number of consecutive requests that were already queued.
    backlog: u32,
}

impl Polling {
    /// Polling is disabled on a single CPU, because there is no idle one to wake.
    pub(super) const fn new(processors: usize) -> Self {
        Self { is_enabled: processors > 1, points: 0, paused_until: None, backlog: 0 }
    }

    pub(super) const fn backlog(&self) -> u32 {
        self.backlog
    }

    /// Calls `read`, which blocks until there is a request. First polls `is_ready` if a request is likely to come soon.
    pub(super) fn read<T>(&mut self, is_ready: impl Fn() -> bool, read: impl FnOnce() -> T) -> T {
        if is_ready() {
            self.backlog = self.backlog.saturating_add(1);
            return read();
        }
        self.backlog = 0;
        let began = Instant::now();
        let mut now = began;
        while self.should_poll(now) && now - began < POLL_MAX {
            std::thread::yield_now();
            let before = std::mem::replace(&mut now, Instant::now());
            self.record_yield(now - before, now);
            if is_ready() {
                self.record_gap(now - began);
                return read();
            }
        }
        let request = read();
        self.record_gap(began.elapsed());
        request
    }

    fn should_poll(&self, now: Instant) -> bool {
        self.is_enabled && self.points > MISS && self.paused_until.is_none_or(|until| now >= until)
    }

    fn record_yield(&mut self, lost: Duration, now: Instant) {
        if lost >= PREEMPTED {
            self.paused_until = Some(now + lost.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX));
        }
    }

    fn record_gap(&mut self, gap: Duration) {
        self.points =
            if gap <= POLL_MAX { (self.points + 1).min(POINTS_MAX) } else { self.points.saturating_sub(MISS) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(processors: usize, gaps: impl IntoIterator<Item = u64>) -> Polling {
        let mut polling = Polling::new(processors);
        gaps.into_iter().for_each(|gap| polling.record_gap(Duration::from_micros(gap)));
        polling
    }

    #[test]
    fn only_a_close_sequence_of_requests_is_polled_for() {
        let (now, close) = (Instant::now(), || std::iter::repeat_n(40, 100));
        assert!(after(2, close()).should_poll(now) && after(2, close().chain([5000])).should_poll(now));
        assert!(!after(1, close()).should_poll(now) && !after(2, []).should_poll(now));
        assert!(!after(2, close().chain([5000; 3])).should_poll(now));
        assert!(!after(2, [5000, 40, 40, 40].repeat(100)).should_poll(now), "most of the polling would be in vain");
    }

    #[test]
    fn polling_pauses_while_other_threads_need_the_cpu() {
        let (now, mut polling) = (Instant::now(), after(2, [40; 100]));
        polling.record_yield(Duration::from_micros(30), now);
        assert!(polling.should_poll(now));
        polling.record_yield(Duration::from_secs(3), now);
        assert!(!polling.should_poll(now) && polling.should_poll(now + PAUSE_MAX));
    }

    #[test]
    fn a_poll_ends_in_a_blocking_read() {
        let mut polling = after(2, [40; 100]);
        assert_eq!(polling.read(|| false, || 7), 7);
        assert_eq!((polling.read(|| true, || 8), polling.backlog()), (8, 1));
    }
}
