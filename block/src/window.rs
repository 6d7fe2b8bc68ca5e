//! Limits the bytes in flight so that the device's queue stays short enough for heartbeats.
//!
//! The window follows the latency of completed requests, like a delay-based TCP congestion window. It grows by the
//! size of each fast request, so a fast device reaches its full queue depth after a few round trips.
//!
//! Invariants
//! * A request is always admitted when nothing is in flight.
//! * I/O threads account for completions, so a caller that stops polling cannot block other requests.

use std::ops::Range;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// Queueing delay that data may cause. One heartbeat waits for it once per member, and has 0.4 leases in all.
const DELAY_TARGET: Duration = Duration::from_millis(50);
/// Smallest window, and the unit in which transfers are split. A multiple of every sector and page size.
const WINDOW_MIN_BYTES: u64 = 64 << 10;
const WINDOW_INITIAL_BYTES: u64 = 256 << 10;
/// Smaller requests count as this size, because devices also limit their number.
const COST_MIN_BYTES: u64 = 16 << 10;

/// The bytes in flight in one direction, and their limit.
#[derive(Debug, Default)]
pub(crate) struct Window {
    /// `None` until [`Window::enable`].
    limit: Option<u64>,
    in_flight: u64,
    /// The lowest latency seen, which is not caused by queueing.
    base: Option<Duration>,
}

/// An admitted request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Admission {
    cost: u64,
    /// Bytes in flight at admission, including this request.
    queued: u64,
    at: Instant,
}

impl Window {
    pub(crate) fn enable(&mut self) {
        self.limit.get_or_insert(WINDOW_INITIAL_BYTES);
    }

    pub(crate) fn can_admit(&self, len: usize) -> bool {
        self.in_flight == 0 || self.limit.is_none_or(|limit| self.in_flight + cost(len) <= limit)
    }

    pub(crate) fn admit(&mut self, len: usize, now: Instant) -> Admission {
        self.in_flight += cost(len);
        Admission { cost: cost(len), queued: self.in_flight, at: now }
    }

    pub(crate) fn complete(&mut self, admission: Admission, now: Instant) {
        self.in_flight -= admission.cost;
        let Some(limit) = self.limit else { return };
        let latency = now.saturating_duration_since(admission.at);
        let base = self.base.map_or(latency, |base| base.min(latency));
        self.base = Some(base);
        let target = DELAY_TARGET + base.min(2 * DELAY_TARGET);
        // The bytes that the device completes within the target, at the rate that this request saw.
        let fits = u128::from(admission.queued) * target.as_micros() / latency.as_micros().max(1);
        let fits = u64::try_from(fits).unwrap_or(u64::MAX);
        if latency > target {
            // One outlier halves the window at most.
            self.limit = Some(fits.clamp(limit / 2, limit).max(WINDOW_MIN_BYTES));
        } else if admission.queued >= limit / 2 {
            let is_queue_short = latency + DELAY_TARGET / 2 < target;
            self.limit =
                Some(if is_queue_short { limit + admission.cost } else { fits.clamp(limit, limit + admission.cost) });
        }
    }

    /// How much of a transfer of `len` bytes to submit as one request.
    fn piece(&self, len: usize) -> usize {
        let most = self.limit.and_then(|limit| usize::try_from(limit - limit % WINDOW_MIN_BYTES).ok());
        most.map_or(len, |most| most.min(len))
    }
}

fn cost(len: usize) -> u64 {
    (len as u64).max(COST_MIN_BYTES)
}

/// A window for threads that make synchronous calls. It admits them in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct BlockingWindow {
    queue: Mutex<TicketQueue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct TicketQueue {
    window: Window,
    next_ticket: u64,
    serving: u64,
}

impl BlockingWindow {
    pub(crate) fn enable(&self) {
        self.queue.lock().window.enable();
    }

