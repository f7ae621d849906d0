//! Sizes, rates and durations. Errors do not repeat the input; the caller names it.
//!
//! `bytesize` and `humantime` are not used because they would read `4M` as 4,000,000 bytes or four months.

use std::time::Duration;

const SECOND: u64 = 1000;

/// Parses a size in bytes. `KB` to `PB` are powers of 1000; `KiB`, `Ki` and `K` are powers of 1024. Case is ignored.
pub fn size(text: &str) -> Result<u64, String> {
    let (number, unit) = split(text);
    let bytes = byte_unit(&unit.to_ascii_lowercase()).and_then(|unit| scale(number, unit));
    bytes.ok_or_else(|| "expected a size below 16 EiB, such as 4096, 500MB or 1.5GiB".into())
}

/// A [`size`] other than zero.
pub fn positive_size(text: &str) -> Result<u64, String> {
    nonzero(size(text)?)
}

/// Parses a rate in bytes per second: a [`size`] with an optional `/s`, or bits as in `10Gbit` and `10Gbps`.
pub fn rate(text: &str) -> Result<u64, String> {
    let (number, unit) = split(text);
    let unit = unit
        .strip_suffix("/s")
        .unwrap_or(unit)
        .trim_end()
        .replace("Bps", "B");
    let lower = unit.to_ascii_lowercase();
    if let [prefix, b'b'] = unit.as_bytes()
        && byte_unit(&lower).is_some()
    {
        let prefix = char::from(prefix.to_ascii_uppercase());
        return Err(format!(
            "{unit} could mean bits or bytes. Write {prefix}bit or {prefix}B"
        ));
    }
    let bytes = match ["bit", "bits", "bps"]
        .iter()
        .find_map(|bits| lower.strip_suffix(bits))
    {
        Some(prefix) => byte_unit(&format!("{prefix}b")).and_then(|unit| Some(scale(number, unit)? / 8)),
        None => byte_unit(&lower).and_then(|unit| scale(number, unit)),
    };
    bytes.ok_or_else(|| "expected a rate such as 500MiB, 100MB/s or 10Gbit".into())
}

/// A duration such as `250ms`, `1.5h` or `1h30m`. A bare number is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    total_millis(text, SECOND).map(Duration::from_millis)
}

/// A [`duration`] other than zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    nonzero(duration(text)?)
}

/// A [`duration`] in whole seconds, for settings whose names end in `-s`.
pub fn seconds(text: &str) -> Result<u64, String> {
    text.parse().or_else(|_| match duration(text)? {
        whole if whole.subsec_nanos() == 0 => Ok(whole.as_secs()),
        _ => Err("expected a whole number of seconds".into()),
    })
}

/// A [`duration`] in milliseconds, for settings whose names end in `-ms`. A bare number is milliseconds.
pub fn millis(text: &str) -> Result<u64, String> {
    total_millis(text, 1)
}

fn nonzero<T: Default + PartialEq>(value: T) -> Result<T, String> {
    if value == T::default() {
        return Err("must be greater than zero".into());
    }
    Ok(value)
}

fn total_millis(text: &str, bare_unit: u64) -> Result<u64, String> {
    let total = match split(text) {
        (number, "") => scale(number, bare_unit),
        _ => sum_terms(&text.trim().to_ascii_lowercase()),
    };
    total.ok_or_else(|| "expected a duration such as 500ms, 30s, 1h30m or 7d".into())
}

fn sum_terms(mut rest: &str) -> Option<u64> {
    let mut total = 0u64;
    while !rest.is_empty() {
        let (number, tail) = split(rest);
        rest = tail.trim_start_matches(|c: char| c.is_ascii_alphabetic());
        let unit = match &tail[..tail.len() - rest.len()] {
            "ms" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
            "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND,
            "h" | "hr" | "hour" | "hours" => 3600 * SECOND,
            "d" | "day" | "days" => 86_400 * SECOND,
            "w" | "week" | "weeks" => 604_800 * SECOND,
            _ => return None,
        };
        total = total.checked_add(scale(number, unit)?)?;
    }
    Some(total)
}

fn byte_unit(unit: &str) -> Option<u64> {
    if matches!(unit, "" | "b") {
        return Some(1);
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let power = "kmgtp".find(prefix)? as u32 + 1;
    match suffix {
        "b" => Some(1000u64.pow(power)),
        "" | "i" | "ib" => Some(1024u64.pow(power)),
        _ => None,
    }
}

/// The leading number and the rest.
fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let text = text.trim_prefix('+');
    let rest = text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '.' | '_'));
    (&text[..text.len() - rest.len()], rest.trim_start())
}

/// `number * unit`, rounded up so that a small value never becomes zero, which often means "off".
fn scale(number: &str, unit: u64) -> Option<u64> {
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if unit == 1 && !matches!(fraction, "" | "0") {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    digits.checked_mul(unit.into())?.div_ceil(divisor).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_rates_parse_with_units_and_reject_invalid_text() {
        for (text, bytes) in [
            ("4_096", 4096),
            ("500MB", 500_000_000),
            ("500Mi", 500 << 20),
            ("1g", 1 << 30),
            (" 1.5 gib ", 3 << 29),
            ("+2TiB", 2 << 40),
        ] {
            assert_eq!((size(text), rate(text)), (Ok(bytes), Ok(bytes)), "{text}");
        }
        assert_eq!(rate("500 MiB/s"), Ok(500 << 20));
        for text in ["10Gbit", "10 Gbit/s", "10gbps", "1250MBps"] {
            assert_eq!(rate(text), Ok(1_250_000_000), "{text}");
        }
        assert!(rate("10Gb/s").unwrap_err().contains("Gbit or GB"));
        for text in [
            "",
            "MiB",
            "-1",
            "1,5GiB",
            "1.000",
            "1.2.3K",
            "1é",
            "99999999999GiB",
        ] {
            assert!(size(text).is_err() && rate(text).is_err(), "{text}");
        }
        assert!(size("1Gbit").is_err() && positive_size("0MiB").is_err());
    }

    #[test]
    fn durations_parse_with_units_and_reject_invalid_text() {
        for text in ["5400", "90m", "1h30m", "1.5h", "1 hour 30 min", "5400000ms"] {
            assert_eq!(seconds(text), Ok(5400), "{text}");
        }
        assert_eq!((millis("40"), millis("2s")), (Ok(40), Ok(2000)));
        assert_eq!(seconds(&u64::MAX.to_string()), Ok(u64::MAX));
        for text in ["", "s", "1y", "-1s", "1h30", "1:30", "500ms", "99999999999999w"] {
            assert!(seconds(text).is_err(), "{text}");
        }
        assert!(positive_duration("0s").is_err());
    }
}
