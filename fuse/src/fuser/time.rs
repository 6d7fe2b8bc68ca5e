//! Converts timestamps to and from the `SystemTime` of fuser.

use std::time::{Duration, SystemTime};

use fs_core::types::attr::Timestamp;

/// The timestamp that the kernel sent. Its nanoseconds count forward also before 1970: −1.5 s is (−2 s, +0.5 s).
pub(super) fn received(time: SystemTime) -> Timestamp {
    const SECOND_NS: i128 = 1_000_000_000;
    // A `SystemTime` has 64 bits of seconds, so every conversion fits.
    let nanoseconds = match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => after.as_nanos().cast_signed(),
        Err(before) => -before.duration().as_nanos().cast_signed(),
    };
    Timestamp {
        sec: i64::try_from(nanoseconds.div_euclid(SECOND_NS)).unwrap_or(i64::MAX),
        nsec: u32::try_from(nanoseconds.rem_euclid(SECOND_NS)).unwrap_or(0),
    }
}

/// The time that fuser encodes as exactly this timestamp.
pub(super) fn to_send(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.sec.unsigned_abs());
    let whole = if time.sec < 0 {
        SystemTime::UNIX_EPOCH.checked_sub(seconds)
    } else {
        SystemTime::UNIX_EPOCH.checked_add(seconds)
    };
    // A dinode can contain more than 10⁹ nanoseconds. The result is then a later time, or 1970 on overflow.
    whole
        .and_then(|time_whole| time_whole.checked_add(Duration::from_nanos(time.nsec.into())))
        .unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two fields that fuser sends for a time.
    fn sent(time: SystemTime) -> (i64, u32) {
        match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => (i64::try_from(after.as_secs()).unwrap(), after.subsec_nanos()),
            Err(before) => {
                let (sec, nsec) = (before.duration().as_secs(), before.duration().subsec_nanos());
                let negated = sec.wrapping_neg().cast_signed();
                if nsec == 0 { (negated, 0) } else { (negated - 1, 1_000_000_000 - nsec) }
            }
        }
    }

    const TIMES: [(i64, u32); 8] = [
        (0, 0),
        (1, 999_999_999),
        (-1, 0),
        (-2, 500_000_000),
        (-1, 1),
        (i64::MIN, 0),
        (i64::MIN + 1, 7),
        (i64::MAX, 999_999_999),
    ];

    #[test]
    fn times_before_1970_arrive_as_they_were_sent() {
        for (sec, nsec) in TIMES {
            assert_eq!(received(to_send(Timestamp { sec, nsec })), Timestamp { sec, nsec }, "{sec} {nsec}");
        }
    }

    #[test]
    fn timestamps_are_sent_unchanged() {
        for (sec, nsec) in TIMES {
            assert_eq!(sent(to_send(Timestamp { sec, nsec })), (sec, nsec), "{sec} {nsec}");
        }
    }

    #[test]
    fn impossible_nanoseconds_do_not_panic() {
        to_send(Timestamp { sec: i64::MAX, nsec: u32::MAX });
        to_send(Timestamp { sec: i64::MIN, nsec: u32::MAX });
    }
}
