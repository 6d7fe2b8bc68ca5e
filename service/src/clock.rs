//! The clock of leases and service deadlines (`CLOCK_BOOTTIME`), which all processes of a host share.
#![allow(unsafe_code)] // The standard library has no clock that includes the time spent suspended.

use cluster::id::Tick;

pub(crate) fn now() -> Tick {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call fills a valid timespec. It fails only for unknown clocks.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    let (seconds, nanos) = (u64::try_from(time.tv_sec).unwrap_or(0), u64::try_from(time.tv_nsec).unwrap_or(0));
    Tick(seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000))
}
