//! What all benchmarks share: measurements with targets, their output, statistics, and exit handling.
//!
//! A benchmark turns its samples into [`Row`]s of [`Measurement`]s. A [`Summary`] prints those, and says whether all
//! [`Target`]s were met.

mod measurement;
mod summary;

pub use measurement::{Measurement, Target};
pub use mooncake_testing::benchmark::{exit_code, percentile};
pub use summary::{Row, Start, Summary};

use crate::testbed::run::before_removal;
use std::time::Duration;

/// Calls `print` when SIGINT or SIGTERM ends the program, to show the results so far. See [`before_removal`].
pub fn print_if_interrupted(print: impl FnOnce() + Send + 'static) {
    before_removal(move || {
        eprintln!("interrupted: this is what was measured so far");
        print();
    });
}

/// Formats a size in the largest binary unit that divides it exactly.
pub fn size_text(bytes: u64) -> String {
    for (unit, name) in [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")] {
        if bytes.is_multiple_of(unit) {
            return format!("{} {name}", bytes / unit);
        }
    }
    format!("{bytes} B")
}

/// Milliseconds with three decimals at most.
pub fn ms(at: Duration) -> f64 {
    at.as_micros() as f64 / 1000.0
}

/// Converts bytes to mebibytes.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Cores that this program may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The load average of the last minute, or 0 if it cannot be read.
fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let first = text.split(' ').next().unwrap_or_default();
    first.parse().unwrap_or(0.0)
}

/// Returns the median (the lower middle value for an even count), or `None` if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    (!sorted.is_empty()).then(|| percentile(&sorted, 0.5))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_by_nearest_rank() {
        let at = |ms: &[u64], p| {
            let sorted: Vec<_> = ms.iter().map(|ms| Duration::from_millis(*ms)).collect();
            percentile(&sorted, p).as_millis()
        };
        let hundred: Vec<_> = (1..=100).collect();
        assert_eq!(at(&hundred, 0.5), 50);
        assert_eq!(at(&hundred, 0.99), 99);
        assert_eq!(at(&hundred, 1.0), 100);
        assert_eq!(at(&[7], 0.5), 7);
        assert_eq!(at(&[], 0.5), 0);
    }

    #[test]
    fn median_of_an_even_count_is_the_lower_middle_value() {
        assert_eq!(median([]), None);
        assert_eq!(median([3.0, 1.0]), Some(1.0));
        assert_eq!(median([5.0, 1.0, 2.0]), Some(2.0));
    }
}
