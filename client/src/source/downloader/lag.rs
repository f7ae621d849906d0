//! Notices a response that is far slower than the download's others, as on a bad network path.

use crate::{progress, source::connections::Connections};
use std::time::Duration;

/// The number of consecutive slow windows that mark a response as lagging. A single one may be a pause of the whole
/// source.
const SLOW_WINDOWS: u32 = 2;

/// The rate of one response.
#[derive(Default)]
pub(super) struct Lag {
    /// The bytes received in the current window.
    bytes: u64,
    waited: Duration,
    /// The number of consecutive windows in which the response was slow.
    slow_windows: u32,
}

impl Lag {
    /// Records a piece of the body, and how long the node had to wait for it.
    pub(super) fn record(&mut self, bytes: u64, waited: Duration, others: &Connections) {
        self.bytes += bytes;
        self.waited += waited;
        if self.waited >= progress::WINDOW {
            let rate = self.bytes as f64 / self.waited.as_secs_f64();
            let lags = progress::lags(rate, others.compare_rate(rate));
            *self = Self {
                slow_windows: if lags { self.slow_windows + 1 } else { 0 },
                ..Self::default()
            };
        }
    }

    pub(super) fn is_lagging(&self) -> bool {
        self.slow_windows >= SLOW_WINDOWS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::connections::ConnectionSlots;

    #[test]
    fn response_lags_only_while_it_is_far_slower_than_the_others() {
        let lags = |others: &[f64], windows: &[u64]| {
            let (connections, mut lag) = (Connections::new(&ConnectionSlots::new(8, 1)), Lag::default());
            others.iter().for_each(|rate| _ = connections.compare_rate(*rate));
            for rate in windows {
                lag.record(rate * progress::WINDOW.as_secs(), progress::WINDOW, &connections);
            }
            lag.is_lagging()
        };
        assert!(lags(&[1e6], &[100, 100]));
        assert!(!lags(&[], &[100, 100]), "it is the only one");
        assert!(!lags(&[1e6, 500.0, 500.0], &[100, 100]), "all are slow");
        assert!(!lags(&[1e6; 5], &[100, 1_000_000, 100]), "the source paused");
    }
}
