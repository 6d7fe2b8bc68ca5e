//! Notices that a virtual machine was paused, saved or reverted to a snapshot. The hypervisor stops and restores the
//! kernel's clocks with the machine, but its real-time clock (RTC) follows the time of the host.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use cluster::id::{Span, Tick};
use parking_lot::Mutex;

use super::clock::now;
use crate::fence::watchdog::is_guest;

/// Unlike `/dev/rtc0`, this file does not keep other programs from the RTC.
const RTC: &str = "/sys/class/rtc/rtc0/since_epoch";
/// The least time between two reads. Each traps to the hypervisor about twenty times, which would limit the rate of
/// writes. A reverted guest can therefore write for this long.
const READ_INTERVAL_MIN: Span = Span::ms(1);
/// The interval is at least this many times the duration of a read, so that writes wait for the RTC for at most 5 %
/// of the time. A chip on an I²C bus takes a millisecond.
const INTERVAL_PER_DURATION: u64 = 19;
/// The RTC counts whole seconds.
const DRIFT_MAX: Span = Span::ms(2000);

/// A read of the RTC, which has had the value `seconds` at some time between `began` and `ended`.
#[derive(Debug, Clone, Copy)]
struct Reading {
    began: Tick,
    ended: Tick,
    seconds: u64,
}

impl Reading {
    /// Whether the RTC has jumped against the boot clock since `before`.
    fn has_jumped_since(self, before: Self) -> bool {
        let passed = self.seconds.abs_diff(before.seconds).saturating_mul(1_000_000);
        let (least, most) = (self.began.since(before.ended).0, self.ended.since(before.began).0);
        !(least.saturating_sub(DRIFT_MAX.0)..=most.saturating_add(DRIFT_MAX.0)).contains(&passed)
    }
}

#[derive(Debug)]
struct PauseCounter {
    last: Option<Reading>,
    /// The microseconds that the latest reads have taken. The shortest one sets the interval, because the others may
    /// include a preemption.
    durations: [u64; 4],
    next_read: Tick,
    count: u64,
}

impl PauseCounter {
    const fn new() -> Self {
        Self { last: None, durations: [0; 4], next_read: Tick(0), count: 0 }
    }

    fn update(&mut self, now: impl Fn() -> Tick, read_rtc: impl FnOnce() -> Option<u64>) -> u64 {
        let began = now();
        if began < self.next_read {
            return self.count;
        }
        let (seconds, ended) = (read_rtc(), now());
        self.durations.rotate_right(1);
        self.durations[0] = ended.since(began).0;
        let duration = self.durations.into_iter().min().unwrap_or(0);
        self.next_read = ended.after(Span(duration.saturating_mul(INTERVAL_PER_DURATION)).max(READ_INTERVAL_MIN));
        if let Some(reading) = seconds.map(|seconds| Reading { began, ended, seconds })
            && let Some(before) = self.last.replace(reading)
        {
            self.count += u64::from(reading.has_jumped_since(before));
        }
        self.count
    }
}

fn read_seconds(rtc: &File) -> Option<u64> {
    let mut text = [0; 24];
    let len = rtc.read_at(&mut text, 0).ok()?;
    std::str::from_utf8(text.get(..len)?).ok()?.trim().parse().ok()
}

/// The number of pauses since the first call. Setting the RTC counts as one. Always 0 without a hypervisor or an RTC.
pub(super) fn count() -> u64 {
    static FILE: LazyLock<Option<File>> = LazyLock::new(|| File::open(RTC).ok().filter(|_| is_guest()));
    static COUNTER: Mutex<PauseCounter> = Mutex::new(PauseCounter::new());
    let Some(rtc) = FILE.as_ref() else { return 0 };
    let mut counter = COUNTER.lock();
    let before = counter.count;
    if counter.update(now, || read_seconds(rtc)) > before {
        tracing::warn!("this machine was paused, or its RTC was set; writes wait until a heartbeat confirms the lease");
    }
    counter.count
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_a_jump_of_the_rtc_against_the_boot_clock_is_a_pause() {
        let mut counter = PauseCounter::new();
        let mut update = |ms: u64, seconds| counter.update(|| Tick(ms * 1000), || seconds);
        assert_eq!([update(0, Some(100)), update(10, Some(101)), update(60_900, Some(160))], [0; 3]);
        assert_eq!([update(60_901, None), update(60_902, Some(175)), update(61_500, Some(175))], [0, 1, 1]);
        assert_eq!(update(61_600, Some(100)), 2);
    }

    /// A writer checks the RTC every 10 µs for `time_us`, and read number `n` takes `duration_us(n)`. Returns the time
    /// spent in reads, the longest time between two of them, and the number of pauses.
    fn keep_writing(time_us: u64, duration_us: impl Fn(u64) -> u64) -> (u64, u64, u64) {
        let (mut counter, clock) = (PauseCounter::new(), Cell::new(0));
        let (mut reads, mut spent, mut longest_gap, mut last_end) = (0, 0, 0, 0);
        while clock.get() < time_us {
            let read = || {
                longest_gap = longest_gap.max(clock.get() - last_end);
                last_end = clock.get() + duration_us(reads);
                spent += duration_us(reads);
                reads += 1;
                clock.set(last_end);
                Some(last_end / 1_000_000)
            };
            counter.update(|| Tick(clock.get()), read);
            clock.update(|time| time + 10);
        }
        (spent, longest_gap, counter.count)
    }

    #[test]
    fn an_rtc_of_any_speed_takes_about_a_twentieth_of_the_time_at_most() {
        for duration_us in [10, 300, 1000, 1100, 2500, 20_000] {
            let (spent_us, ..) = keep_writing(4_000_000, |_| duration_us);
            assert!(spent_us < 280_000, "reads of {duration_us} µs have taken {spent_us} µs");
        }
    }

    #[test]
    fn a_preempted_read_is_no_pause_and_does_not_delay_the_next_one() {
        let (_, longest_gap_us, pauses) = keep_writing(6_000_000, |read| if read == 50 { 5_000_000 } else { 50 });
        assert_eq!((longest_gap_us, pauses), (1000, 0));
    }
}
