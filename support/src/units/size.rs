//! Parses sizes with units.

const MIB: u64 = 1 << 20;
/// [`bytes_or_mib`] reads a number without a unit as MiB if it is below this limit.
const MIB_NUMBER_MAX: u64 = 1 << 16;

/// Parses `4096`, `512M`, `1.5G`, `2GB`, `2Gi` or `2 GiB` into bytes. All units are powers of 1024, in either case. A
/// fraction is rounded up to a whole byte.
pub fn bytes(text: &str) -> Result<u64, String> {
    let shown = text.escape_debug();
    let wrong = || format!("invalid size '{shown}'; use a number with an optional unit, such as 4096, 512M or 1.5G");
    let upper = text.trim().to_ascii_uppercase();
    let number = upper.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let power = match upper.strip_prefix(number).unwrap_or_default() {
        "" | "B" => 0,
        "K" | "KB" | "KI" | "KIB" => 1,
        "M" | "MB" | "MI" | "MIB" => 2,
        "G" | "GB" | "GI" | "GIB" => 3,
        "T" | "TB" | "TI" | "TIB" => 4,
        "P" | "PB" | "PI" | "PIB" => 5,
        _ => return Err(wrong()),
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').filter(|_| power > 0).unwrap_or((number, ""));
    let digits = [whole, fraction].concat();
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(wrong());
    }
    let divisor =
        u32::try_from(fraction.len()).ok().and_then(|places| 10_u128.checked_pow(places)).ok_or_else(wrong)?;
    let scaled = digits.parse::<u128>().map_err(|_| wrong())?.checked_mul(1 << (10 * power));
    let size = scaled.and_then(|scaled| u64::try_from(scaled.div_ceil(divisor)).ok());
    size.ok_or_else(|| format!("size {shown} is too large"))
}

/// As [`bytes`]; `none` and `unlimited` are 0.
pub fn bytes_or_none(text: &str) -> Result<u64, String> {
    if ["none", "unlimited"].iter().any(|word| text.trim().eq_ignore_ascii_case(word)) { Ok(0) } else { bytes(text) }
}

/// As [`bytes`], but a small number without a unit is MiB, as in mkfs.gfs2.
pub fn bytes_or_mib(text: &str) -> Result<u64, String> {
    let is_number = text.trim().bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let mib = bytes(&format!("{text}M")).ok().filter(|size| is_number && *size < MIB_NUMBER_MAX * MIB);
    mib.map_or_else(|| bytes(text), Ok)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn every_spelling_of_a_fraction_is_exact(thousandths in 0..9_999_999_u64, unit in " ?[gG][iI]?[bB]? ?") {
            let text = format!("{}.{:03}{unit}", thousandths / 1000, thousandths % 1000);
            prop_assert_eq!(bytes(&text), Ok((thousandths << 30).div_ceil(1000)));
        }

        #[test]
        fn only_zero_is_read_as_zero(text in "[0-9]{0,25}\\.?0{0,45}[0-9]{0,9} ?[kPbé]{0,2}") {
            prop_assert!(bytes(&text) != Ok(0) || !text.contains(|it| ('1'..='9').contains(&it)));
        }
    }

    #[test]
    fn a_limit_may_be_none() {
        assert_eq!(["none", "Unlimited", "1k"].map(bytes_or_none), [Ok(0), Ok(0), Ok(1024)]);
    }

    #[test]
    fn units_are_powers_of_1024() {
        for (text, size) in
            [("0", 0), ("4096", 4096), ("4k", 4096), ("512M", 512 * MIB), ("10GiB", 10 << 30), ("16T", 16 << 40)]
        {
            assert_eq!(bytes(text), Ok(size), "{text}");
        }
        for text in [
            "",
            "M",
            "-1",
            "+1G",
            "1.5",
            "1,5G",
            ".G",
            "1.2.3G",
            "1 0G",
            "1e3",
            "1X",
            "99999999999999999999",
            "16777216T",
            "\u{661}",
        ] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_small_number_is_mebibytes_where_only_those_make_sense() {
        assert_eq!(bytes_or_mib("32"), Ok(32 * MIB));
        assert_eq!(bytes_or_mib("33554432"), Ok(32 * MIB));
        assert_eq!(bytes_or_mib("8.5"), Ok(17 * MIB / 2));
        assert_eq!(bytes_or_mib("32M"), Ok(32 * MIB));
    }
}
