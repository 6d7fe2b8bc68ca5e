//! Parses and formats durations.

use std::time::Duration;

use jiff::fmt::friendly::{Spacing, SpanParser, SpanPrinter};

/// Parses `30`, `1.5`, `500ms`, `2 min` or `1m30s` into milliseconds. A bare number counts seconds.
pub fn parse_ms(text: &str) -> Result<u64, String> {
    let text = text.trim().to_lowercase();
    let duration = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => with_units(&text),
    };
    let millis = duration.and_then(|duration| u64::try_from((duration.as_micros() + 500) / 1000).ok());
    millis.ok_or_else(|| "expected a duration, such as 30, 30s, 500ms, 5m or 1h".to_owned())
}

fn with_units(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text).ok()?;
    // Months and years have no length without a date.
    span.to_duration(jiff::civil::date(2001, 1, 1)).ok()?.try_into().ok()
}

/// The shortest form that [`parse_ms`] reads back, for up to a day.
pub fn format_ms(millis: u64) -> String {
    SpanPrinter::new().spacing(Spacing::None).unsigned_duration_to_string(&Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn common_spellings_are_accepted_and_ambiguous_ones_refused() {
        for text in [
            "90",
            "90.0",
            "+90",
            "9e1",
            "90s",
            " 90 S ",
            "90 sec",
            "1.5m",
            "1m30s",
            "1min 30s",
            "90000ms",
            "90 seconds",
        ] {
            assert_eq!(parse_ms(text), Ok(90_000), "{text}");
        }
        for text in ["", "s", "-1", "1,5", "1m30", "1 30s", "1:30", "never", "nan", "inf", "99999999999999999999"] {
            assert!(parse_ms(text).is_err(), "{text}");
        }
        assert!(parse_ms("18446744073709551615s 1000ms").is_err());
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn a_formatted_duration_is_read_back(millis in 0..=86_400_000_u64) {
            prop_assert_eq!(parse_ms(&format_ms(millis)), Ok(millis));
        }

        #[test]
        fn any_text_is_read_or_refused(text in "([0-9]{0,22}\\.?[0-9]{0,12} ?[smhdyé]{0,2}){1,3}") {
            prop_assert!(parse_ms(&text).is_err() || text.contains(|it: char| it.is_ascii_digit()));
        }
    }
}
