//! Delays between retries.

use backon::{BackoffBuilder, ExponentialBuilder};
use std::time::Duration;

/// Enough to take a millisecond beyond any limit in use.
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
    // backon computes in `f32`.
    Duration::from_millis((delay.as_secs_f64() * 1e3).round() as u64).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_up_to_the_limit() {
        let ms = Duration::from_millis;
        let delays = [0, 1, 2, 3, 6, 7, u32::MAX].map(|failures| delay(failures, ms(50), ms(2000)));
        assert_eq!(delays, [50, 50, 100, 200, 1600, 2000, 2000].map(ms));
        assert_eq!(delay(1, ms(50), ms(20)), ms(20));
    }
}
