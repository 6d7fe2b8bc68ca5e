//! Formats names and times for display.

use std::fmt::Write as _;

use fs_core::types::attr::Timestamp;

/// `name` with everything but printable text escaped, so that it cannot send control sequences to a terminal.
pub fn escape(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\\' => text.push_str("\\\\"),
                char if char.is_control() || is_invisible(char) => text.extend(char.escape_default()),
                char => text.push(char),
            }
        }
        for byte in chunk.invalid() {
            // Writing into a string cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// `text` without control sequences. Unlike [`escape`], it keeps line breaks and backslashes, so it suits a whole
/// message whose names may or may not be escaped already.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for char in text.chars() {
        if char != '\n' && char.is_control() || is_invisible(char) {
            shown.extend(char.escape_default());
        } else {
            shown.push(char);
        }
    }
    shown
}

/// Whether `char` is invisible, or changes how other characters are shown.
const fn is_invisible(char: char) -> bool {
    matches!(char, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// As [`date`], for whole `seconds` since 1970.
pub fn date_of(seconds: u64) -> String {
    date(Timestamp { sec: i64::try_from(seconds).unwrap_or(0), nsec: 0 }).replace(".000000000", "")
}

/// `time` as a date in UTC, in the form of ISO 8601.
pub fn date(time: Timestamp) -> String {
    // The calendar repeats every 400 years, and jiff knows only the years up to 9999.
    const ERA_S: i64 = 146_097 * 86_400;
    let in_first_era = jiff::Timestamp::from_second(time.sec.rem_euclid(ERA_S)).unwrap_or_default();
    let year = i64::from(jiff::tz::Offset::UTC.to_datetime(in_first_era).year()) + time.sec.div_euclid(ERA_S) * 400;
    format!("{year:04}-{}.{:09}Z", in_first_era.strftime("%m-%dT%H:%M:%S"), time.nsec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_odd_bytes_cannot_reach_the_terminal() {
        assert_eq!(escape(b"a\x1b[2J\\\xff\n"), r"a\u{1b}[2J\\\xff\n");
        assert_eq!(escape("gr\u{fc}n\u{202e}".as_bytes()), "gr\u{fc}n\\u{202e}");
    }

    #[test]
    fn dates_are_those_of_the_calendar() {
        let cases = [
            (0, "1970-01-01T00:00:00.000000000Z"),
            (-1, "1969-12-31T23:59:59.000000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000000000Z"),
            (-5_000_000_000, "1811-07-23T15:06:40.000000000Z"),
            (1 << 35, "3058-10-26T03:46:08.000000000Z"),
        ];
        for (sec, text) in cases {
            assert_eq!(date(Timestamp { sec, nsec: 0 }), text);
        }
        for sec in [i64::MIN, i64::MAX] {
            assert!(date(Timestamp { sec, nsec: 5 }).ends_with(".000000005Z"));
        }
    }
}
