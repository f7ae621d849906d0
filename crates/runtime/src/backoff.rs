//! Delays between retries.

use backon::{BackoffBuilder, ExponentialBuilder};
use std::time::Duration;

/// A cap on the exponent. This many doublings take even one millisecond beyond every `max` in use.
const MAX_DOUBLINGS: u32 = 32;

/// The delay after `failures` consecutive failures: `first` after one, then doubling up to `max`, in whole milliseconds.
///
/// It takes a count because callers are pure functions, some of which get theirs from the replicated state.
pub fn delay(failures: u32, first: Duration, max: Duration) -> Duration {
    let builder = ExponentialBuilder::new()
        .with_min_delay(first)
        .without_max_delay()
        .without_max_times();
    let doublings = failures.saturating_sub(1).min(MAX_DOUBLINGS);
    let delay = builder.build().nth(doublings as usize).unwrap_or(max);
    // Round to milliseconds, because backon computes in `f32`, which is inexact.
    Duration::from_millis((delay.as_secs_f64() * 1e3).round() as u64).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_with_each_failure_up_to_the_maximum() {
        let ms = Duration::from_millis;
        let delays = [0, 1, 2, 3, 6, 7, u32::MAX].map(|failures| delay(failures, ms(50), ms(2000)));
        assert_eq!(delays, [50, 50, 100, 200, 1600, 2000, 2000].map(ms));
        assert_eq!(delay(1, ms(50), ms(20)), ms(20));
    }
}
