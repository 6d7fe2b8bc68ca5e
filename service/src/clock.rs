//! The clocks that all processes of a host share.

use std::time::Duration;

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
    Duration::try_from(clock_gettime(clock)).unwrap_or_default().as_micros().try_into().unwrap_or(u64::MAX)
}
