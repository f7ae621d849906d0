//! Times and intervals that masters and nodes share.

/// Formats milliseconds since 1970 as RFC 3339 in UTC, such as `2026-01-31T12:00:00.250Z`. A time after the year 9999
/// is clamped, so that a wrong clock cannot make a response fail.
pub fn rfc3339(ms: u64) -> String {
    let ms = i64::try_from(ms).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX);
    format!("{at:.3}")
}

/// The inverse of [`rfc3339`], for any offset. A time before 1970 gives 0.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    Some(text.parse::<jiff::Timestamp>().ok()?.as_millisecond().max(0) as u64)
}

/// How long to batch changes before redoing work whose cost is proportional to a node's number of model `versions`. The
/// interval grows with that number, so the cost per change in a burst stays constant.
pub fn batch_interval(versions: usize) -> std::time::Duration {
    const MICROS_PER_VERSION: u64 = 300;
    const MAX_MICROS: u64 = 2_000_000;
    std::time::Duration::from_micros((versions as u64 * MICROS_PER_VERSION).min(MAX_MICROS))
}

#[cfg(test)]
mod tests {
    use super::rfc3339;

    #[test]
    fn rfc3339_formats_utc_milliseconds_and_clamps_at_year_9999() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(1_769_860_800_250), "2026-01-31T12:00:00.250Z");
        assert!(rfc3339(u64::MAX).starts_with("9999-12-"));
    }
}
