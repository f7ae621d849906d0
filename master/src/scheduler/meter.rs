//! Measures a task's throughput over the last few seconds.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The rate is averaged over about this time.
const WINDOW: Duration = Duration::from_secs(5);
/// The maximum number of samples. Reports come about once a second.
const MAX_SAMPLES: usize = 16;

/// A windowed meter over a running total.
#[derive(Clone, Debug, Default)]
pub(crate) struct Meter(VecDeque<(Instant, u64)>);

impl Meter {
    /// Records the current total. It falls when blocks prove corrupt, which restarts the window.
    pub(crate) fn add(&mut self, now: Instant, bytes: u64) {
        if self.0.back().is_some_and(|(_, last)| bytes < *last) {
            self.0.clear();
        }
        // One sample older than the window stays, so that the window is always covered.
        while self.0.len() >= MAX_SAMPLES
            || self
                .0
                .get(1)
                .is_some_and(|(at, _)| now.duration_since(*at) > WINDOW)
        {
            self.0.pop_front();
        }
        self.0.push_back((now, bytes));
    }

    /// Bytes per second, or 0 if the window has no sample.
    pub(crate) fn rate(&self, now: Instant) -> u64 {
        let (Some((from, first)), Some((to, last))) = (self.0.front(), self.0.back()) else {
            return 0;
        };
        if now.duration_since(*to) > WINDOW {
            return 0;
        }
        // The interval ends now, not at the last sample, so that the rate of a stalled task falls gradually.
        let seconds = now.duration_since(*from).as_secs_f64();
        if seconds < 0.05 {
            0
        } else {
            ((last - first) as f64 / seconds) as u64
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_steady_progress_and_is_zero_without_samples() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut meter = Meter::default();
        assert_eq!(meter.rate(start), 0);
        for second in 0..20 {
            meter.add(at(second * 1000), second * 1_000_000);
        }
        assert_eq!(meter.rate(at(19_000)), 1_000_000);
        assert!(meter.rate(at(22_000)) < 1_000_000);
        assert_eq!(meter.rate(at(25_000)), 0);
    }

    #[test]
    fn rate_measurement_restarts_when_the_byte_total_decreases() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut meter = Meter::default();
        meter.add(at(0), 1000);
        meter.add(at(1000), 2000);
        meter.add(at(2000), 5);
        assert_eq!(meter.rate(at(2000)), 0);
        meter.add(at(3000), 1005);
        assert_eq!(meter.rate(at(3000)), 1000);
    }

    #[test]
    fn rate_meter_stores_at_most_the_maximum_number_of_samples() {
        let start = Instant::now();
        let mut meter = Meter::default();
        for i in 0..1000 {
            meter.add(start + Duration::from_millis(i), i);
        }
        assert!(meter.0.len() <= MAX_SAMPLES);
    }
}
