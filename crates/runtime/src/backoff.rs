//! Delays between retries.

use std::time::Duration;

/// The delay after `failures` consecutive failures: `first` after one, then doubling up to `max`.
///
/// It takes a count because callers are pure functions, some of which get theirs from the replicated state.
pub fn delay(failures: u32, first: Duration, max: Duration) -> Duration {
    first
        .saturating_mul(2u32.saturating_pow(failures.saturating_sub(1)))
        .min(max)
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
