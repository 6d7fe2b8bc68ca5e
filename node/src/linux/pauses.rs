//! Notices that a virtual machine was paused, saved or reverted to a snapshot. The hypervisor stops and restores the
//! kernel's clocks with the machine, but its real-time clock (RTC) follows the time of the host.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use cluster::fence::watchdog::is_guest;
use cluster::id::{Span, Tick};
use parking_lot::Mutex;

use super::clock::now;

/// Unlike `/dev/rtc0`, this file does not keep other programs from the RTC.
const RTC: &str = "/sys/class/rtc/rtc0/since_epoch";
/// Each read traps to the hypervisor about twenty times, which would limit the rate of writes. A reverted guest can
/// therefore write for this long.
const READ_INTERVAL: Span = Span::ms(1);
/// The RTC counts whole seconds.
const DRIFT_MAX: Span = Span::ms(2000);

#[derive(Debug, Default)]
struct PauseCounter {
    /// The time of the last read, and the RTC's seconds.
    last: Option<(Tick, u64)>,
    count: u64,
}

impl PauseCounter {
    fn update(&mut self, now: Tick, read_rtc: impl FnOnce() -> Option<u64>) -> u64 {
        if self.last.is_none_or(|(at, _)| now.since(at) >= READ_INTERVAL)
            && let Some(seconds) = read_rtc()
            && let Some((at, before)) = self.last.replace((now, seconds))
        {
            let passed = seconds.abs_diff(before).saturating_mul(1_000_000);
            self.count += u64::from(passed.abs_diff(now.since(at).0) > DRIFT_MAX.0);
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
    static COUNTER: Mutex<PauseCounter> = Mutex::new(PauseCounter { last: None, count: 0 });
    let Some(rtc) = FILE.as_ref() else { return 0 };
    let mut counter = COUNTER.lock();
    let before = counter.count;
    if counter.update(now(), || read_seconds(rtc)) > before {
        tracing::warn!("this machine was paused, or its RTC was set; writes wait until a heartbeat confirms the lease");
    }
    counter.count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jump_of_the_rtc_against_the_boot_clock_is_a_pause() {
        let mut counter = PauseCounter::default();
        let mut update = |ms: u64, seconds| counter.update(Tick(ms * 1000), || seconds);
        assert_eq!([update(0, Some(100)), update(10, Some(101)), update(60_900, Some(160))], [0; 3]);
        assert_eq!([update(60_901, None), update(60_902, Some(175)), update(61_500, Some(175))], [0, 1, 1]);
        assert_eq!(update(61_600, Some(100)), 2);
    }
}
