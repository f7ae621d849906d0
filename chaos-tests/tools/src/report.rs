//! Helpers that all benchmarks share: tables, statistics, the machine's description, and exit handling.

pub use mooncake_testing::benchmark::{exit_code, percentile};

use crate::testbed::run::before_removal;
use comfy_table::{Cell, CellAlignment, Table, presets};
use std::time::{Duration, Instant};

/// Calls `print` when SIGINT or SIGTERM ends the program, to show the results so far. See [`before_removal`].
pub fn print_if_interrupted(print: impl FnOnce() + Send + 'static) {
    before_removal(move || {
        eprintln!("interrupted: this is what was measured so far");
        print();
    });
}

/// A line with the machine's core count, its load average before and after the run, and the run's duration.
pub fn machine_line(load_before: f64, began: Instant) -> String {
    format!(
        "{} cores; load average {load_before:.2} before, {:.2} after; the run took {} s.\n",
        cores(),
        load_average(),
        began.elapsed().as_secs()
    )
}

/// An empty table with this header.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(header);
    table
}

/// A right-aligned table cell, for a number.
pub fn right(number: impl Into<String>) -> Cell {
    Cell::new(number.into()).set_alignment(CellAlignment::Right)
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

/// Cores that this program may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The load average of the last minute, or 0 if it cannot be read.
pub fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let first = text.split(' ').next().unwrap_or_default();
    first.parse().unwrap_or(0.0)
}

/// Returns the median (the lower middle value for an even count) and the maximum, or `None` if there are no values.
pub fn median_and_worst(values: impl IntoIterator<Item = f64>) -> Option<(f64, f64)> {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_by(f64::total_cmp);
    let worst = *sorted.last()?;
    Some((percentile(&sorted, 0.5), worst))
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
    fn median_and_worst_returns_the_lower_median_and_the_maximum() {
        assert_eq!(median_and_worst([]), None);
        assert_eq!(median_and_worst([3.0]), Some((3.0, 3.0)));
        assert_eq!(median_and_worst([3.0, 1.0]), Some((1.0, 3.0)));
        assert_eq!(median_and_worst([5.0, 1.0, 2.0]), Some((2.0, 5.0)));
    }
}
