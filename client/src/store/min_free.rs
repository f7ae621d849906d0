//! `--min-free`: the part of the filesystem that the store leaves free.

use mooncake_runtime::units;
use std::str::FromStr;

/// Space to keep free: a size such as `200GB`, or a share of the filesystem such as `15%`. The default is none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MinFree {
    /// A fixed size.
    Bytes(u64),
    /// A percentage of the filesystem's size: at least 0 and below 100.
    Percent(f64),
}

impl Default for MinFree {
    fn default() -> Self {
        Self::Bytes(0)
    }
}

impl MinFree {
    pub(super) fn bytes(self, capacity_bytes: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => (capacity_bytes as f64 * percent / 100.0).ceil() as u64,
        }
    }
}

impl FromStr for MinFree {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some(number) = text.strip_suffix('%') {
            let percent = number.trim_end().parse().ok();
            return percent
                .filter(|percent| (0.0..100.0).contains(percent))
                .map(Self::Percent)
                .ok_or_else(|| "expected a percentage from 0% to below 100%, such as 15% or 7.5%".into());
        }
        // A bare number this small is almost certainly a percentage or a size with its unit left out.
        if text
            .parse::<f64>()
            .is_ok_and(|number| number > 0.0 && number < 4096.0)
        {
            return Err("the unit is missing. Write a percentage such as 15% or a size such as 200GB".into());
        }
        units::size(text)
            .map(Self::Bytes)
            .map_err(|_| "expected a percentage such as 15%, a size such as 200GB, or 0".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_and_percentages() {
        for (text, bytes) in [
            ("15%", 150),
            (" 15 % ", 150),
            ("15\u{a0}%", 150),
            ("7.5%", 75),
            ("99.9%", 999),
            ("0%", 0),
            ("0", 0),
            ("200GB", 200_000_000_000),
            ("200 GiB", 200 << 30),
            ("2000000000", 2_000_000_000),
        ] {
            assert_eq!(
                text.parse().map(|min: MinFree| min.bytes(1000)),
                Ok(bytes),
                "{text}"
            );
        }
        for (text, says) in [
            ("100%", "below 100%"),
            ("150 %", "below 100%"),
            ("-1%", "below 100%"),
            ("nan%", "below 100%"),
            ("7,5%", "7.5%"),
            ("%", "15%"),
            ("15", "unit is missing"),
            ("0.15", "unit is missing"),
            ("-1GB", "200GB"),
            ("", "200GB"),
        ] {
            assert!(text.parse::<MinFree>().unwrap_err().contains(says), "{text}");
        }
    }
}
