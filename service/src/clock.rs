//! The clocks that all processes of a host share.

use cluster::id::Tick;
use rustix::time::{ClockId, clock_gettime};

/// The clock of leases and service deadlines. It includes the time spent suspended.
pub(crate) fn now() -> Tick {
    Tick(micros(ClockId::Boottime))
}

/// The clock of systemd's timestamps.
pub(crate) fn monotonic_micros() -> u64 {
    micros(ClockId::Monotonic)
}

fn micros(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000)
}