    /// Calls `transfer` for consecutive ranges that cover `0..len`, each when the window admits it. Stops at an error.
    pub(crate) fn transfer<E>(
        &self,
        len: usize,
        mut transfer: impl FnMut(Range<usize>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut done = 0;
        loop {
            let (piece, admission) = self.admit(len - done);
            let result = transfer(done..done + piece);
            self.complete(admission);
            done += piece;
            if result.is_err() || done == len {
                return result;
            }
        }
    }

    /// Admits a whole transfer, unless it would have to wait or to be split.
    pub(crate) fn try_admit(&self, len: usize) -> Option<Admission> {
        let TicketQueue { window, next_ticket, serving } = &mut *self.queue.lock();
        let fits = serving == next_ticket && window.piece(len) == len && window.can_admit(len);
        fits.then(|| window.admit(len, Instant::now()))
    }

    pub(crate) fn complete(&self, admission: Admission) {
        self.queue.lock().window.complete(admission, Instant::now());
        self.changed.notify_all();
    }

    /// Blocks until nothing is in flight.
    pub(crate) fn drain(&self) {
        self.changed.wait_while(&mut self.queue.lock(), |queue| queue.window.in_flight > 0);
    }

    fn admit(&self, len: usize) -> (usize, Admission) {
        let mut queue = self.queue.lock();
        let ticket = queue.next_ticket;
        queue.next_ticket += 1;
        while queue.serving != ticket || !queue.window.can_admit(queue.window.piece(len)) {
            self.changed.wait(&mut queue);
        }
        queue.serving += 1;
        self.changed.notify_all();
        let piece = queue.window.piece(len);
        (piece, queue.window.admit(piece, Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MIB: usize = 1 << 20;

    /// A device with one queue, under a writer that keeps up to 16 requests of 1 MiB in flight. Time is simulated.
    struct Simulation {
        window: Window,
        now: Instant,
    }

    impl Simulation {
        fn new(is_enabled: bool) -> Self {
            let mut window = Window::default();
            if is_enabled {
                window.enable();
            }
            Self { window, now: Instant::now() }
        }

        /// Returns the time that `total` bytes take, and the highest latency.
        fn write(&mut self, total: usize, bytes_per_second: usize, base: Duration) -> (Duration, Duration) {
            let (start, mut busy_until, mut worst) = (self.now, self.now, Duration::ZERO);
            let (mut left, mut in_flight) = (total, VecDeque::new());
            loop {
                let piece = self.window.piece(left.min(MIB));
                if left > 0 && in_flight.len() < 16 && self.window.can_admit(piece) {
                    left -= piece;
                    let service = Duration::from_secs_f64(piece as f64 / bytes_per_second as f64);
                    busy_until = busy_until.max(self.now) + service;
                    in_flight.push_back((busy_until + base, self.window.admit(piece, self.now)));
                } else if let Some((due, admission)) = in_flight.pop_front() {
                    self.now = due;
                    worst = worst.max(due - admission.at);
                    self.window.complete(admission, due);
                } else {
                    return (self.now - start, worst);
                }
            }
        }
    }

    #[test]
    fn slow_device_keeps_a_short_queue_and_its_throughput() {
        let run = |is_enabled| Simulation::new(is_enabled).write(64 * MIB, 4 * MIB, Duration::from_millis(1));
        let ((unlimited_time, unlimited_latency), (time, latency)) = (run(false), run(true));
        assert!(unlimited_latency > Duration::from_secs(3), "{unlimited_latency:?}");
        assert!(latency <= 3 * DELAY_TARGET, "{latency:?}");
        assert!(time < unlimited_time.mul_f64(1.05), "{time:?}, {unlimited_time:?}");
    }

    #[test]
    fn fast_or_distant_device_keeps_its_throughput() {
        for (rate, base_us) in [(3000, 50), (200, 8000), (500, 20_000), (200, 60_000)] {
            let run = |is_enabled| {
                Simulation::new(is_enabled).write(4096 * MIB, rate * MIB, Duration::from_micros(base_us)).0
            };
            assert!(run(true) < run(false).mul_f64(1.05), "{rate} MiB/s: {:?}, {:?}", run(true), run(false));
        }
    }

    #[test]
    fn window_follows_a_device_that_slows_down_and_recovers() {
        let (mut simulation, base) = (Simulation::new(true), Duration::from_micros(100));
        let (fast, _) = simulation.write(1024 * MIB, 1000 * MIB, base);
        simulation.write(32 * MIB, 4 * MIB, base);
        assert!(simulation.write(32 * MIB, 4 * MIB, base).1 <= 2 * DELAY_TARGET);
        assert!(simulation.write(1024 * MIB, 1000 * MIB, base).0 < fast.mul_f64(1.05));
    }

    #[test]
    fn pieces_cover_a_transfer_and_stop_at_an_error() {
        let window = BlockingWindow::default();
        window.enable();
        let (len, mut end, mut pieces) = (3 * MIB + 512, 0, 0);
        let covered = window.transfer(len, |range| {
            assert!(range.start == end && (range.start as u64).is_multiple_of(WINDOW_MIN_BYTES));
            (end, pieces) = (range.end, pieces + 1);
            Ok::<(), ()>(())
        });
        assert!(covered.is_ok() && end == len && pieces > 1);
        assert_eq!(window.transfer(64 * MIB, |range| Err(range.start)), Err(0));
        assert_eq!(window.queue.lock().window.in_flight, 0);
    }
}
